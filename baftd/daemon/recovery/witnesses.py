"""Ask a few other nodes whether they reach both ends of a connection that has failed during a rendezvous.

`baftd.supervision.cutoff` draws the conclusions. `FaultFinder` does not run while all nodes reach each other.
"""

from __future__ import annotations

import heapq
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence

from baftd.checkpoint.model.membership import running_nodes
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import REQUEST_TIMEOUT, Answers, ask_nodes
from baftd.errors import Unreachable
from baftd.supervision.cutoff import Fault, Testimony, locate_fault, locate_fetch_fault
from baftd.supervision.model.incident import MAX_SUSPECTS, Cutoff
from baftd.wire.cluster_timing import admission_seconds
from baftd.wire.messages.nodes.rendezvous import ReachProbe, ReachReply

MAX_WITNESSES = 4


class FaultFinder:
    """Locates a fault of one attempt. Its methods return None if the other node is simply down, or Redis is."""

    def __init__(self, context: DaemonContext, job: str, attempt_id: str) -> None:
        self._context = context
        self._job = job
        self._attempt_id = attempt_id

    async def locate(self, targets: Collection[str], members: Collection[str]) -> Fault | None:
        """Explain why this node has no contact with `targets`. `members` are the attempt's nodes, as far as known."""
        context = self._context
        running = await self._running_nodes()
        if not (unreached := sorted(running.intersection(targets))[:MAX_SUSPECTS]):
            return None
        witnesses = self._choose_witnesses(running - {context.node, *targets}, members)
        answers = await self._ask(witnesses, [context.node, *unreached], len(running))
        return locate_fault(context.node, unreached, answers, are_members=all(node in members for node in unreached))

    async def locate_fetch(self, fetcher: str, source: str) -> Fault | None:
        """Explain why one node has got no shard from another. Call this on the leader."""
        leader = self._context.node
        running = await self._running_nodes()
        if not running.issuperset((fetcher, source)):
            return None
        answers = await self._ask([fetcher, leader], [fetcher, source], len(running))
        return locate_fetch_fault(fetcher, source, answers[fetcher], answers[leader])

    def record(self, fault: Fault) -> Cutoff:
        """Return the finding that `baftd run` gets."""
        self._context.log.warning("nodes_cut_off", job=self._job, nodes=list(fault.nodes), why=fault.reason)
        return Cutoff(attempt_id=self._attempt_id, reason=fault.reason, nodes=fault.nodes, symptom=fault.symptom)

    async def pass_lead(self, leader: str, fault: Fault) -> bool:
        """Let a member lead that reaches both ends. Return False if there is none."""
        if not fault.successor:
            return False
        try:
            await self._context.coordinator.pass_lead(self._job, leader, fault.successor)
        except Unreachable as error:
            self._context.log.warning("coordinator_away", job=self._job, why=str(error))
            return False
        self._context.log.warning("lead_passed", job=self._job, to=fault.successor, why=fault.reason)
        return True

    async def _running_nodes(self) -> set[str]:
        try:
            return {node.name for node in running_nodes(await self._context.coordinator.nodes(sure=True))}
        except Unreachable as error:
            self._context.log.warning("coordinator_away", job=self._job, why=str(error))
            return set()

    def _choose_witnesses(self, candidates: Collection[str], members: Collection[str]) -> list[str]:
        """Prefer members, and then spares."""
        roster = self._context.roster(self._job)
        usable = set(roster.usable() if roster is not None else ())

        def preference(node: str) -> tuple[bool, ...]:
            return node not in members, node not in usable

        return choose_witnesses(candidates, MAX_WITNESSES, self._context.node, preference)

    async def _ask(self, witnesses: Sequence[str], ends: list[str], cluster_size: int) -> dict[str, Testimony | None]:
        timeout = REQUEST_TIMEOUT + admission_seconds(cluster_size)
        replies = (await ask_witnesses(self._context, self._job, self._attempt_id, witnesses, ends, timeout)).replies
        testimonies = {node: Testimony(reply.reached, reply.has_ranks) for node, reply in replies.items()}
        return {node: testimonies.get(node) for node in witnesses}


def choose_witnesses(
    candidates: Iterable[str], count: int, salt: str, preference: Callable[[str], tuple[bool, ...]] = lambda node: ()
) -> list[str]:
    """Return the candidates with the lowest `preference`. `salt` breaks ties, so that nodes ask different ones."""

    def order(node: str) -> tuple[tuple[bool, ...], int]:
        return preference(node), zlib.crc32(f"{node} {salt}".encode())

    return heapq.nsmallest(count, candidates, key=order)


async def ask_witnesses(
    context: DaemonContext,
    job: str,
    attempt_id: str,
    witnesses: Sequence[str],
    ends: list[str],
    timeout: float,
    *,
    until_any: Callable[[ReachReply], bool] | None = None,
) -> Answers[ReachReply]:
    """Ask each witness which of `ends` it reaches within `timeout` seconds. See `ask_nodes` for `until_any`."""
    probe = ReachProbe(node=context.node, job=job, incarnation=attempt_id, nodes=ends, timeout=timeout)
    return await ask_nodes(context, witnesses, probe, ReachReply, 2 * timeout, until_any=until_any)


async def testify(context: DaemonContext, probe: ReachProbe) -> dict[str, float]:
    """Return those of the probe's nodes that this one reaches, with their `ReachReply.stalled`."""
    ping = ReachProbe(node=context.node, job=probe.job, incarnation=probe.incarnation)
    answers = await ask_nodes(context, probe.nodes, ping, ReachReply, probe.timeout)
    return {node: reply.stalled for node, reply in answers.replies.items()}
