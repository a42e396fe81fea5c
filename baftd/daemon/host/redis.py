"""Check that Redis works, and that it is the server and database that the other nodes use."""

from __future__ import annotations

import asyncio
import contextlib

from baftd.daemon.host.watcher import registry_interval
from baftd.daemon.runtime.context import DaemonContext
from baftd.display import join_limited
from baftd.errors import BaftError, Unreachable
from baftd.system.mounts import DependencyChanged
from baftd.wire.messages.nodes import CapacityReply, CapacityRequest

__all__ = ["RedisCheck"]

GRACE = 3.0
"""Seconds without Redis that are not a fault yet."""
ASK_INTERVAL = 4.0
"""Seconds between requests to the nodes whose leases have expired, in a small cluster."""
ASK_DURATION = 600.0
"""Seconds after which a node that has never answered them is left alone."""
MAX_ASKED = 8


class RedisCheck:
    """A node whose lease has expired here, although it keeps renewing it without an error, uses another Redis."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._working_since = self._checked_at = context.clock()
        self._interval = ASK_INTERVAL
        self._ask_at = context.clock() + ASK_INTERVAL
        self._elsewhere: dict[str, float] = {}
        """When each node was last found to use another Redis."""

    async def __call__(self) -> None:
        """Raise `DependencyChanged` if Redis is unavailable, or is not that of another node."""
        context = self._context
        health, now = context.coordinator.health(), context.clock()
        if not self._is_renewing(now):
            self._working_since = now
        self._checked_at = now
        if not health.reachable:
            if health.away >= GRACE:
                raise DependencyChanged(health.kind, f"is unavailable: {health.why.rstrip('.')}", hint=health.hint)
        elif now >= self._ask_at:
            self._ask_at = now + self._interval
            context.tasks.start(self._ask_expired_nodes(), "check of expired leases")
        self._elsewhere = {node: at for node, at in self._elsewhere.items() if now - at < 2.5 * self._interval}
        if self._elsewhere:
            raise DependencyChanged(
                "unshared",
                f"is not shared with {join_limited(sorted(self._elsewhere))}, which reaches another server or database",
                hint="Give all nodes the same `redis` setting, and check where its address leads on each.",
            )

    def on_lease_expired(self, node: str) -> CapacityReply:
        """Answer `node`, in whose Redis this node's lease has expired."""
        now = self._context.clock()
        is_elsewhere = self._is_renewing(now) and now - self._working_since >= self._context.settings.node_lease
        if is_elsewhere:
            self._elsewhere[node] = now
        return CapacityReply(free=0, renews_lease=is_elsewhere)

    def _is_renewing(self, now: float) -> bool:
        """Return whether Redis is reachable and this process has not been suspended since the last check."""
        return self._context.coordinator.health().reachable and now - self._checked_at < GRACE

    async def _ask_expired_nodes(self) -> None:
        with contextlib.suppress(Unreachable):  # the next check reports that
            leases = sorted(await self._context.coordinator.nodes(), key=lambda lease: lease.silent)
            self._interval = max(ASK_INTERVAL, registry_interval(len(leases)))
            names = [
                lease.info.name
                for lease in leases
                if lease.silent >= self._context.settings.node_lease and lease.info.name != self._context.node
                if not lease.stopped and (lease.silent < ASK_DURATION or lease.info.name in self._elsewhere)
            ]
            await asyncio.gather(*map(self._ask, names[:MAX_ASKED]))

    async def _ask(self, node: str) -> None:
        request = CapacityRequest(node=self._context.node, lease_expired=True)
        with contextlib.suppress(BaftError):  # the node really is lost
            reply = await self._context.ask(node, request, timeout=GRACE)
            if isinstance(reply, CapacityReply) and reply.renews_lease:
                self._elsewhere[node] = self._context.clock()
