"""Deduplication of replicated tensor ranges across the ranks of one node (the `deduplicate` setting).

Ranks save full copies, and register independently of each other, until there is a reason to deduplicate: the settings,
a shortage of memory, or a large overhead. A node never switches back within an attempt.

The daemon then collects what each of its ranks holds and assigns each range to one of them. The training loop never
blocks for long: a rank that registers before the others is told to retry at its next step boundary. If a rank registers
a different tree, all ranks must register again. A daemon restart loses this state, which is harmless until a rank
registers again, because every shard records the plan that it was saved under. A step is aborted if ranks that share a
plan saved it under different ones.

Ranks send digests of their optimizer state with their registrations, so that a plan leaves out what differs between
them. That only spares a second plan: no step commits before `EqualityMonitor` has compared the plan's replicas.

If a job has several nodes, each assigns whole tensors among its own ranks. That needs no agreement between nodes, and
keeps the chunk digests equal everywhere, so a replica holder fetches only what it lacks.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakKeyDictionary

from baftd.checkpoint.health.equality import find_difference, is_optimizer_state, state_pattern
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.records import Record, token_from_record
from baftd.checkpoint.node.pool import MIN_SLOTS
from baftd.checkpoint.planning.dedup_policy import (
    NodeSizes,
    is_interval_long,
    is_worth_switching,
    node_sizes,
    with_comparisons,
    without_unequal,
)
from baftd.checkpoint.planning.node_dedup import DedupPlan, can_deduplicate, plan_node_dedup
from baftd.checkpoint.recovery.planner import format_ranks
from baftd.checkpoint.redundancy.memory_estimate import slot_overhead
from baftd.checkpoint.redundancy.memory_policy import MemoryPolicy, SlotRule, slot_counts
from baftd.checkpoint.serialization.fingerprints import Fingerprints
from baftd.checkpoint.serialization.shard import TensorEntry, aux_capacity_for, check_entries
from baftd.daemon.job.adaptation import recorded_text
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, TryAgain
from baftd.text.display import format_bytes
from baftd.wire.messages import ErrorReply
from baftd.wire.messages.equality import DeclaredFingerprints, DigestsNeeded

__all__ = ["DedupHandler"]

MIN_MEASURED_STEPS = 64
"""Step boundaries for which a plan, or full copies, must be in use before they are reviewed."""
REVIEW_INTERVAL = 60.0
"""Seconds between reviews."""
REGISTRATION_WAIT = 1.0
"""Seconds that a rank's first registration of a tree waits for the other ranks, which are at the same boundary."""


class _Registration(NamedTuple):
    """What one rank holds. `unsplittable` has the indices of the entries that must not be split."""

    entries: list[TensorEntry]
    unsplittable: tuple[int, ...]


class _Memory(NamedTuple):
    """The bytes that a job may hold on this node, and the sizes of its slots. See `MemoryPolicy`."""

    available: int
    shards: int
    unique: int


