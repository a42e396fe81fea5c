"""How long a restore retries what is unavailable before it refuses."""

from __future__ import annotations

import asyncio
from collections.abc import Container

from baftd.daemon.runtime.context import DaemonContext

__all__ = ["RetryWindow"]

RETRY_TIMEOUT = 5.0
"""Seconds for which an unavailable source is retried. A survey also waits up to one lease for a silent node."""

RETRY_INTERVAL = 1.0
"""Seconds between those tries."""


class RetryWindow:
    """Allows retries for `RETRY_TIMEOUT` seconds from its creation."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._until = context.clock() + RETRY_TIMEOUT
        self._extended = False

    async def wait(self, silent: Container[str] = ()) -> bool:
        """Pause and return True if another try is allowed.

        One more is allowed if a node in `silent` is about to be declared lost, so that recovery stays automatic.
        """
        context = self._context
        if context.clock() >= self._until:
            if self._extended or not silent:
                return False
            self._extended = True
            leases, overdue = await context.coordinator.nodes(), context.settings.node_lease / 2
            if not any(lease.info.name in silent and lease.silent > overdue for lease in leases):
                return False
        await asyncio.sleep(RETRY_INTERVAL)
        return True
