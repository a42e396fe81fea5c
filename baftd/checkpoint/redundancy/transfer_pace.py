"""Decide whether a transfer between nodes is too slow to wait for. This module does no I/O.

A transfer is suspect if, at a rate that has lasted for a while, its rest would exceed a limit. A restore derives that
limit from the cost of redoing steps (`baftd.daemon.recovery.slow_sources`).

Replication also compares it with what other nodes have achieved for the same step. A job's own past would not do: a
link can be slow from the start, and if all links are slow, no other holder is any better.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

WINDOW_SECONDS = 15.0
"""The least time over which a rate is measured, so that a hiccup does not count."""
WINDOW_SHARE = 0.1
"""It is also measured over at least this share of the limit."""
MIN_LIMIT = 120.0
"""A transfer that ends sooner is awaited, however it compares. Some sites have links of different speeds."""
SLOW_FACTOR = 8.0


class Transfer(NamedTuple):
    """The bytes that a transfer or a part of it has moved, and its duration."""

    nbytes: int
    seconds: float


def exceeds_limit(observed: Transfer, missing: int, limit: float = MIN_LIMIT) -> bool:
    """Return True if `observed` has lasted long enough, and at its rate `missing` bytes take over `limit` seconds."""
    has_lasted = observed.seconds >= max(WINDOW_SECONDS, WINDOW_SHARE * limit)
    return has_lasted and missing * observed.seconds > observed.nbytes * limit


class TransferPace:
    """Measures one transfer of at most `total` bytes, in consecutive windows."""

    def __init__(self, total: int, now: float) -> None:
        self._total = total
        self._window_start = now
        self._done_before = 0
        self._window = Transfer(0, 0.0)

    @property
    def rate(self) -> float:
        """Bytes per second in the last complete window."""
        return self._window.nbytes / self._window.seconds if self._window.seconds else 0.0

    def is_suspect(self, done: int, now: float) -> bool:
        """Record the progress. Return True if a window has ended, at whose rate the rest would take too long."""
        elapsed = now - self._window_start
        if elapsed < WINDOW_SECONDS:
            return False
        self._window = Transfer(done - self._done_before, elapsed)
        self._window_start = now
        self._done_before = done
        return exceeds_limit(self._window, self._total - done)

    def is_outpaced(self, others: Iterable[Transfer]) -> bool:
        """Return True if one of `others` was far faster, and as much as it has sent would take too long here."""
        return any(
            exceeds_limit(self._window, other.nbytes) and SLOW_FACTOR * self.rate * other.seconds < other.nbytes
            for other in others
        )