@dataclass
class _Round:
    """The registrations of one attempt's ranks on this node, from which a plan is computed."""

    token: FencingToken
    world: int
    ranks: frozenset[int]
    synchronized: bool
    """Ranks wait for each other and for `result`. Otherwise each saves a full copy as soon as it has registered."""
    reason: str = ""
    """Why the node deduplicates although the settings do not require it. Once set, it is kept for the attempt."""
    shortage: str = ""
    """Why snapshots may have to wait for memory."""
    memory: _Memory | None = None
    """What decides the number of slots. It is an estimate until all ranks have registered."""
    replica_bytes: int = 0
    """The expected size of the buffers for other nodes' replicas or parity."""
    registered: dict[int, _Registration] = field(default_factory=dict)
    digests: dict[int, Fingerprints] = field(default_factory=dict)
    """Those of each rank's optimizer state."""
    per_rank: frozenset[str] = frozenset()
    """`EqualityState.per_rank` when the plan was made."""
    aux_capacity: int = 0
    """The largest space for auxiliary state among the ranks."""
    can_deduplicate: bool = True
    result: asyncio.Future[DedupPlan | None] = field(default_factory=asyncio.Future)
    """The plan of a synchronized round, available once all ranks have registered."""
    since_step: int = -1
    """The job's latest step when the plan was made."""
    checked_at: float = float("-inf")
    """When the plan was last reviewed."""
    reviewing: bool = False

    @property
    def missing(self) -> list[int]:
        return sorted(self.ranks - self.registered.keys())

    @property
    def entries(self) -> dict[int, list[TensorEntry]]:
        return {rank: registration.entries for rank, registration in self.registered.items()}

    @property
    def estimated_bytes(self) -> int:
        """The size of one slot of each rank, if all are as large as the largest so far."""
        largest = max(sum(entry.nbytes for entry in entries) for entries in self.entries.values())
        return len(self.ranks) * (largest + self.aux_capacity)

    def record_memory(self, available: int, shards: int, unique: int) -> _Memory:
        """Set `memory`, adding the slots' headers to the sizes."""
        entries = max(self.entries.values(), key=len)
        overhead = len(self.ranks) * slot_overhead(len(entries), sum(len(entry.name) for entry in entries))
        self.memory = _Memory(available, shards + overhead, unique + overhead)
        return self.memory

    def plannable(self) -> dict[int, list[TensorEntry]]:
        """Return `entries`, with those that must not be deduplicated marked. Blocks."""
        on_device = {rank: registration.unsplittable for rank, registration in self.registered.items()}
        return without_unequal(self.entries, on_device, lambda name: state_pattern(name) in self.per_rank)

    def sizes(self) -> NodeSizes:
        """Add up the ranks' full copies. Blocks."""
        return node_sizes(self.plannable(), self.aux_capacity)

    def restart(self) -> _Round:
        """Return a synchronized round in which no rank has registered yet."""
        return _Round(self.token, self.world, self.ranks, synchronized=True, reason=self.reason)


