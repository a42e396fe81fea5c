"""Distribution of device-to-host copies over the idle gaps of a step.

`RemainingBytes` tracks what is left to copy, and `GapEstimator` decides how much each gap gets. Both only do the
accounting. The adapters own the streams, events and copies.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from statistics import median

__all__ = ["PIECE", "GapEstimator", "RemainingBytes"]

PIECE = 1 << 20
"""Tensors are split at multiples of this many bytes, to avoid tiny copies."""
GAP_HISTORY = 5
"""Number of measurements kept per gap. Their median is used."""


class RemainingBytes:
    """The bytes of an ordered list of tensors that have not been copied yet."""

    def __init__(self, sizes: Sequence[int], piece: int) -> None:
        """Track tensors of `sizes` bytes, which may be split at multiples of `piece`."""
        self.left = sum(sizes)
        """Number of bytes not taken yet."""
        self._sizes = sizes
        self._piece = piece
        self._at = self._done = 0

    def take(self, budget: int | None) -> Iterator[tuple[int, int, int]]:
        """Yield (tensor, begin, end) ranges that total at most `budget` bytes, or all of them if `budget` is None.

        A range counts as taken only when the next one is requested, so a range whose copy raises is not lost.
        """
        while self._at < len(self._sizes):
            size, begin = self._sizes[self._at], self._done
            end = size if budget is None or size - begin <= budget else begin + budget // self._piece * self._piece
            if end == begin < size:
                return
            yield self._at, begin, end
            self.left -= end - begin
            self._at, self._done = (self._at, end) if end < size else (self._at + 1, 0)
            if budget is not None:
                budget -= end - begin


class GapEstimator:
    """The lengths of a step's idle gaps as measured on the device, indexed by their position in the step."""

    def __init__(self) -> None:
        self._lengths: dict[int, deque[float]] = {}

    def record(self, seen: Iterable[tuple[int, float]]) -> None:
        """Record the (index, length) of each gap since the last call. Lengths may use any consistent unit."""
        newest = -1
        for number, length in seen:
            self._lengths.setdefault(number, deque(maxlen=GAP_HISTORY)).append(length)
            newest = max(newest, number)
        if newest >= 0:  # forget gaps that the latest step no longer had
            self._lengths = {number: known for number, known in self._lengths.items() if number <= newest}

    def share(self, number: int, left: int, piece: int) -> int | None:
        """Return how many of the `left` bytes to copy in gap `number`, or None if its length is unknown.

        The result is proportional to the gap's share of the remaining idle time, rounded up to a multiple of `piece`.
        The last gap gets everything.
        """
        if number not in self._lengths:
            return None
        coming = {other: median(known) for other, known in self._lengths.items() if other >= number}
        if len(coming) == 1:
            return left
        share = left * coming[number] / max(sum(coming.values()), 1e-9)
        return -(-int(share) // piece) * piece
