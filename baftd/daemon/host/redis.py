"""Check that Redis works, and that it is the server and database that the other nodes use."""

from __future__ import annotations

import asyncio
import contextlib

from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Unreachable
from baftd.system.mounts import DependencyChanged
from baftd.text.display import join_limited
from baftd.wire.messages.nodes.status import LeaseExpired, LeaseExpiredReply

__all__ = ["RedisCheck"]

GRACE = 3.0
"""Seconds without Redis that are not a fault yet."""
ASK_INTERVAL = 4.0
"""Seconds between requests to the nodes whose leases have expired, in a small cluster."""
MAX_ASK_INTERVAL = 15.0
"""The same in a large cluster. It still lets a fault be reported within 30 s."""
ASKS_PER_SECOND = 40
"""The requests that such a node gets from all others together, if the interval is between those bounds."""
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

    def on_lease_expired(self, node: str) -> LeaseExpiredReply:
        """Answer `node`, in whose Redis this node's lease has expired."""
        now = self._context.clock()
        is_elsewhere = self._is_renewing(now) and now - self._working_since >= self._context.settings.node_lease
        if is_elsewhere:
            self._elsewhere[node] = now
        return LeaseExpiredReply(renews_lease=is_elsewhere)

    def _is_renewing(self, now: float) -> bool:
        """Return whether Redis is reachable and this process has not been suspended since the last check."""
        return self._context.coordinator.health().reachable and now - self._checked_at < GRACE

    async def _ask_expired_nodes(self) -> None:
        coordinator = self._context.coordinator
        with contextlib.suppress(Unreachable):  # the next check reports that
            nodes = await coordinator.nodes(max_age=self._context.settings.node_lease / 2)
            self._interval = min(max(len(nodes) / ASKS_PER_SECOND, ASK_INTERVAL), MAX_ASK_INTERVAL)
            if self._nodes_to_ask(nodes):  # One that has just returned would conclude that it uses another Redis.
                await asyncio.gather(*map(self._ask, self._nodes_to_ask(await coordinator.nodes())))

    def _nodes_to_ask(self, nodes: NodeView) -> list[str]:
        names = [
            lease.info.name
            for lease in sorted(nodes.absent(), key=lambda lease: lease.silent)
            if not (lease.alive or lease.stopped or lease.info.name == self._context.node)
            if lease.silent < ASK_DURATION or lease.info.name in self._elsewhere
        ]
        return names[:MAX_ASKED]

    async def _ask(self, node: str) -> None:
        request = LeaseExpired(node=self._context.node)
        with contextlib.suppress(BaftError):  # the node really is lost
            reply = await self._context.ask(node, request, timeout=GRACE)
            if isinstance(reply, LeaseExpiredReply) and reply.renews_lease:
                self._elsewhere[node] = self._context.clock()
