"""What the other nodes of the cluster report about themselves, for `baftd status` and the web page."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable

from baftd.checkpoint.model.membership import running_nodes
from baftd.checkpoint.model.node_view import NodeView
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages.nodes.status import NodeStatusReply, NodeStatusRequest

__all__ = ["REPORT_TIMEOUT", "PeerReports"]

REPORT_TIMEOUT = 2.0
"""Seconds for another node to answer, which it does from memory."""
MAX_AGE = 6.0
"""Seconds after which a report no longer describes its node."""
AGE_PER_NODE = 0.005
"""Seconds that each node adds to the ages, which limits an open page to 200 requests per second."""


class PeerReports:
    """Asks other nodes on demand, with at most one open request per node. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._nodes = NodeView()
        self._requests: dict[str, asyncio.Task[None]] = {}
        self._results: dict[str, tuple[float, NodeStatusReply | str]] = {}
        """Node -> the time of its last result, and its report or why there is none."""

    def set_nodes(self, nodes: NodeView) -> None:
        """Set the nodes to ask. The previous ones are kept if `nodes` is empty, as it is while Redis is unreachable."""
        if nodes:
            self._nodes = nodes

    @property
    def _peers(self) -> frozenset[str]:
        return self._nodes.derive(_running_peers, self._context.node)

    @property
    def timeout(self) -> float:
        """The seconds within which all nodes should have answered."""
        return REPORT_TIMEOUT + round_seconds(len(self._nodes))

    async def refresh(self, *, wait: float, max_age: float = 0.0, only: Iterable[str] | None = None) -> None:
        """Ask the nodes whose last result is older than `max_age`, and wait at most `wait` seconds for all answers."""
        now, peers = self._context.clock(), self._peers
        if max_age:
            max_age += AGE_PER_NODE * len(peers)
        self._results = {node: result for node, result in self._results.items() if node in peers}
        wanted = peers if only is None else peers.intersection(only)
        for node in sorted(wanted - self._requests.keys()):
            if node not in self._results or now - self._results[node][0] >= max_age:
                self._requests[node] = self._context.tasks.start(self._ask(node), f"status of node {node}")
        if self._requests:
            await asyncio.wait(list(self._requests.values()), timeout=wait)

    def reports(self) -> dict[str, NodeStatusReply]:
        """Return the recent reports, sorted by node."""
        return {node: result for node, result in self._recent() if isinstance(result, NodeStatusReply)}

    @property
    def is_complete(self) -> bool:
        """Return whether every other live node has recently reported its jobs."""
        return len(self.reports()) == len(self._peers)

    def unresponsive(self) -> dict[str, str]:
        """Return why each node that was recently asked in vain did not answer."""
        return {node: result for node, result in self._recent() if isinstance(result, str)}

    def _recent(self) -> list[tuple[str, NodeStatusReply | str]]:
        oldest = self._context.clock() - MAX_AGE - 2 * AGE_PER_NODE * len(self._nodes)
        peers = self._peers if self._results else ()
        return [
            (node, result) for node, (at, result) in sorted(self._results.items()) if at >= oldest and node in peers
        ]

    async def _ask(self, node: str) -> None:
        context = self._context
        try:
            reply = await context.ask(node, NodeStatusRequest(node=context.node), timeout=self.timeout)
            result = reply if isinstance(reply, NodeStatusReply) else f"it replied with {type(reply).__name__}."
        except BaftError as error:
            result = error.message[:4000]
        finally:
            del self._requests[node]
        self._results[node] = (context.clock(), result)


def _running_peers(nodes: NodeView, here: str) -> frozenset[str]:
    return frozenset(node.name for node in running_nodes(nodes)) - {here}