class DedupHandler:
    """Decides whether jobs are deduplicated on this node, and maintains their plans. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._rounds: WeakKeyDictionary[LocalJob, _Round] = WeakKeyDictionary()
        self._latest_plan: WeakKeyDictionary[LocalJob, tuple[FencingToken, bytes]] = WeakKeyDictionary()
        """The plan of the most recent registration."""

    # ------------------------------------------------------------------ registration

    async def register(
        self,
        job: LocalJob,
        client: Client,
        token: FencingToken,
        entries: list[TensorEntry],
        unsplittable: Sequence[int],
        *,
        aux_bytes: int,
        fingerprints: DeclaredFingerprints,
    ) -> DedupPlan | None:
        """Register the entries that a rank holds and return the plan, or None if every rank saves all its entries.

        Raises `TryAgain` while the plan depends on ranks that have not registered or on this rank's digests, and
        `UsageError` for an invalid entry.
        """
        context = self._context
        # validate first, so that one rank's error does not fail the others
        await context.workers.urgent(check_entries, entries)
        available = await context.workers.urgent(context.available_memory, job.name)
        registration = _Registration(entries, tuple(unsplittable))
        aux_capacity = aux_capacity_for(aux_bytes)
        current = self._current_round(job, client, token)
        if not current.synchronized:
            current.registered[client.rank] = registration
            current.aux_capacity = max(current.aux_capacity, aux_capacity)
            current.reviewing = False
            # A rank that has not grown keeps its slots, whereas a switch would need new ones beside them.
            needs_slots = _has_grown(job, client.rank, entries)
            if needs_slots and self._may_exceed_memory(current, available) and any(map(can_deduplicate, entries)):
                current = self._rounds[job] = current.restart()
            else:
                if current.missing:
                    shards = current.estimated_bytes
                    current.record_memory(available, shards, shards)
                else:
                    current.since_step = job.planner.latest_step
                    sizes = await context.workers.urgent(node_sizes, current.entries, current.aux_capacity)
                    self._report_shortage(job, current, available, sizes.shards, sizes.unique)
                if self._rounds.get(job) is not current:
                    raise TryAgain(f"job {job.name}: the ranks on this node have begun to deduplicate in the meantime.")
                return None
        changed = current.registered.get(client.rank) != registration
        changed |= current.result.done() and current.per_rank != job.equality.state.per_rank
        if changed and not current.missing:
            current = self._rounds[job] = current.restart()  # a different tree: all ranks must register again
        if changed:
            _take_digests(current, client.rank, entries, fingerprints)
        current.registered[client.rank] = registration
        current.aux_capacity = max(current.aux_capacity, aux_capacity)
        if changed and not current.missing:
            work = self._make_first_plan(job, current, available)
            context.tasks.start(work, f"deduplication of {job.name}")
        if current.missing:
            self._request_registration(job, token, current.missing)
        if changed or not current.missing:
            with contextlib.suppress(asyncio.TimeoutError):
                wait = None if not current.missing else REGISTRATION_WAIT
                await asyncio.wait_for(asyncio.shield(current.result), wait)
        if self._rounds.get(job) is not current:
            raise TryAgain(f"job {job.name}: another rank has registered different tensors in the meantime.")
        if not current.result.done():
            missing = current.missing
            if not missing:
                raise TryAgain(f"job {job.name}: the share of rank {client.rank} is being computed.")
            verb = "has" if len(missing) == 1 else "have"
            raise TryAgain(
                f"job {job.name}: {format_ranks(missing)} {verb} not registered tensors yet, so the share of rank "
                f"{client.rank} is not known."
            )
        return current.result.result()

    def _current_round(self, job: LocalJob, client: Client, token: FencingToken) -> _Round:
        """Return the round of the attempt, and start one if there is none or its ranks have changed."""
        current = self._rounds.get(job)
        if current is not None and current.token != token:
            current = None
        ranks = self._local_ranks(job, client, token) | (current.ranks if current is not None else frozenset())
        possible = self._context.settings.deduplicate != "never" and len(ranks) > 1
        if current is None or (current.ranks, current.can_deduplicate) != (ranks, possible):
            reason = (
                (recorded_text(job, token, "dedup_reason") if current is None else current.reason) if possible else ""
            )
            synchronized = possible and (self._is_required() or bool(reason))
            current = _Round(token, client.world, ranks, synchronized, reason, can_deduplicate=possible)
            self._rounds[job] = current
        return current

    def _local_ranks(self, job: LocalJob, client: Client, token: FencingToken) -> frozenset[int]:
        """Return the attempt's ranks on this node. All of them have resumed here before the first one registers."""
        if not self._context.coordinator.is_multi_node:
            return frozenset(range(client.world))
        connected = (other.rank for other in job.clients.of_job(job.name) if other.attempt_id == token.incarnation)
        recorded = (rank for rank, record in job.layouts.items() if token_from_record(record["token"]) == token)
        return frozenset((client.rank, *connected, *recorded))

    def _is_required(self) -> bool:
        """Return True if the settings ask for deduplication, whatever the memory and the overhead."""
        settings = self._context.settings
        unprotected = settings.redundancy == "none" and not self._context.coordinator.is_multi_node
        return settings.deduplicate == "always" or unprotected

    async def slot_rule(
        self, job: LocalJob, client: Client, token: FencingToken, slot_bytes: int, *, can_wait: bool
    ) -> SlotRule:
        """Return how many slots of `slot_bytes` a rank gets. See `MemoryPolicy.slot_rule`."""
        context, current = self._context, self._rounds.get(job)
        if not context.replicates:
            return SlotRule.USUAL
        if job.replicas.placement.promised_bytes:
            return SlotRule.CAPPED
        if current is not None and current.token == token and current.memory is not None:
            return self._slot_rule(job, self._policy(current), current.memory, can_wait=can_wait)
        # Ranks that copy their own tensors take no part in rounds.
        ranks = self._local_ranks(job, client, token)
        policy = self._policy(_Round(token, client.world, ranks, synchronized=False))
        available = await context.workers.urgent(context.available_memory, job.name)
        shards = len(ranks) * slot_bytes
        return self._slot_rule(job, policy, _Memory(available, shards, shards), can_wait=can_wait)

    def layout_fields(self, job: LocalJob, token: FencingToken) -> Record:
        """Return the fields to add to a rank's layout record, so that the decision survives a daemon restart."""
        current = self._rounds.get(job)
        fields: Record = {}
        if current is not None and current.token == token:
            fields.update(dedup_reason=current.reason, shortage=current.shortage, replica_bytes=current.replica_bytes)
        if promised := job.replicas.placement.promised_bytes:
            shortage = f"ranks have given up slots for {format_bytes(promised)} of other nodes' data"
            fields.update(shortage=shortage, replica_bytes=promised)
        return {key: value for key, value in fields.items() if value}

    def announce_plan(self, job: LocalJob, token: FencingToken, plan: bytes) -> None:
        """Record that a rank now saves under `plan` (empty: everything), and make ranks with another plan switch."""
        current = self._rounds.get(job)
        if current is not None and current.token == token and current.synchronized:
            if not current.result.done():
                return  # a new round began while the rank's slots were being allocated, and will ask it again
            newest = current.result.result()
            plan = b"" if newest is None else newest.plan
        self._latest_plan[job] = (token, plan)
        others = [rank for rank, record in job.layouts.items() if record.get("plan", b"") != plan]
        self._request_registration(job, token, others)

    def is_outdated(self, job: LocalJob, client: Client) -> bool:
        """Return True if a reconnecting rank missed a request to register again."""
        current, newest = self._rounds.get(job), self._latest_plan.get(job)
        is_awaited = current is not None and current.token == client.token and current.synchronized
        if current is not None and is_awaited and client.rank in current.missing:
            return True
        plan = job.layouts[client.rank].get("plan", b"")
        return newest is not None and newest[0] == client.token and newest[1] != plan

    def _request_registration(self, job: LocalJob, token: FencingToken, ranks: Collection[int]) -> None:
        """Ask those of `ranks` that are already registered to register again."""
        for client in job.clients.of_job(job.name):
            if client.rank in ranks and client.token == token and client.alive and job.is_registered(client.rank):
                text = "the deduplication plan is being recomputed."
                self._context.server.send(client.peer, ErrorReply(code="try_again", message=text, must_register=True))

    # ------------------------------------------------------------------ memory

    def _policy(self, current: _Round) -> MemoryPolicy:
        settings = self._context.settings
        nodes = math.ceil(current.world / len(current.ranks))
        configured = settings.slots if isinstance(settings.slots, int) else None
        durable = self._context.tier is not None
        # In a cluster, a job that runs on one node has the same slots as any other.
        slot_nodes = max(nodes, 2) if self._context.coordinator.is_multi_node else nodes
        slots = slot_counts(settings.redundancy, nodes=slot_nodes, durable=durable, configured=configured)
        return MemoryPolicy(slots, settings.redundancy, nodes, settings.copies, settings.parity_group)

    def _may_exceed_memory(self, current: _Round, available: int) -> bool:
        """Return True if deduplication is possible, and may be needed if all ranks are as large as the largest yet."""
        if not current.can_deduplicate:
            return False
        shards = current.estimated_bytes
        return self._policy(current).peak_bytes(shards, shards) > available

    def _expected_memory(self, job: LocalJob, policy: MemoryPolicy, available: int, shards: int, unique: int) -> int:
        """Add the memory of idle jobs if this job cannot do without it, because its allocations then free that.

        It would otherwise not be paced, and its third slots would take the freed memory that its replicas need.
        """
        if policy.slots_within(available, shards, unique) >= policy.slots.minimum:
            return available
        root = self._context.root
        active = {client.job for client in job.clients if client.alive and not client.has_ended}
        return available + sum(root.job(name).usage() for name in set(root.jobs()) - active - {job.name})

    def _slot_rule(self, job: LocalJob, policy: MemoryPolicy, memory: _Memory, *, can_wait: bool = True) -> SlotRule:
        if not self._context.replicates:
            return SlotRule.USUAL
        expected = memory._replace(available=self._expected_memory(job, policy, *memory))
        rule = policy.slot_rule(*expected, can_wait=can_wait)
        if rule is SlotRule.USUAL and can_wait:  # The idle jobs may turn out to need their memory.
            return policy.slot_rule(*memory)
        return rule

    def _report_shortage(self, job: LocalJob, current: _Round, available: int, shards: int, unique: int) -> None:
        """Record the memory that replicas need, and report if the peak number of slots does not fit beside them."""
        policy = self._policy(current)
        current.shortage, current.replica_bytes = "", policy.replica_bytes(shards, unique)
        memory = current.record_memory(available, shards, unique)
        rule = self._slot_rule(job, policy, memory)
        if rule is SlotRule.CAPPED:
            return  # The first replication shows what fits.
        available = self._expected_memory(job, policy, *memory)
        fitting = policy.slots_within(available, shards, unique)
        slots = MIN_SLOTS if rule is SlotRule.PACED else max(policy.unpaced_slots, fitting)
        if slots < policy.slots.peak:
            holder = "a durable write" if policy.nodes < 2 else "a replication or a durable write"
            effect = f"snapshots are skipped while {holder} holds a slot"
            if rule is SlotRule.PACED:
                effect = "each snapshot waits until the previous one is replicated"
            current.shortage = (
                f"{format_bytes(available)} of memory allows {slots} of {policy.slots.peak} slots per rank, so {effect}"
            )
            job.log.warning("snapshots_limited", why=current.shortage)

    # ------------------------------------------------------------------ plans

    async def _make_first_plan(self, job: LocalJob, current: _Round, available: int) -> None:
        """Decide whether to deduplicate, now that all ranks have registered, and set the round's result."""
        workers, result = self._context.workers, None
        try:
            _compare_digests(job, current)
            plan = await workers.urgent(_compute_plan, current)
            sizes = await workers.urgent(current.sizes)
            policy, reduced = self._policy(current), sum(plan.nbytes) + len(current.ranks) * current.aux_capacity
            decided = self._is_required() or bool(current.reason)
            if not decided and policy.should_deduplicate(available, sizes.shards, sizes.unique, reduced):
                needed = format_bytes(policy.peak_bytes(sizes.shards, sizes.unique))
                reason = f"full copies need up to {needed} of memory, and {format_bytes(available)} is available"
                self._set_reason(job, current, reason)
            if decided or current.reason:
                result = plan
                job.log.info("divided", plan=plan.plan.hex()[-8:], bytes=sum(plan.nbytes), most=max(plan.nbytes))
            self._report_shortage(job, current, available, sizes.shards if result is None else reduced, sizes.unique)
        except BaftError as error:
            current.reason = ""
            job.log.warning("not_divided", why=str(error), note="every rank saves all of its tensors")
        finally:
            current.since_step = job.planner.latest_step
            current.result.set_result(result)

    @staticmethod
    def _set_reason(job: LocalJob, current: _Round, reason: str) -> None:
        current.reason = reason
        job.log.warning("deduplicating", why=reason, note="a killed rank's step can no longer be salvaged")

    def review(self, job: LocalJob) -> None:
        """Deduplicate if full copies have proven too slow, or repeat the plan. Cheap enough to call at every step."""
        current = self._rounds.get(job)
        if current is None or current.reviewing or not current.can_deduplicate or current.token != job.token:
            return
        now, newest = self._context.clock(), job.planner.latest_step
        if newest < current.since_step:
            current.since_step = newest  # a new attempt restarted from an earlier step
        if (
            newest - current.since_step < MIN_MEASURED_STEPS * job.planner.stride
            or now - current.checked_at < REVIEW_INTERVAL
            or current.missing
            or (current.synchronized and not current.result.done())
        ):
            return
        current.checked_at = now
        plan = current.result.result() if current.synchronized else None
        if plan is not None:
            self.announce_plan(job, current.token, plan.plan)  # a rank that was registering may have missed a switch
        elif self._is_overhead_high(job):
            current.reviewing = True
            self._context.tasks.start(self._deduplicate_for_overhead(job, current), f"deduplication of {job.name}")

    def _is_overhead_high(self, job: LocalJob) -> bool:
        """Return True if the cost of copying forces a long automatic interval."""
        if job.view is None or self._context.settings.interval is not None:
            return False
        is_long = is_interval_long(job.view.cadence.every, job.planner.stride, job.progress.median_step)
        return is_long and job.planner.is_copy_bound

    async def _deduplicate_for_overhead(self, job: LocalJob, current: _Round) -> None:
        """Switch from full copies to deduplication if that gains a lot and both layouts fit into memory together."""
        workers = self._context.workers
        snapshot = current.restart()
        snapshot.registered, snapshot.aux_capacity = dict(current.registered), current.aux_capacity
        snapshot.per_rank = job.equality.state.per_rank
        try:
            plan = await workers.urgent(_compute_plan, snapshot)
        except BaftError as error:
            job.log.info("not_divided", why=str(error), note="every rank saves all of its tensors")
            return  # `reviewing` stays set: the registrations will conflict next time too
        sizes = await workers.urgent(snapshot.sizes)
        available = await workers.urgent(self._context.available_memory, job.name)
        policy, most = self._policy(current), max(plan.nbytes)
        if not is_worth_switching(sizes, plan) and current.registered == snapshot.registered:
            return  # likewise: the gain depends only on the registrations
        current.reviewing = False
        new_slots = policy.unpaced_slots * (sum(plan.nbytes) + len(current.ranks) * current.aux_capacity)
        fits = policy.peak_bytes(sizes.shards, sizes.unique) + new_slots <= available
        if not fits or self._rounds.get(job) is not current or current.registered != snapshot.registered:
            return
        budget = self._context.settings.shown("overhead_budget")
        reason = (
            f"full copies of {format_bytes(sizes.largest)} per rank are too slow for the overhead budget of {budget}; "
            f"each rank now copies up to {format_bytes(most)}"
        )
        self._set_reason(job, snapshot, reason)
        snapshot.since_step = job.planner.latest_step
        snapshot.result.set_result(plan)
        self._rounds[job] = snapshot
        self._request_registration(job, current.token, current.ranks)


