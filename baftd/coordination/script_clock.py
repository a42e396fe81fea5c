"""A daemon's side of `lua/clock.lua`, which cannot tell by itself that the server's clock was set forward."""

from __future__ import annotations

import asyncio


class ScriptClock:
    """Extrapolates the time that a script has last returned. Use it from a single event loop."""

    def __init__(self) -> None:
        self._offset: float | None = None

    def expected(self) -> float | None:
        """Return the time that a call would see if it arrived now, or None before the first reply."""
        return None if self._offset is None else self.local_time() + self._offset

    def observe(self, now: float, sent_at: float) -> None:
        """Record the time in a reply, whose request was sent at the `local_time` `sent_at`."""
        self._offset = now - sent_at  # Too high by the latency, so a slow reply never holds the script's clock back.

    @staticmethod
    def local_time() -> float:
        """Return this process's monotonic time."""
        return asyncio.get_running_loop().time()
