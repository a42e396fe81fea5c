"""Answer `PlacementRequest` as a job's delegate. One census of the attempt's nodes serves all of them."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from math import inf

from baftd.checkpoint.redundancy.job_placement import JobPlacement
from baftd.checkpoint.redundancy.placement import PlacementCandidate
from baftd.daemon.replication.census import MEMBERSHIP_TTL, Census, Probed, probe_nodes
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.delegation import round_spacing
from baftd.errors import TryAgain
from baftd.wire.messages.nodes.delegates import PlacementReply, PlacementRequest
from baftd.wire.messages.nodes.rendezvous import RendezvousRequest

MAX_VALIDITY = 300.0
"""The most seconds for which a census is used. Up to that, it lasts as long as the attempt has had its nodes."""
RETRY_ROUNDS = 20
"""After a failure, a census is repeated once it is older than the spacing of this many rounds."""
RETENTION = 3600.0
"""Seconds after which an attempt that sends no more requests is forgotten."""


@dataclass
class _Censuses:
    """The successive censuses for one kind of replication."""

    last: Census | None = None
    taken_at: float = -inf
    expires_at: float = -inf
    stable_since: float = 0.0
    running: asyncio.Task[None] | None = None


@dataclass
class _Attempt:
    used_at: float
    ranks: dict[str, int] = field(default_factory=dict)
    """The number of ranks on each of the attempt's nodes, as far as they are known."""
    censuses: dict[int, _Censuses] = field(default_factory=dict)
    """By `min_overlap`. Auxiliary state is replicated at steps that not every node still has."""


class PlacementService:
    """Places the replicas and the parity of the jobs whose nodes ask this daemon."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._attempts: dict[tuple[str, str], _Attempt] = {}

    def on_rendezvous(self, report: RendezvousRequest) -> None:
        """Learn a node of an attempt, so that no census has to ask the nodes of other jobs."""
        if report.ranks:
            ranks = self._attempt(report.job, report.incarnation).ranks
            ranks[report.node] = max(ranks.get(report.node, 0), len(report.ranks))

    async def place(self, request: PlacementRequest) -> PlacementReply:
        """Reply from the last census, or take a new one. Raise `TryAgain` if the sender is missing from that."""
        context, attempt = self._context, self._attempt(request.job, request.token.incarnation)
        attempt.ranks.setdefault(request.node, 0)
        censuses = attempt.censuses.setdefault(request.min_overlap, _Censuses())
        if censuses.running is not None:  # It may have begun before the sender was known or ready.
            await asyncio.shield(censuses.running)
        if self._is_outdated(censuses, request):
            if censuses.running is None:
                censuses.running = start_optional_task(self._take_census(attempt, censuses, request))
            await asyncio.shield(censuses.running)
        if censuses.last is None or request.node not in censuses.last.present:
            raise TryAgain(f"node {context.node} has not found node {request.node} among the nodes of the attempt.")
        reply = censuses.last.reply(request, max(0.0, censuses.expires_at - context.clock()))
        reply.delegate = context.node
        return reply

    def _attempt(self, job: str, attempt_id: str) -> _Attempt:
        """Return an attempt's record. A new one frees the censuses of the job's other attempts."""
        now = self._context.clock()
        if (job, attempt_id) not in self._attempts:
            for key, other in list(self._attempts.items()):
                if now - other.used_at > RETENTION:
                    del self._attempts[key]
                elif key[0] == job:
                    other.censuses = {}
        attempt = self._attempts.setdefault((job, attempt_id), _Attempt(now))
        attempt.used_at = now
        return attempt

    def _is_outdated(self, censuses: _Censuses, request: PlacementRequest) -> bool:
        now, last = self._context.clock(), censuses.last
        if last is None or now >= censuses.expires_at:
            return True
        is_described = request.node in last.present and last.members[request.node].domain == request.domain
        is_still_seated = request.leaves_group and request.node not in last.left_out
        may_repeat = now - censuses.taken_at >= RETRY_ROUNDS * round_spacing(len(last.members))
        return not is_described or is_still_seated or (request.has_failed and may_repeat)

    async def _take_census(self, attempt: _Attempt, censuses: _Censuses, request: PlacementRequest) -> None:
        context, last = self._context, censuses.last
        try:
            await asyncio.sleep(max(0.0, censuses.taken_at + round_spacing(len(attempt.ranks)) - context.clock()))
            knows_nodes = sum(attempt.ranks.values()) >= request.world
            suspects = set(last.unresponsive) if last is not None else set()
            probed = await probe_nodes(context, request, set(attempt.ranks) if knows_nodes else None, suspects)
            for node, reply in probed.participants.items():
                attempt.ranks[node] = max(attempt.ranks.get(node, 0), reply.ranks)
            census = censuses.last = await context.workers.urgent(_next_census, last, probed)
        finally:
            censuses.running = None
        now = censuses.taken_at = context.clock()
        is_complete = probed.covers(attempt.ranks)
        if last is None or last.members != census.members or not is_complete:
            censuses.stable_since = now
        shortest = max(MEMBERSHIP_TTL, RETRY_ROUNDS * round_spacing(len(census.members)))
        validity = min([now - censuses.stable_since, MAX_VALIDITY, *census.left_out.values()])
        censuses.expires_at = now + max(validity, shortest)


def _next_census(last: Census | None, probed: Probed) -> Census:
    """Return the census after `last`. Indexes all sketches, so call it in a thread."""
    present = probed.participants
    members = {node: PlacementCandidate(node, probed.domains[node]) for node in present}
    if last is not None and members.items() <= last.members.items() and not probed.covers(last.members):
        # Sketches of different steps have nothing in common, so the missing nodes would seem to have lost their twins.
        return Census(last.members, last.replies, present.keys(), probed.unresponsive, last.placement)
    placement = JobPlacement(list(members.values()), {node: reply.sketch for node, reply in present.items()})
    return Census(members, present, present.keys(), probed.unresponsive, placement)
