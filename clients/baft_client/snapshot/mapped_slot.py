"""A slot as the trainer maps it, and what the trainer may assume about it from one grant to the next."""

from __future__ import annotations

from baftd.memory.slot_file import SlotFile

__all__ = ["MappedSlot"]


class MappedSlot:
    """A mapped slot. Its memory must not be accessed unless it is granted, since the daemon may have released it.

    Whenever anything but this trainer touches a slot, that consumes a generation. Its bytes and page tables are
    therefore as this trainer left them only if the generations of its grants are consecutive.
    """

    def __init__(self, file: SlotFile) -> None:
        self.file = file
        self.address = file.address
        self.view = file.image()
        self.clean = False
        """Whether the padding between tensors is known to be zero."""
        self.populated = False
        """Whether the slot is in this process's page tables."""
        self._generation: int | None = None

    def claim(self, generation: int) -> bool:
        """Mark the slot FILLING under a grant, and return whether it is as this trainer left it."""
        intact = self._generation in (generation - 1, generation)
        if not intact:
            self.clean = self.populated = False
        self._generation = generation
        self.file.mark_filling(generation)
        return intact
