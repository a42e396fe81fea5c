"""What a snapshot tells the copier of its device tensors."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from enum import Enum, auto
from typing import NamedTuple

__all__ = ["CopyOptions", "Piece", "SlotMemory", "WindowTiming"]


class SlotMemory(NamedTuple):
    """The address and size of the shard image in a mapped slot."""

    address: int
    capacity: int


class Piece(NamedTuple):
    """A byte range of the source with the index `source`."""

    source: int
    start: int
    stop: int


class WindowTiming(Enum):
    """Which windows a snapshot times."""

    SAMPLED = auto()
    """All of them, as do the other ranks of its stage in this step."""
    SETTLING = auto()
    """All of them, because this rank's plan is not stable."""
    COPYING_ONLY = auto()


class CopyOptions(NamedTuple):
    """Which stable tensors of one snapshot are copied, and when."""

    gated: bool = False
    """Copy them in windows, and the rest at the staging barrier. Otherwise start at once."""
    staged: int = 0
    """Bytes to copy to the staging buffer in device memory first."""
    audited: bool = False
    """The copy belongs to an audit, so its timings are not typical."""
    skipped: Collection[int] = ()
    """Indices of the sources that the slot already holds."""
    refreshed: Sequence[Piece] = ()
    """Parts of the skipped sources to copy anyway."""
    is_writable: Callable[[], bool] = lambda: True
    """Returns False while an audit works on the slot's stable tensors. Such a copy is gated, and gets no windows."""
    gaps: bool | None = False
    """Whether to leave gaps for the script's reads. None leaves that to the runtime."""
    window_budgets: Sequence[int] = ()
    """The planned bytes of each window, from which the space for gaps is estimated."""
    timing: WindowTiming = WindowTiming.SAMPLED