def _take_digests(current: _Round, rank: int, entries: Sequence[TensorEntry], sent: DeclaredFingerprints) -> None:
    """Keep the digests of a rank's optimizer state. Raises `DigestsNeeded` if it has some, and has not sent them."""
    current.digests.pop(rank, None)
    if sent.digests:
        current.digests[rank] = Fingerprints(current.token.incarnation, sent.step, sent.ids, digests=sent.digests)
    elif sent.digests is None and any(is_optimizer_state(one.name) and can_deduplicate(one) for one in entries):
        raise DigestsNeeded(f"the optimizer state of rank {rank} must be compared before it is deduplicated.")


def _compare_digests(job: LocalJob, current: _Round) -> None:
    """Find the per-rank optimizer state, among the ranks that have registered at the same step."""
    for step in sorted({one.step for one in current.digests.values()}):
        digests = {rank: one for rank, one in current.digests.items() if one.step == step}
        difference = find_difference(step, digests, current.entries)
        if current.token == job.token and difference and not all(map(job.equality.state.is_per_rank, difference.names)):
            job.equality.on_difference(difference)
    current.per_rank = job.equality.state.per_rank


def _compute_plan(current: _Round) -> DedupPlan:
    """Compute the plan of a round in which all ranks have registered. Blocks. Raises `LayoutError`."""
    registered = current.plannable()
    if len(registered) < current.world:
        plan = plan_node_dedup(registered, current.world)
    else:
        from baftd.checkpoint.planning.dedup import plan_dedup  # imports NumPy, which most daemons never need

        plan = plan_dedup(registered, {rank: one.unsplittable for rank, one in current.registered.items()})
    return with_comparisons(plan, registered)


def _has_grown(job: LocalJob, rank: int, entries: Sequence[TensorEntry]) -> bool:
    """Return True if this is the rank's first registration in the attempt, or has more stable bytes than the last."""
    stable = sum(entry.nbytes for entry in entries if entry.kind == "stable")
    return not job.is_registered(rank) or stable > int(job.layouts[rank].get("stable", 0))
