"""Finding the nodes of an attempt without Redis. The node of rank 0 hosts the interim coordinator.

The choice needs no agreement, because a rank runs on one node. It adds no point of failure either: without that node,
no step could be committed anyway.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence

from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.daemon.interim.host import REQUEST_TIMEOUT
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_nodes
from baftd.errors import Unreachable
from baftd.wire.messages.nodes.interim import InterimProbe, InterimProbeReply

__all__ = ["find_host", "find_members", "local_ranks"]

FIRST_CANDIDATES = 8
"""The nodes that are asked first if that of rank 0 is not known. It is usually among them."""
SECONDS_PER_CONNECTION = 0.005
"""What the host allows itself for connecting to each node, in addition to the time for an answer."""

_Replies = Mapping[str, InterimProbeReply]


def local_ranks(job: LocalJob) -> set[int]:
    """Return the ranks of the job's current attempt that run on this node, or have left a snapshot here."""
    token = job.token
    saved = {rank for rank, table in job.machine.tables.items() if token is not None and table.live_steps(token)}
    return saved | {one.rank for one in job.clients.of_job(job.name) if token is not None and one.token == token}


async def find_members(context: DaemonContext, probe: InterimProbe, nodes: Sequence[NodeInfo], world: int) -> _Replies:
    """Return the replies of the nodes that have the attempt's ranks. Raise `Unreachable` unless all are found.

    Without all ranks nothing can be committed, and reports would only tie up the slots that training rotates through.
    """

    def missing(replies: _Replies) -> set[int]:
        return set(range(world)).difference(*(reply.ranks for reply in replies.values()))

    def is_complete(replies: _Replies) -> bool:
        return sum(len(reply.ranks) for reply in replies.values()) >= world and not missing(replies)

    timeout = REQUEST_TIMEOUT + SECONDS_PER_CONNECTION * len(nodes)
    replies, errors = await _ask(context, probe, nodes, timeout, is_complete)
    if absent := missing(replies):
        raise _not_found(absent, errors)
    return {node: reply for node, reply in replies.items() if reply.ranks}


async def find_host(context: DaemonContext, probe: InterimProbe, nodes: Sequence[NodeInfo]) -> None:
    """Have the node of rank 0, one of `nodes`, invite this one. Raise `Unreachable` if that fails."""

    def host_reply(replies: _Replies) -> InterimProbeReply | None:
        return next((reply for reply in replies.values() if 0 in reply.ranks), None)

    errors: list[str] = []
    for group in (nodes[:FIRST_CANDIDATES], nodes[FIRST_CANDIDATES:]):
        replies, failed = await _ask(context, probe, group, 2 * REQUEST_TIMEOUT + 1, lambda r: bool(host_reply(r)))
        errors += failed
        if (reply := host_reply(replies)) is not None:
            if reply.problem:
                raise Unreachable(reply.problem)
            return
    raise _not_found([0], errors)


async def _ask(
    context: DaemonContext,
    probe: InterimProbe,
    nodes: Sequence[NodeInfo],
    timeout: float,
    is_enough: Callable[[_Replies], bool],
) -> tuple[_Replies, list[str]]:
    """Ask nodes concurrently until the replies are enough. Return them, and why the other nodes gave none."""
    names = [node.name for node in nodes]
    answers = await ask_nodes(context, names, probe, InterimProbeReply, timeout, until=is_enough)
    return answers.replies, [error.message.rstrip(".") for error in answers.errors.values()]


def _not_found(ranks: Iterable[int], errors: Sequence[str]) -> Unreachable:
    causes = f" ({'; '.join(errors[:3])})" if errors else ""
    return Unreachable(f"no daemon answers for {format_ranks(sorted(ranks))}{causes}.")
