"""Measure for how long the event loop has been unable to receive, because it was busy or the process was stopped."""

from __future__ import annotations

import asyncio

TICK = 0.25
"""Seconds between two measurements. A shorter stall may go unnoticed."""
LONG_STALL = 5.0
"""Seconds after which other daemons give up their connections to one that is stopped."""
MIN_LONG_STALLS = 3


class StallMeter:
    """Sums the delays of a periodic timer until it is closed."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._stalled = 0.0
        self._longest = 0.0
        self._long_stalls: list[float] = []
        self._began = self._loop.time()
        self._timer = self._loop.call_later(TICK, self._tick)

    @property
    def longest(self) -> float:
        """The seconds of the longest single stall so far."""
        return max(self._longest, self._loop.time() - self._timer.when())

    @property
    def is_chronic(self) -> bool:
        """Whether several long stalls have taken up most of the time."""
        is_repeated = len(self._long_stalls) >= MIN_LONG_STALLS
        return is_repeated and sum(self._long_stalls) > (self._loop.time() - self._began) / 2

    def take(self) -> float:
        """Return the seconds of stalls since the last call."""
        if self._loop.time() > self._timer.when():  # The caller may be the first to run after a stall.
            self._timer.cancel()
            self._tick()
        stalled, self._stalled = self._stalled, 0.0
        return stalled

    def close(self) -> None:
        """Stop the timer."""
        self._timer.cancel()

    def _tick(self) -> None:
        delay = max(0.0, self._loop.time() - self._timer.when())
        self._stalled += delay
        self._longest = max(self._longest, delay)
        if delay >= LONG_STALL:
            self._long_stalls.append(delay)
        self._timer = self._loop.call_later(TICK, self._tick)
