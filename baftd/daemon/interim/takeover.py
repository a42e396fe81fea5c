"""Decide for how long an attempt waits for Redis before it moves to an interim coordinator. Does no I/O.

Without a coordinator no slot is freed, so after one or two snapshots every further one is skipped, and a crash would
lose those steps. The attempt therefore waits for about one snapshot. A move has a price too: every node joins twice,
and running writes and replications start again. So it is never begun for a stall that is shorter than the move itself,
and each one makes the attempt slower to move again, which keeps an overloaded server from causing move after move.
"""

from __future__ import annotations

from baftd.daemon.interim.election import SECONDS_PER_CONNECTION

__all__ = ["MAX_TAKEOVER_DELAY", "TakeoverDelay"]

MIN_TAKEOVER_DELAY = 0.75
"""Seconds. A healthy network can hold up a call for 0.6 s, if it loses a packet twice."""
MAX_TAKEOVER_DELAY = 10.0
BACKOFF_SECONDS = 600.0
"""For how long a takeover doubles the delay."""


class TakeoverDelay:
    """The takeovers of one attempt."""

    def __init__(self) -> None:
        self._times: list[float] = []

    def seconds(self, snapshot_interval: float, nodes: int, now: float) -> float:
        """Return the delay, given the seconds between snapshots (0 if unknown) and the nodes of the cluster."""
        if not snapshot_interval:
            return MAX_TAKEOVER_DELAY
        delay = max(snapshot_interval, SECONDS_PER_CONNECTION * nodes, MIN_TAKEOVER_DELAY)
        return min(delay * 2.0 ** len(self._recent(now)), MAX_TAKEOVER_DELAY)

    def on_takeover(self, now: float) -> None:
        """Record that the attempt has moved to an interim coordinator."""
        self._times = [*self._recent(now), now]

    def _recent(self, now: float) -> list[float]:
        return [time for time in self._times if now - time < BACKOFF_SECONDS]
