"""Decide whether a transfer of replicas is so slow that its round should not wait for it. This module does no I/O.

The measure is what other nodes have achieved for the same step. A job's own past would not do: a link can be slow from
the start, and if all links are slow, no other holder is any better.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

WINDOW_SECONDS = 15.0
"""The time over which a rate is measured."""
MAX_REMAINING_SECONDS = 120.0
"""A transfer that ends sooner is awaited, however it compares. Some sites have links of different speeds."""
SLOW_FACTOR = 8.0


class Transfer(NamedTuple):
    """The bytes that a finished transfer has sent, and its duration."""

    nbytes: int
    seconds: float


class TransferPace:
    """Measures one transfer of at most `total` bytes, in consecutive windows."""

    def __init__(self, total: int, now: float) -> None:
        self._total = total
        self._window_start = now
        self._done_before = 0
        self.rate = 0.0
        """Bytes per second in the last complete window."""

    def is_suspect(self, done: int, now: float) -> bool:
        """Record the progress. Return True if a window has ended, at whose rate the rest would take too long."""
        elapsed = now - self._window_start
        if elapsed < WINDOW_SECONDS:
            return False
        self.rate = (done - self._done_before) / elapsed
        self._window_start = now
        self._done_before = done
        return self._takes_too_long(self._total - done)

    def is_outpaced(self, others: Iterable[Transfer]) -> bool:
        """Return True if one of `others` was far faster, and as much as it has sent would take too long here."""
        return any(
            self._takes_too_long(other.nbytes) and SLOW_FACTOR * self.rate * other.seconds < other.nbytes
            for other in others
        )

    def _takes_too_long(self, nbytes: int) -> bool:
        return nbytes > self.rate * MAX_REMAINING_SECONDS
