"""Decide when an attempt moves to an interim coordinator, and how soon it may return to Redis. Does no I/O.

Without a coordinator no slot is freed, so after one or two snapshots every further one is skipped, and a crash would
lose those steps. The attempt therefore waits for about one snapshot. A move has a price too: every node joins twice,
and nothing is committed until all have. So it is never begun for a stall that is shorter than the move itself.

An overloaded or flapping server must not cause move after move. A longer wait for it would cost steps, so the attempt
stays with its interim coordinator for longer instead, where it keeps committing.
"""

from __future__ import annotations

from math import inf

from baftd.daemon.interim.election import SECONDS_PER_CONNECTION

__all__ = ["MAX_TAKEOVER_DELAY", "MIN_HANG_DELAY", "Takeovers", "takeover_delay"]

MIN_HANG_DELAY = 0.75
"""Seconds. A healthy network can hold up a call for 0.6 s, if it loses a packet twice."""
MAX_TAKEOVER_DELAY = 10.0
MIN_STAY = 60.0
"""Seconds for which an attempt does not return to a server that is likely to fail again."""
REPEAT_WINDOW = 600.0
"""Seconds after a takeover in which another one counts as a repetition."""


def takeover_delay(snapshot_interval: float, nodes: int, *, is_silent: bool) -> float:
    """Return the seconds for which an attempt waits for Redis.

    Args:
        snapshot_interval: The seconds between snapshots, or 0 if unknown.
        nodes: The size of the cluster.
        is_silent: Redis has not answered, as opposed to having refused a connection or a command.
    """
    if not snapshot_interval:
        return MAX_TAKEOVER_DELAY
    delay = max(snapshot_interval, SECONDS_PER_CONNECTION * nodes, MIN_HANG_DELAY if is_silent else 0.0)
    return min(delay, MAX_TAKEOVER_DELAY)


class Takeovers:
    """The takeovers of one attempt, and the stalls of Redis that this node has seen in it."""

    def __init__(self) -> None:
        self._last_takeover = -inf
        self._stay_until = -inf

    def on_stall(self, now: float) -> None:
        """Record that Redis has not answered a report within the delay."""
        self._stay_until = now + MIN_STAY

    def on_takeover(self, now: float) -> None:
        """Record that the attempt has moved to an interim coordinator."""
        if now - self._last_takeover < REPEAT_WINDOW:
            self._stay_until = now + MIN_STAY
        self._last_takeover = now

    def may_return(self, now: float) -> bool:
        """Return True if the attempt may return to Redis, provided that all nodes can use it."""
        return now >= self._stay_until
