"""A slot as the trainer maps it, and what the trainer may assume about it from one grant to the next."""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import threading
from collections.abc import Callable

from baftd.checkpoint.model.slot_state import SlotState
from baftd.errors import FormatError
from baftd.memory.slot_file import SlotFile

__all__ = ["MappedSlot", "populate_pages"]

POPULATE_STEP = 8 << 20
"""Bytes mapped per system call. Other threads' `mmap` and `munmap` calls wait for it, for under a millisecond."""
_MADV_POPULATE_READ = 22
"""Since Linux 5.14. It maps tmpfs pages as writable too, in 40% of the time of `MADV_POPULATE_WRITE`."""

_libc = ctypes.CDLL(None)
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


class MappedSlot:
    """A mapped slot. Its memory must not be accessed unless it is granted, since the daemon may have released it.

    Whenever anything but this trainer touches a slot, that consumes a generation. Its bytes and page tables are
    therefore as this trainer left them only if the generations of its grants are consecutive.
    """

    def __init__(self, file: SlotFile) -> None:
        self.file = file
        self.address = file.address
        self.view = file.image()
        self.memory = self.view.data
        """The same bytes. Small writes through it cost much less than through NumPy when the caches are cold."""
        self.clean = False
        """Whether the padding between tensors is known to be zero."""
        self.populated = False
        """Whether the slot is in this process's page tables."""
        self._generation: int | None = None
        self._prefaulted_generation: int | None = None

    def _is_intact(self, generation: int) -> bool:
        return self._generation in (generation - 1, generation)

    def claim(self, generation: int) -> bool:
        """Mark the slot FILLING under a grant, and return whether it is as this trainer left it."""
        intact = self._is_intact(generation)
        if not intact:
            self.clean = self.populated = False
        self.file.mark_filling(generation)  # If this raises, the next claim must still see the gap.
        self._generation = generation
        return intact

    def prefault(self, generation: int) -> None:
        """Populate the page tables of a newly granted slot in a background thread, if necessary. Any thread.

        This is an optimization. Whatever it has not reached is mapped by the copy.
        """
        if self._is_intact(generation) or self._prefaulted_generation == generation:
            return
        self._prefaulted_generation = generation
        arguments = (self.file, self.address, generation)
        with contextlib.suppress(RuntimeError):  # the interpreter is exiting
            threading.Thread(target=_populate, args=arguments, name="baft-prefault", daemon=True).start()

    def populate(self, generation: int) -> None:
        """Populate the page tables of a claimed slot in the calling thread, if necessary."""
        if not self.populated:
            _populate(self.file, self.address, generation)
            self.populated = True

    def abandon_in_child(self) -> None:
        """Drop the views that keep the slot mapped. The frames of the parent's other threads may refer to this slot."""
        del self.view, self.memory


def _populate(file: SlotFile, address: int, generation: int) -> None:
    """Map a slot's pages while its grant lasts. The memory is not accessed, so the slot may be closed meanwhile."""
    # Mapping a released slot would allocate its memory again.
    pages = range(address - address % mmap.PAGESIZE, address + file.capacity)
    populate_pages(pages, lambda: _is_granted(file, generation))


def populate_pages(pages: range, proceed: Callable[[], bool] = lambda: True) -> None:
    """Enter a range of addresses into the page tables, for as long as `proceed` returns True."""
    for start in pages[::POPULATE_STEP]:
        if not proceed():
            return
        if _libc.madvise(start, min(POPULATE_STEP, pages.stop - start), _MADV_POPULATE_READ):
            return  # an older kernel, or the slot has been unmapped


def _is_granted(file: SlotFile, generation: int) -> bool:
    try:
        state, current = file.read_state()
    except (FormatError, OSError):  # closed or released
        return False
    return current < generation or (current == generation and state is SlotState.FILLING)
