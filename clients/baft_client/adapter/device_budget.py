"""How the bytes of tensors on a device are shared out among the gaps in which they travel.

`Remainder` knows what is left to copy, `Gaps` how much of it each gap of a step takes. Both only count: streams, events
and copies are those of the adapters.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from statistics import median

__all__ = ["PIECE", "Gaps", "Remainder"]

PIECE = 1 << 20
"""Bytes: a gap's part ends at a multiple of it within a tensor, so that no copy is tiny."""
REMEMBERED = 5
"""Lengths of each gap that are kept; the middle one counts."""


class Remainder:
    """What is left to copy of some tensors, in their order."""

    def __init__(self, sizes: Sequence[int], piece: int) -> None:
        """`sizes`: bytes of each tensor; `piece`: see PIECE."""
        self.left = sum(sizes)
        """Bytes that nobody has taken."""
        self._sizes = sizes
        self._piece = piece
        self._at = self._done = 0

    def take(self, budget: int | None) -> Iterator[tuple[int, int, int]]:
        """Ranges (tensor, begin, end) of up to `budget` bytes together; None: of all.

        A range counts as taken when the next one is asked for: one whose copy raises stays in what is left.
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


class Gaps:
    """How long the gaps of a step are, by their number in it, as the device has measured them."""

    def __init__(self) -> None:
        self._lengths: dict[int, deque[float]] = {}

    def learn(self, seen: Iterable[tuple[int, float]]) -> None:
        """Gaps (number, length) that have gone by since the last call, in any unit that stays the same."""
        newest = -1
        for number, length in seen:
            self._lengths.setdefault(number, deque(maxlen=REMEMBERED)).append(length)
            newest = max(newest, number)
        if newest >= 0:  # a step with fewer gaps: what is known of others is of no use
            self._lengths = {number: known for number, known in self._lengths.items() if number <= newest}

    def share(self, number: int, left: int, piece: int) -> int | None:
        """Bytes for a gap: of the `left` ones as much as it has of the time that is left, in whole pieces; all for the
        last one. None: its length is not known yet."""
        if number not in self._lengths:
            return None
        coming = {other: median(known) for other, known in self._lengths.items() if other >= number}
        if len(coming) == 1:
            return left
        share = left * coming[number] / max(sum(coming.values()), 1e-9)
        return -(-int(share) // piece) * piece
