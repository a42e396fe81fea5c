"""The timer that drives the coordinator's deadlines."""

from __future__ import annotations

import asyncio

from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.telemetry import get_logger

__all__ = ["CoordinatorTicker"]


class CoordinatorTicker:
    """Calls `Coordinator.tick` at least once a minute."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Tick now, and then whenever the coordinator asks for it."""
        self._context.tasks.start(self._tick_now(), "tick")

    async def _tick_now(self) -> None:
        wait: float | None = 1.0
        try:
            wait = await self._context.coordinator.tick()
        except BaftError as error:  # retried at the next tick
            get_logger("daemon").warning("coordinator_unclear", why=str(error))
        self.cancel()
        delay = min(max(wait, 0.05), 60.0) if wait is not None else 60.0
        self._timer = asyncio.get_running_loop().call_later(delay, self.start)

    def tick_within(self, seconds: float) -> None:
        """Move the next tick forward so that it happens within `seconds`."""
        loop = asyncio.get_running_loop()
        if self._timer is not None and self._timer.when() > loop.time() + seconds:
            self._timer.cancel()
            self._timer = loop.call_later(seconds, self.start)

    def cancel(self) -> None:
        """Cancel the next tick."""
        if self._timer is not None:
            self._timer.cancel()
