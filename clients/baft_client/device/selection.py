"""The stable bytes that one snapshot transfers from one device."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from itertools import accumulate

from baft_client.device.runtime import View

__all__ = ["SPLIT_ALIGNMENT", "Selection"]

SPLIT_ALIGNMENT = 4096
"""Tensors are split at multiples of this many bytes, so that each copy is as well aligned as its tensor."""


class Selection:
    """Tensors or parts of tensors, in transfer order. A *position* is a byte offset in their concatenation."""

    def __init__(self, sources: list[View], targets: list[View], extents: Sequence[range]) -> None:
        """Initialize the selection from each item's device view, host view, and byte range in a slot."""
        self.sources = sources
        self.targets = targets
        self.extents = extents
        self.starts = [0, *accumulate(map(len, extents))]
        self.total = self.starts[-1]

    def align(self, position: int) -> int:
        """Round a position down to one at which a copy may be split."""
        if position >= self.total:
            return self.total
        start = self.starts[bisect_right(self.starts, position) - 1]
        return position - (position - start) % SPLIT_ALIGNMENT

    def between(self, views: list[View], start: int, stop: int) -> list[View]:
        """Return the part of `sources` or `targets` between two positions, `start` < `stop`."""
        starts = self.starts
        first, end = bisect_right(starts, start) - 1, bisect_left(starts, stop)
        selected = views[first:end]
        if stop < starts[end]:
            selected[-1] = selected[-1][: stop - starts[end - 1]]
        if start > starts[first]:
            selected[0] = selected[0][start - starts[first] :]
        return selected

    def sizes_from(self, start: int) -> list[int]:
        """Return the size of each view from position `start` to the end."""
        first = bisect_right(self.starts, start)
        return [self.starts[first] - start, *map(len, self.extents[first:])]
