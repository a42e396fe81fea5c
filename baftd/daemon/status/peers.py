"""What the other nodes of the cluster report about themselves, for `baftd status` and the web page."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from baftd.checkpoint.model.membership import NodeLease
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.wire.messages.nodes import CapacityReply, CapacityRequest

__all__ = ["REPORT_TIMEOUT", "PeerReports"]

REPORT_TIMEOUT = 2.0
"""Seconds for another node to answer, which it does from memory."""
MAX_AGE = 6.0
"""Seconds after which a report no longer describes its node."""


class PeerReports:
    """Asks other nodes on demand, with at most one open request per node. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._peers: set[str] = set()
        self._requests: dict[str, asyncio.Task[None]] = {}
        self._results: dict[str, tuple[float, CapacityReply | str]] = {}
        """Node -> the time of its last result, and its report or why there is none."""

    def set_nodes(self, nodes: Sequence[NodeLease]) -> None:
        """Set the nodes to ask. The previous ones are kept if `nodes` is empty, as it is while Redis is unreachable."""
        if nodes:
            self._peers = {lease.info.name for lease in nodes if lease.alive and not lease.stopped}
            self._peers.discard(self._context.node)
            self._results = {node: result for node, result in self._results.items() if node in self._peers}

    async def refresh(self, *, wait: float, max_age: float = 0.0) -> None:
        """Ask the nodes whose last result is older than `max_age`, and wait at most `wait` seconds for all answers."""
        now = self._context.clock()
        for node in sorted(self._peers - self._requests.keys()):
            if node not in self._results or now - self._results[node][0] >= max_age:
                self._requests[node] = self._context.tasks.start(self._ask(node), f"status of node {node}")
        if self._requests:
            await asyncio.wait(list(self._requests.values()), timeout=wait)

    def reports(self) -> dict[str, CapacityReply]:
        """Return the recent reports, sorted by node."""
        return {node: result for node, result in self._recent() if isinstance(result, CapacityReply)}

    @property
    def is_complete(self) -> bool:
        """Return whether every other live node has recently reported its jobs."""
        return sum(report.jobs is not None for report in self.reports().values()) == len(self._peers)

    def unresponsive(self) -> dict[str, str]:
        """Return why each node that was recently asked in vain did not answer."""
        return {node: result for node, result in self._recent() if isinstance(result, str)}

    def _recent(self) -> list[tuple[str, CapacityReply | str]]:
        oldest = self._context.clock() - MAX_AGE
        results = ((node, self._results[node]) for node in sorted(self._peers & self._results.keys()))
        return [(node, result) for node, (at, result) in results if at >= oldest]

    async def _ask(self, node: str) -> None:
        context = self._context
        try:
            reply = await context.ask(node, CapacityRequest(node=context.node, status=True), timeout=REPORT_TIMEOUT)
            result = reply if isinstance(reply, CapacityReply) else f"it replied with {type(reply).__name__}."
        except BaftError as error:
            result = error.message[:4000]
        finally:
            del self._requests[node]
        self._results[node] = (context.clock(), result)
