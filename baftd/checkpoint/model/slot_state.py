"""The lifecycle states of a shared-memory slot."""

from __future__ import annotations

from enum import IntEnum

__all__ = ["SlotState"]


class SlotState(IntEnum):
    """State of a slot's contents. The values are stored in the slot header."""

    FREE = 0
    """Holds nothing that may be read."""
    FILLING = 1
    """A writer is copying into the slot."""
    SEALED = 2
    """The writer has finished and its mutation checks passed."""
    VERIFIED = 3
    """The daemon has recorded the digest."""
