"""Follow Sentinel failovers, and check that a change of a job's lineage was made on the real primary."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from baftd.coordination.redis_errors import ServerUnusable
from baftd.coordination.redis_link import RedisLink, info_fields
from baftd.coordination.redis_sentinel import SentinelClient
from baftd.errors import Unreachable
from baftd.settings.addresses import join_address
from baftd.telemetry import get_logger

__all__ = ["FailoverMonitor"]

_POLL_INTERVAL = 1.0
"""Seconds between queries to the Sentinels. This bounds how long a daemon keeps using a former primary."""
_WAIT_MILLISECONDS = 500
"""Time allowed for the replicas to acknowledge a write. It must be well below the link's timeout."""


class FailoverMonitor:
    """Watches the Sentinels on behalf of a link. Use it from a single event loop."""

    def __init__(self, link: RedisLink, sentinel: SentinelClient) -> None:
        """Create the monitor. `link` must have been created with `sentinel`."""
        self._link = link
        self._sentinel = sentinel
        self._log = get_logger("coordination")

    async def run(self, on_failover: Callable[[], None]) -> None:
        """Poll the Sentinels until canceled. The links switch to a new primary with their next command."""
        known, reachable = self._sentinel.primary, True
        while True:
            await asyncio.sleep(_POLL_INTERVAL)
            try:
                primary = await self._sentinel.refresh()
            except ServerUnusable as error:
                if reachable:
                    self._log.warning("sentinels_unreachable", why=str(error), hint=error.hint)
                reachable = False
                continue
            if not reachable:
                self._log.info("sentinels_reachable")
            if known is not None and primary != known:
                self._log.warning("redis_failover", old=join_address(*known), new=join_address(*primary))
                on_failover()
            known, reachable = primary, True

    async def confirm_primary(self, server: str) -> None:
        """Raise `Unreachable` unless `server`, an earlier value of the link's `server`, is still the primary.

        The Sentinels decide. If none answers, a replica's acknowledgment shows that the server is not isolated.
        """
        try:
            await self._sentinel.refresh()
        except ServerUnusable as error:
            if not await self.wait_for_replicas():
                raise Unreachable(
                    f"the coordinator {self._link.address} may be cut off from a newer primary: no replica "
                    f"acknowledges its writes, and {error}.",
                    hint=error.hint,
                ) from None
        await self._link.request("TIME")  # reconnects if the primary has changed
        if self._link.server != server:
            raise Unreachable(f"the coordinator {self._link.address} has just failed over; try again.")

    async def wait_for_replicas(self) -> int:
        """Wait briefly until the connected replicas have the link's writes, and return how many do.

        A slow replica only causes a warning: jobs must be able to start without one, and the nodes record the lineage.
        """
        connected = int(info_fields(await self._link.request("INFO", "replication")).get("connected_slaves", 0))
        acknowledged = int(await self._link.request("WAIT", connected, _WAIT_MILLISECONDS))
        if acknowledged < connected:
            self._log.warning("redis_replica_lagging", acknowledged=acknowledged, replicas=connected)
        return acknowledged
