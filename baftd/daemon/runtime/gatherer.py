"""Have a job's delegate find out for all nodes why its steps have stopped. See `delegation.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from msgspec import msgpack

from baftd.checkpoint.model.membership import running_nodes
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.delegation import SharedRounds, polling_spacing
from baftd.daemon.runtime.fanout import HEDGE_DELAY, ask_delegates, ask_nodes, find_delegates
from baftd.errors import ProtocolError, Unreachable
from baftd.supervision.inquiry import answer_inquiry
from baftd.supervision.model.incident import Evidence, Finding
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages.gathering import EvidenceQuery, EvidenceSummary, Query, RanksQuery, RanksSummary
from baftd.wire.messages.nodes.runs import EvidenceReply, EvidenceRequest, GatherReply, GatherRequest
from baftd.wire.messages.nodes.snapshots import RankStatesReply, RankStatesRequest
from baftd.wire.messages.operator import RankProgress

EVIDENCE_TIMEOUT = 1.0
REPLY_MARGIN = 3.0
"""Seconds that a delegate gets to read the nodes from Redis, and to make its diagnosis."""

S = TypeVar("S", RanksSummary, EvidenceSummary)


async def ask_gatherer(context: DaemonContext, job: str, query: Query, summary_type: type[S]) -> S:
    """Return a summary of answers that the job's nodes give after this call. Raises `Unreachable`."""
    delegates = await find_delegates(context, job)
    count = await _count_nodes(context, job)
    spacing = polling_spacing(count)
    timeout = spacing + _live_timeout(query, count) + REPLY_MARGIN
    request = GatherRequest(node=context.node, job=job, query=query)
    hedge_after = HEDGE_DELAY + 2 * spacing
    if isinstance(query, RanksQuery) and query.suspects:  # they probably never answer
        hedge_after += query.timeout
    reply = await ask_delegates(context, delegates, request, GatherReply, timeout, hedge_after=hedge_after)
    if not isinstance(reply.summary, summary_type):
        raise ProtocolError(f"a daemon answered {type(query).__name__} with {type(reply.summary).__name__}.")
    return reply.summary


@dataclass
class _EvidenceRound:
    """All nodes' evidence, and the finding for each distinct inquiry."""

    evidence: dict[str, Evidence]
    findings: dict[bytes, Finding] = field(default_factory=dict)


class Gatherer:
    """Answers `GatherRequest`. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._rounds = SharedRounds(context.tasks)
        self._sent: dict[tuple[str, int], dict[str, Evidence]] = {}
        """By job and epoch, the evidence of the nodes that wait for the next round. They need not be asked."""

    async def answer(self, request: GatherRequest) -> GatherReply:
        """Wait for the next round, and return its summary. Raises `Unreachable`."""
        job, query = request.job, request.query
        spacing = polling_spacing(await _count_nodes(self._context, job))
        if isinstance(query, RanksQuery):
            return GatherReply(await self._rounds.join((job, query), spacing, partial(self._gather_ranks, job, query)))

        attempt = (job, query.epoch)
        self._sent.setdefault(attempt, {})[request.node] = query.evidence
        shared = await self._rounds.join(attempt, spacing, partial(self._gather_evidence, job, query))
        inquiry = msgpack.encode(query.inquiry, order="deterministic")
        if inquiry not in shared.findings:
            shared.findings[inquiry] = answer_inquiry(query.inquiry, shared.evidence)
        return GatherReply(EvidenceSummary(shared.findings[inquiry]))

    async def _nodes_of(self, job: str) -> list[str]:
        """Return the running nodes that may have ranks of a job. Without a roster, that is the whole cluster."""
        context = self._context
        running = {node.name for node in running_nodes(await context.coordinator.nodes())}
        if (roster := context.roster(job)) is not None:
            running.intersection_update(roster.members)
        return sorted({context.node, *running})

    async def _gather_ranks(self, job: str, query: RanksQuery) -> RanksSummary:
        context = self._context
        request = RankStatesRequest(node=context.node, job=job, token=query.token)
        others = [node for node in await self._nodes_of(job) if node not in query.suspects]
        live, suspects = await asyncio.gather(
            ask_nodes(context, others, request, RankStatesReply, _live_timeout(query, len(others))),
            ask_nodes(context, query.suspects, request, RankStatesReply, query.timeout),
        )
        # A node that has only lost Redis still answers, if only with an error.
        unreachable = [node for node, error in suspects.errors.items() if isinstance(error, Unreachable)]
        return summarize_ranks(live.replies | suspects.replies, query.world, unreachable)

    async def _gather_evidence(self, job: str, query: EvidenceQuery) -> _EvidenceRound:
        sent = self._sent.pop((job, query.epoch))
        others = [node for node in await self._nodes_of(job) if node not in sent]
        answers = await ask_for_evidence(self._context, others, job, query.epoch, _live_timeout(query, len(others)))
        return _EvidenceRound(dict(sorted((answers | sent).items())))


async def ask_for_evidence(
    context: DaemonContext, nodes: Sequence[str], job: str, epoch: int, timeout: float = EVIDENCE_TIMEOUT
) -> dict[str, Evidence]:
    """Return the evidence about an epoch of those `nodes` that have any and answer in time."""
    request = EvidenceRequest(node=context.node, job=job, epoch=epoch)
    answers = await ask_nodes(context, nodes, request, EvidenceReply, timeout)
    found = {node: reply.evidence for node, reply in answers.replies.items()}
    return {node: evidence for node, evidence in found.items() if evidence is not None}


def summarize_ranks(replies: Mapping[str, RankStatesReply], world: int, unreachable: list[str]) -> RanksSummary:
    """Reduce the nodes' answers to a size that does not depend on their number, apart from the missing ranks."""
    ranks = [
        RankProgress(rank.rank, node, rank.finished_step, rank.waiting, rank.silent)
        for node, reply in replies.items()
        for rank in reply.ranks
    ]
    heard_last: dict[str, RankProgress] = {}
    for rank in sorted((rank for rank in ranks if rank.waiting), key=lambda rank: rank.silent):
        heard_last.setdefault(rank.node, rank)
    notable = {rank.rank: rank for rank in list(heard_last.values())[:2]}
    notable |= {rank.rank: rank for rank in ranks if rank.rank == 0}
    missing = set(range(world)).difference(rank.rank for rank in ranks)
    return RanksSummary(list(notable.values()), sorted(missing), unreachable)


async def _count_nodes(context: DaemonContext, job: str) -> int:
    """Return about how many nodes a round asks."""
    if (roster := context.roster(job)) is not None:
        return len(roster.members)
    return len(await context.coordinator.nodes(max_age=context.settings.node_lease / 2))


def _live_timeout(query: Query, nodes: int) -> float:
    return (query.timeout if isinstance(query, RanksQuery) else EVIDENCE_TIMEOUT) + round_seconds(nodes)
