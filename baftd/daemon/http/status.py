"""The daemon's status, shared by the metrics, the readiness probe and the web page."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from baftd.checkpoint.model.membership import NodeLease
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.http.cache import CachedQuery
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.status.queries import QueryHandler
from baftd.wire.messages import StatusReply

__all__ = ["StatusSource"]

MAX_AGE = 0.5
"""Seconds for which a status is reused."""
NODES_MAX_AGE = 2.0
NODES_TIMEOUT = 0.3
"""Seconds to wait for the coordinator's list of nodes before the previous list is used."""


class StatusSource:
    """Gives HTTP routes read access to a daemon that has started. Use only on the event loop."""

    def __init__(
        self,
        context: DaemonContext,
        jobs: Mapping[str, LocalJob],
        durable: DurableWriter | None,
        queries: QueryHandler,
        is_stopping: Callable[[], bool],
    ) -> None:
        self.context = context
        self.jobs = jobs
        self.durable = durable
        self.queries = queries
        self.is_stopping = is_stopping
        self._nodes: CachedQuery[Sequence[NodeLease]] = CachedQuery(
            context, "node list", queries.cluster_nodes, max_age=NODES_MAX_AGE, timeout=NODES_TIMEOUT
        )
        self._status: StatusReply | None = None
        self._expires = 0.0

    async def status(self) -> StatusReply:
        """Return a recent status, without reading the durable tier or waiting long for the coordinator.

        The same object is returned until it expires, so callers can cache what they derive from it by identity. They
        must not modify it.
        """
        nodes = await self._nodes.get() or ()
        if self._status is None or self.context.clock() >= self._expires:
            self._status = self.queries.local_status(nodes)
            self._expires = self.context.clock() + MAX_AGE
        return self._status
