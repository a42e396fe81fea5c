"""The stable bytes that one snapshot transfers from one device."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

from baft_client.device.runtime import Copies

__all__ = ["SPLIT_ALIGNMENT", "Selection"]

SPLIT_ALIGNMENT = 4096
"""Tensors are split at multiples of this many bytes, so that each copy is as well aligned as its tensor."""


class Selection:
    """Copies of tensors or their parts, in transfer order. A *position* is a byte offset in their concatenation."""

    def __init__(self, copies: Copies, sources: Sequence[int]) -> None:
        """Index the copies. `sources` has the index of each one's tensor."""
        self.copies = copies
        self._sources = sources
        self._starts = [0, *accumulate(copies[2::3])]
        self.total = self._starts[-1]

    def align(self, position: int) -> int:
        """Round a position down to one at which a copy may be split."""
        if position >= self.total:
            return self.total
        start = self._starts[bisect_right(self._starts, position) - 1]
        return position - (position - start) % SPLIT_ALIGNMENT

    def split_at(self, position: int) -> int | None:
        """Return the index of the tensor that a position splits, or None if it is between two copies."""
        number = bisect_right(self._starts, position) - 1
        return None if position == self._starts[number] else self._sources[number]

    def between(self, start: int, stop: int) -> Copies:
        """Return the copies between two positions, `start` < `stop`."""
        starts = self._starts
        first, end = bisect_right(starts, start) - 1, bisect_left(starts, stop)
        copies, skipped = self.copies[3 * first : 3 * end], start - starts[first]
        copies[0] += skipped
        copies[1] += skipped
        copies[2] -= skipped
        copies[-1] -= starts[end] - stop
        return copies
