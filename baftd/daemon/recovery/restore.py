"""One restore of a job across its nodes, in order. `Restore.run` has steps 2 to 5.

1. All ranks of an attempt arrive at the rendezvous (`leader`), which takes the job's restore lease. `baftd restore`
   uses these steps in another order (`selection.py`), and a crash flush only fences (`replica_flush`).
2. `_choose` surveys the nodes and the durable tier, and plans the checkpoint and the source of each shard. A restart
   does not repeat a fresh start (`_decide_launch`).
3. `open_epoch` fences all older attempts, before any shard is fetched.
4. `_read_with_fallback` has each node verify or fetch its shards (`shard_loader`, `sources`). If a shard is damaged, it
   is quarantined, the restore is planned again, and the epoch may get an older parent.
5. Concurrently, `fence_durable` fences the older attempts in the durable tier too.
6. Each node gives its ranks their slots (`baftd.daemon.handlers.resume_shards`). They train once all have loaded.

Opening an epoch, or giving it an older parent, abandons all newer steps. Neither happens while a newer step is merely
unavailable (`baftd.storage.base.damage`), unless an operator has selected the step. The restore retries and then
refuses. A step whose transfer would take far longer than redoing it is abandoned (`slow_sources.py`).

An attempt with another world size reads from all saved ranks. Each node opens the shards that are not in its slots as
partial shards (`baftd.daemon.recovery.partial_shards`). With the same world size, only the ranks can tell whether their
layout has changed. A node then gets the shards that its ranks saved, or were deduplicated with, and asks for the others
if a rank needs them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgpack
from msgspec import structs

from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.launch import LaunchRecord, find_origin, next_record
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory, StoredShard
from baftd.checkpoint.recovery.availability import RestoreRefused
from baftd.checkpoint.recovery.distribution import (
    assign_shards,
    chunk_sources,
    count_placed,
    group_by_rank,
    needed_shards,
    redundant_slots,
    split_plan,
)
from baftd.checkpoint.recovery.planner import RestorePlan, has_newest_commit, newest_restorable, restorable
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.bystanders import find_replaced
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.preserve import find_abandoned, preserve
from baftd.daemon.recovery.retry import RetryWindow
from baftd.daemon.recovery.rollback import with_rollback
from baftd.daemon.recovery.slow_sources import TransferLimit, find_limit, plan_without
from baftd.daemon.recovery.survey import SURVEY_TIMEOUT, JobSurvey
from baftd.daemon.runtime.data_movement import LOADS
from baftd.daemon.runtime.fanout import ask_node, gather_from_live_nodes
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import (
    BaftError,
    Fenced,
    NoRoom,
    NothingRestorable,
    TryAgain,
    Unreachable,
    UsageError,
)
from baftd.storage.base.launch import launch_tag
from baftd.storage.base.lineage import StoredLineage
from baftd.storage.base.recovery import NO_INSTANCE_ID
from baftd.storage.base.rollback import rollback_tag
from baftd.storage.base.tags import Tag
from baftd.supervision.node_names import name_nodes
from baftd.text.display import join_limited
from baftd.wire.messages.nodes.management import UpdateTags, WireTag
from baftd.wire.messages.nodes.restore import BadShard, LoadShardsReply, LoadShardsRequest
from baftd.wire.records import inventory_record, plan_record

__all__ = ["Restore"]

LOAD_TIMEOUT = 3600.0
"""Seconds without progress for a node to load its shards. A dead node is detected sooner."""


class Restore:
    """One restore, on the daemon that leads it. Every step can be repeated safely by a new `Restore`."""

    survey: JobSurvey
    """The survey from which the checkpoint was first chosen."""
    _latest: JobSurvey
    """The newest survey during the load. `_usable` is the same without the unavailable sources."""
    plan: RestorePlan
    """The current plan. After `run`, it is the one that was executed."""

    def __init__(self, job: LocalJob, spec: RestoreSpec, chosen: tuple[JobSurvey, RestorePlan] | None = None) -> None:
        """With a plan that is already `chosen`, call `open_epoch`, then `load` or `fence_durable`, not `run`."""
        if chosen is not None:
            self.survey, self.plan = chosen
        self.highest_step = job.highest_step
        """The highest step that the job had reached. The job's own record is reset by the new epoch."""
        self._branch_step = self.highest_step
        """The same, without the branches that earlier rollbacks have abandoned."""
        self._context = job.context
        self._job = job
        self._spec = spec
        self._launch = _LaunchDecision()
        self._planner = Restorer(job.context)
        self._streamed: set[int] = set()
        """The saved ranks whose shards are too large for their node's slots."""
        self._served_by_subset: set[str] = set()
        """The nodes that do not need the whole plan."""
        self._unavailable: dict[tuple[int, str, str], str] = {}
        """(rank, tier, node) -> why that source of the planned checkpoint could not be read."""
        self._limit: TransferLimit | None = None
        self._awaits_slow_sources = False
        self.unreached: frozenset[str] = frozenset()
        """The nodes that this one has failed to reach in the latest survey, or since."""
        self.failed_fetches: set[tuple[str, str]] = set()
        """(node, source) for each node that has failed to reach a source of the planned checkpoint."""
        self._written_off: set[str] = set()
        """The replaced nodes that have answered a survey, but have then failed to send a shard."""

    @property
    def lost_steps(self) -> int:
        """Return the number of steps that have to be trained again."""
        return max(0, self._branch_step - self.plan.step)

    async def run(self) -> FencingToken:
        """Restore the job and return the attempt's token.

        Raises:
            NothingRestorable: No checkpoint can be restored.
            RestoreRefused: The newest checkpoint is unavailable. If the epoch is open, it remains its parent.
            EpochConflict: Another attempt opened an epoch meanwhile.
            Fenced: The durable tier has a newer token.
            NoRoom: The shards do not fit in a node's memory.
            TryAgain: A node with ranks is lost, unreachable or not registered.
            UsageError: The attempt has already trained, or has another world size and may not reshard.
        """
        # Hold local slots until the epoch retains the chosen checkpoint. Other nodes hold theirs for a few seconds.
        with self._job.hold_slots():
            epoch, own = await self._choose()
            if own is None and self._spec.fresh:
                await self._preserve_for_fresh_start()
            token = own.token if own is not None else await self.open_epoch(epoch)
            if own is not None and self.plan.checkpoint != own.parent:
                await self._reparent(token, own.parent)
            await self._record_launch(token)
        await self.load(token)
        return token

    # ------------------------------------------------------------------ choosing

    async def _choose(self) -> tuple[int, EpochMetadata | None]:
        """Set `survey` and `plan`, retrying for a while if something is unavailable.

        Return the number of the newest epoch, and its metadata if this attempt has already opened it.
        """
        name, spec, retry = self._job.name, self._spec, RetryWindow(self._context)
        while True:
            self.survey = await self._survey()
            # Without the shards of these nodes, the epoch could abandon a step that they have.
            if unasked := {*spec.rank_nodes.values()}.difference(self.survey.holdings, self.survey.unreachable):
                if await retry.wait():
                    continue
                raise _no_lease_error(name, self._context.node, unasked)
            if silent := self.survey.silent.intersection(spec.rank_nodes.values()):
                if await retry.wait(silent):
                    continue
                raise _silent_member_error(name, silent, self.survey)
            self.highest_step = max(self.highest_step, self.survey.highest_step)
            history = await self._context.coordinator.history(name)
            self._branch_step = max(self._find_branch_step(history), self.survey.last_step_of(history.epoch))
            self._launch = _decide_launch(spec, history, self.survey)
            self._spec = replace(spec, fresh=self._launch.is_fresh)
            epoch, head = history.epoch, history.head  # read before planning, to detect a concurrent attempt
            own = head if head is not None and head.token.incarnation == spec.attempt_id else None
            try:
                self.plan = await (self._plan_new_epoch(self.survey) if own is None else self._plan_own_epoch(own))
                return epoch, own
            except (NothingRestorable, RestoreRefused):
                if spec.dry_run or not self.survey.is_partial or not await retry.wait(self.survey.unreachable):
                    raise

    def _find_branch_step(self, history: History) -> int:
        if history.rollback is None or self.highest_step > history.rollback.abandoned_step:
            return self.highest_step
        saved = {held.shard.checkpoint for inventory in self.survey.inventories for held in inventory.shards}
        steps = [checkpoint.step for checkpoint in saved if not history.is_abandoned(checkpoint)]
        return min(self.highest_step, max([self._job.planner.latest_step + 1, *steps]))

    async def _survey(self) -> JobSurvey:
        """Survey the job. A silent node is not awaited if it has no rank and the others have the newest commit."""
        name, coordinator = self._job.name, self._context.coordinator

        async def is_sufficient(survey: JobSurvey) -> bool:
            if any(node in survey.unreachable for node in self._spec.rank_nodes.values()):
                return False
            return has_newest_commit(await coordinator.history(name), await coordinator.view(name), survey.inventories)

        members = set(self._spec.rank_nodes.values())
        ask = partial(self._planner.survey, name, is_sufficient=is_sufficient, required=members, newest_only=True)
        survey = await ask()
        if survey.durable_problems and self._context.settings.durable_url and await self._needs_store(survey):
            survey = await ask(waits_for_store=True)
        self.unreached = survey.silent
        return survey

    async def _needs_store(self, survey: JobSurvey) -> bool:
        """Return False if the step to resume from is in memory, so that a throttled store need not be waited for."""
        name = self._job.name
        spec = self._spec
        coordinator = self._context.coordinator
        wants_newest = not spec.fresh and spec.step is None and spec.at_most is None
        if not wants_newest or self._unavailable:
            return True
        history = await coordinator.history(name)
        newest = newest_restorable(history, survey.inventories)
        if newest is None or history.divergence(newest):
            return True
        return not has_newest_commit(history, await coordinator.view(name), survey.inventories)

    async def _plan_new_epoch(self, survey: JobSurvey) -> RestorePlan:
        job, spec = self._job, self._spec
        candidates = survey if spec.epoch is None else survey.of_epoch(spec.epoch)
        plan = await self._planner.plan(job, candidates, spec)
        if not spec.fresh and spec.step is None:
            await self._planner.check_nothing_skipped(job, candidates, plan, at_most=spec.at_most)
        return plan

    async def _plan_own_epoch(self, own: EpochMetadata) -> RestorePlan:
        """Plan for an attempt whose epoch an earlier try or an earlier leader has opened."""
        job, spec = self._job, self._spec
        if (await self._context.coordinator.view(job.name)).has_own_commit or own.world != spec.world:
            raise UsageError(
                f"job {job.name}: attempt ID {spec.attempt_id[:8]}... has already been used for training "
                f"(fencing epoch {own.token.epoch}).",
                hint="BAFTD_INCARNATION must have a new value for each run of the job.",
            )
        if own.parent is None:
            return await self._planner.plan(job, self.survey, RestoreSpec(world=spec.world, fresh=True))
        self.survey = await self._planner.read_up_to(job.name, self.survey, own.parent.step)
        return await self._plan_up_to(own.parent, self.survey)

    async def _plan_up_to(self, parent: CheckpointId, survey: JobSurvey) -> RestorePlan:
        """Plan to resume from the epoch's `parent`, or from an older checkpoint if that one is damaged or lost."""
        spec = replace(self._spec, fresh=False, step=None, at_most=parent.step)
        plan = await self._planner.plan(self._job, survey, spec)
        if plan.checkpoint != parent:
            await self._planner.check_nothing_skipped(self._job, survey, plan, at_most=parent.step)
        return plan

    def _add_notes(self, *notes: str) -> None:
        self.plan = replace(self.plan, passed_over=(*self.plan.passed_over, *notes))

    # ------------------------------------------------------------------ opening the epoch

    async def open_epoch(self, expected: int) -> FencingToken:
        """Open the attempt's epoch, provided that `expected` is still the newest. The caller holds the slots."""
        job, spec = self._job, self._spec
        if spec.fresh or spec.is_manual:
            await self._planner.check_same_store(job.name, self.survey)
        self.plan = await with_rollback(job, spec, self.plan, self.highest_step)
        if self.plan.has_only_durable_sources:  # The coordinator has not seen an import or another cluster's write.
            self.plan = replace(self.plan, is_durable=True)
        await self._context.coordinator.add_participants(job.name, sorted(set(spec.rank_nodes.values())))
        view = await self._context.coordinator.open_epoch(
            job.name, spec.attempt_id, self.plan, world=spec.world or self.plan.world, expected=expected
        )
        if view.token is None or view.token.incarnation != spec.attempt_id:
            raise UsageError(f"job {job.name}: another run has taken over.")
        if self.plan.checkpoint is None:
            await job.annotate(replace(view.lineage[0], has_committed=False))
        return view.token

    async def _record_launch(self, token: FencingToken) -> None:
        if (record := self._launch.record) is None:
            return
        head = (await self._context.coordinator.history(self._job.name)).head
        if head is not None and head.token == token and not head.launch:
            await self._job.annotate(replace(head, launch=record.to_text()))

    async def _preserve_for_fresh_start(self) -> None:
        job = self._job
        newest = find_abandoned(await self._context.coordinator.history(job.name), self.survey, self.plan)
        if newest is not None:
            operation = ShardOperation(job, slots="hold", pauses_retention=True)
            async with operation.running():
                abandoned = await preserve(job, self.survey, newest, operation)
            self._add_notes(abandoned.describe(job))

    async def _reparent(self, token: FencingToken, before: CheckpointId | None) -> None:
        """Make the planned checkpoint the epoch's parent. Raises `TryAgain` if ranks already loaded a different one."""
        if self._spec.partially_loaded and self.plan.checkpoint != before:
            raise TryAgain(
                f"job {self._job.name}: some ranks have loaded {before}, which is no longer available to the others.",
                hint="Restart the job; it will resume from an older step.",
            )
        await self._context.coordinator.reparent(self._job.name, token, self.plan)

    # ------------------------------------------------------------------ loading

    async def load(self, token: FencingToken) -> None:
        """Execute `plan` in the epoch of `token`, and fence older tokens in the durable tier if it is readable."""
        # Fence concurrently, so that a directory that is slow to sync does not delay the load.
        fencing = asyncio.ensure_future(self.fence_durable(token))
        try:
            await self._read_with_fallback(token)
        finally:
            await fencing

    async def _read_with_fallback(self, token: FencingToken) -> None:
        """Read the plan from any of its sources, or else the newest older checkpoint if it is damaged or lost."""
        notes, retry = list(self.plan.passed_over), None
        self._latest = self._usable = self.survey
        while bad := await self._read_plan(token):
            before = self.plan.checkpoint
            assert before is not None
            failed = [(node, shard) for node, shard in bad if not shard.remaining_seconds]
            if not failed:
                notes += await self._avoid_slow_sources(token, [shard for _, shard in bad])
                continue
            await self._record_failures(token, failed)
            causes = [f"step {before.step}: {cause}" for cause in self._unavailable.values()]
            retry = retry or RetryWindow(self._context)
            await self._plan_with_retry(before, retry)
            if self.plan.checkpoint != before:
                notes += causes
                self._unavailable.clear()
                self.failed_fetches.clear()
                retry = None
            notes += self.plan.passed_over
            await self._reparent(token, before)
        self.plan = replace(self.plan, passed_over=tuple(dict.fromkeys(notes)))

    async def _avoid_slow_sources(self, token: FencingToken, slow: Sequence[BadShard]) -> Sequence[str]:
        """Switch to a plan without these sources, and return its notes. If none is faster, lift the limit."""
        assert self._limit is not None
        before = self.plan.checkpoint
        found = await plan_without(self._job, self._spec, self._usable, self.plan, slow, self._limit)
        if found is None:
            self._awaits_slow_sources = True
            return ()
        self._usable, self.plan = found
        if self.plan.checkpoint == before:
            return ()
        self._unavailable.clear()
        await self._reparent(token, before)
        return self.plan.passed_over

    async def _read_plan(self, token: FencingToken) -> list[tuple[str, BadShard]]:
        """Repeat `_load_plan` while a node is full and the others fetch shards, which may make its own redundant.

        The last try evicts the replicated step, if that is an older one. Every restart would otherwise fail alike.
        """
        before, rank_nodes = self.plan.checkpoint, self._spec.rank_nodes
        while True:
            try:
                return await self._load_plan(token, self._usable)
            except NoRoom:
                if before is None:
                    raise
                placed, self._latest = count_placed(self.plan, rank_nodes), await self._survey()
                await self._plan_again(before)
                if self.plan.checkpoint != before:
                    raise
                if count_placed(self.plan, rank_nodes) <= placed:
                    replicated = (await self._context.coordinator.view(self._job.name)).peer
                    if replicated is None or replicated >= before:
                        raise
                    return await self._load_plan(token, self._usable, evict_replicated=True)

    async def _load_plan(
        self, token: FencingToken, survey: JobSurvey, *, evict_replicated: bool = False
    ) -> list[tuple[str, BadShard]]:
        """Try to load the plan once. Return (node, shard) for each shard that failed."""
        context, job, spec, plan = self._context, self._job, self._spec, self.plan
        request = LoadShardsRequest(
            node=context.node, job=job.name, token=wire_token(token), plan=b"", reshard=spec.reshard
        )
        request.is_restart = self._launch.is_restart_from(plan.checkpoint)
        holders, nodes = assign_shards(plan, spec.rank_nodes), set(spec.rank_nodes.values())
        current = {rank: held.source.node for rank, held in plan.sources.items() if held.source.tier == "memory"}
        has_moved = any(current.get(rank, node) != node for rank, node in holders.items())
        has_transfers = any(held.source.tier == "peer" for held in plan.sources.values()) or has_moved
        if has_transfers and not self._awaits_slow_sources:
            self._limit = find_limit(spec, await context.coordinator.history(job.name), survey, plan)
            request.transfer_limit = self._limit.seconds if self._limit is not None else 0.0
        redundant = redundant_slots(plan, holders, survey.inventories)
        # Verify the slots that stay before anything that could replace them is evicted.
        kept = current if evict_replicated else {rank: current[rank] for ranks in redundant.values() for rank in ranks}
        if kept and (bad := await self._load_parts(request, split_plan(plan, kept))):
            return bad
        request.redundant, request.evict_replicated = redundant, evict_replicated
        if not (spec.reshard or plan.is_deduplicated):
            return await self._load_parts(request, split_plan(plan, holders, nodes))
        if not context.coordinator.is_multi_node:
            return await self._load_parts(request, dict.fromkeys(nodes, plan))
        # Shards that change nodes are loaded first, so that the other nodes can fetch their chunks from there.
        moving = {rank: node for rank, node in holders.items() if current.get(rank) != node}
        if moving and (bad := await self._load_parts(request, split_plan(plan, moving))):
            return bad
        history = await context.coordinator.history(job.name)
        holders = {rank: node for rank, node in holders.items() if rank not in self._streamed}
        return await self._offer_shards(request, token, chunk_sources(plan, holders, survey.inventories, history))

    async def _offer_shards(
        self, request: LoadShardsRequest, token: FencingToken, sources: Sequence[StoredShard]
    ) -> list[tuple[str, BadShard]]:
        """Have each node open the shards that its ranks may read. Return (node, shard) for each shard that failed."""
        plan, rank_nodes = self.plan, self._spec.rank_nodes
        all_sources = self._pack_sources(sources)
        nodes = set(rank_nodes.values())
        if plan.checkpoint is not None and plan.world == len(rank_nodes):
            self._context.shard_sources[self._job.name] = token, all_sources
            sources_of = group_by_rank(sources)
            subsets = {}
            for node, needed in needed_shards(plan, rank_nodes).items():
                ranks = sorted(needed)
                subsets[node] = structs.replace(
                    request,
                    plan=_pack_plan(replace(plan, sources={rank: plan.sources[rank] for rank in ranks})),
                    chunk_sources=self._pack_sources(stored for rank in ranks for stored in sources_of.get(rank, ())),
                    is_subset=True,
                )
            self._served_by_subset.clear()
            if bad := await self._send_loads(subsets):
                return bad
            nodes -= self._served_by_subset
        if not nodes:
            return []
        whole = structs.replace(request, plan=_pack_plan(plan), chunk_sources=all_sources)
        return await self._send_loads(dict.fromkeys(nodes, whole))

    def _pack_sources(self, sources: Iterable[StoredShard]) -> bytes:
        packed: bytes = msgpack.packb(
            inventory_record(ShardInventory(self._context.node, NO_INSTANCE_ID, tuple(sources)))
        )
        return packed

    async def _load_parts(
        self, request: LoadShardsRequest, parts: Mapping[str, RestorePlan]
    ) -> list[tuple[str, BadShard]]:
        """Send `request` to each node with its part of the plan. Return (node, shard) for each shard that failed."""
        messages = {node: structs.replace(request, plan=_pack_plan(part)) for node, part in parts.items()}
        return await self._send_loads(messages)

    async def _send_loads(self, messages: Mapping[str, LoadShardsRequest]) -> list[tuple[str, BadShard]]:
        requests = {node: self._load_on_node(node, messages[node]) for node in sorted(messages)}
        bad: list[tuple[str, BadShard]] = []
        no_room: NoRoom | None = None
        results = await gather_from_live_nodes(self._context, requests)
        for node, result in results.items():
            if isinstance(result, LoadShardsReply):
                bad += [(node, shard) for shard in result.bad]
            elif isinstance(result, NoRoom):
                no_room = no_room or result
            elif isinstance(result, Unreachable) and node != self._context.node:
                self.unreached = frozenset(other for other in results if isinstance(results[other], Unreachable))
                raise TryAgain(
                    f"job {self._job.name}: node {node} was lost while its ranks were being restored: {result.message}",
                    hint="Restart the job without that node, or once its daemon is running again.",
                ) from result
            else:
                raise result
        if no_room is not None and not bad:  # Nothing is evicted for a plan that has failed anyway.
            raise no_room
        return bad

    async def _load_on_node(self, node: str, request: LoadShardsRequest) -> LoadShardsReply:
        redundant = {node: request.redundant[node]} if node in request.redundant else {}
        message = structs.replace(request, redundant=redundant)
        reply = await ask_node(self._context, node, message, LoadShardsReply, LOAD_TIMEOUT, follow=LOADS)
        self._streamed.update(reply.streamed)
        if reply.accepts_subset:
            self._served_by_subset.add(node)
        return reply

    async def _record_failures(self, token: FencingToken, bad: Iterable[tuple[str, BadShard]]) -> None:
        """Quarantine the damaged sources, and remember the unavailable ones."""
        job, plan, unavailable = self._job, self.plan, self._unavailable
        assert plan.checkpoint is not None
        replaced = find_replaced(self._context, job.name)
        for node, shard in bad:
            fields = {"rank": shard.rank, "step": plan.step, "tier": shard.tier, "node": node, "why": shard.reason}
            if not shard.absent:
                job.counters.add("quarantined")
                job.log.error("bad_source", **fields)
                source = BadSource(plan.checkpoint, shard.rank, shard.tier, shard.node, shard.reason)
                await self._context.coordinator.source_failed(job.name, token, source)
                continue
            job.log.warning("source_failed", **fields)
            origin = f"node {shard.node}" if shard.node else "the durable tier"
            cause = f"node {node} could not load rank {shard.rank} from {origin}: {shard.reason}"
            unavailable[shard.rank, shard.tier, shard.node] = cause
            if shard.unreachable in replaced:
                self._written_off.add(shard.unreachable)
            elif shard.unreachable not in ("", node):
                self.failed_fetches.add((node, shard.unreachable))

    def _is_unavailable(self, held: StoredShard) -> bool:
        source = (held.shard.rank, held.source.tier, held.source.node)
        return held.shard.checkpoint == self.plan.checkpoint and source in self._unavailable

    async def _plan_again(self, parent: CheckpointId) -> None:
        """Replace the plan with one that avoids the failed sources."""
        latest = self._latest.without_memory_of(self._written_off)
        self._latest = await self._planner.read_up_to(self._job.name, latest, parent.step)
        usable = self._usable = self._latest.filter_sources(lambda held: not self._is_unavailable(held))
        history = await self._context.coordinator.history(self._job.name)
        left = restorable(history, usable.inventories)
        if parent not in left and parent in restorable(history, self._latest.inventories):
            earlier = await self._planner.read_up_to(self._job.name, usable, parent.step - 1, waits_for_store=False)
            left = restorable(history, earlier.inventories)
            older = (one for one in left if history.valid(one) and one.step < parent.step)
            fallback = max((one for one in older if not history.divergence(one)), default=None)
            cause = join_limited(sorted(set(self._unavailable.values())), 3, " ")
            raise RestoreRefused.of(self._job.name, parent, cause, fallback)
        self.plan = await self._plan_up_to(parent, usable)

    async def _plan_with_retry(self, parent: CheckpointId, retry: RetryWindow) -> None:
        """Plan again. While that fails and `retry` allows it, give the unavailable sources another try."""
        while True:
            try:
                return await self._plan_again(parent)
            except (NothingRestorable, RestoreRefused):
                if not (self._unavailable or self._latest.is_partial) or not await retry.wait(self._latest.unreachable):
                    raise
            # A directory that has vanished lists nothing, so keep the shared files that could not be read.
            unread = self._latest.filter_sources(lambda held: self._is_unavailable(held) and not held.source.node)
            kept = (ShardInventory(one.node, one.incarnation, one.shards) for one in unread.inventories)
            survey = await self._survey()
            self._unavailable.clear()
            self._latest = replace(survey, inventories=(*survey.inventories, *kept))

    # ------------------------------------------------------------------ fencing the durable tier

    async def fence_durable(self, token: FencingToken) -> str:
        """Fence older tokens in the durable tier, record the lineage there, and remove the leftovers of killed writers.

        Return why that failed, or "".
        """
        job, tier, workers = self._job, self._context.tier, self._context.workers
        own = self.survey.holdings.get(self._context.node)
        if tier is None:
            return ""
        if own is not None and own.durable_problem:  # do not make the ranks wait for it a second time
            job.log.warning("durable_not_fenced", why=own.durable_problem)
            return own.durable_problem
        try:
            await workers.query_storage(tier.open_epoch, job.name, token)
            await self._record_history(token)
            await workers.query_storage(partial(tier.sweep, job.name, skip_committed=True))
        except Fenced:
            raise
        except (BaftError, OSError) as error:  # every durable write also fences before it writes
            job.log.warning("durable_not_fenced", why=str(error))
            return str(error)
        return ""

    async def _record_history(self, token: FencingToken) -> None:
        """Write the lineage, rollback and launch tags to every store. A provisional epoch changes none of them."""
        if token.is_provisional:
            return
        history = await self._context.coordinator.history(self._job.name)
        if history.token != token:
            return
        if self._needs_lineage_tag(history):
            saved_epochs = {
                held.shard.token.epoch for inventory in self.survey.inventories for held in inventory.shards
            }
            saved_epochs.update(checkpoint.epoch for checkpoint in self.survey.unread)
            await self._store_tag(StoredLineage.from_history(history, saved_epochs).to_tag(time.time()))
        if history.rollback is not None:  # every restore writes it, and so repeats a failed write
            await self._store_tag(rollback_tag(history.rollback, time.time()))
        if history.head is not None and history.head.launch:
            await self._store_tag(launch_tag(history.head, time.time()))

    def _needs_lineage_tag(self, history: History) -> bool:
        """Return False if the newest stored checkpoint is the right one to resume from anyway."""
        inventories = self.survey.inventories
        if not inventories:
            return False
        if self._spec.is_manual:  # it may undo the rollback that the present tag records
            return True
        return any(map(history.is_abandoned, (*self.survey.unread, *restorable(history, inventories))))

    async def _store_tag(self, tag: Tag) -> None:
        context, survey = self._context, self.survey
        wire_tag = WireTag(tag.kind, tag.name, (tag.checkpoint.epoch, tag.checkpoint.step), tag.detail)
        request = UpdateTags(node=context.node, job=self._job.name, put=[wire_tag])
        writes = {node: context.ask(node, request, timeout=SURVEY_TIMEOUT) for node in survey.stores}
        for result in (await gather_from_live_nodes(context, writes)).values():
            if isinstance(result, BaseException):
                raise result


@dataclass(frozen=True)
class _LaunchDecision:
    """What follows from the way in which an attempt was started."""

    is_fresh: bool = False
    record: LaunchRecord | None = None

    def is_restart_from(self, checkpoint: CheckpointId | None) -> bool:
        """Return True if only failures lie between the attempt that saved `checkpoint` and this one."""
        return self.record is not None and checkpoint is not None and checkpoint.epoch >= self.record.edit_epoch


def _decide_launch(spec: RestoreSpec, history: History, survey: JobSurvey) -> _LaunchDecision:
    """Decide whether an attempt starts fresh, and what its epoch records. See `baftd.checkpoint.model.launch`.

    The result is the same if an earlier try has already opened its epoch.
    """
    earlier = [epoch for epoch in history.epochs() if epoch.token.incarnation != spec.attempt_id]
    recorded = next((epoch for epoch in reversed(earlier) if epoch.launch), None)
    previous = LaunchRecord.from_text(recorded.launch) if recorded else None
    rollback = history.rollback
    was_rolled_back = recorded is not None and rollback is not None and rollback.epoch > recorded.token.epoch
    origin = find_origin(spec.launches, previous, was_rolled_back=was_rolled_back)

    if not spec.fresh:
        is_fresh = False
    elif previous is None or origin == "launch":
        # Without its history, only the durable tier knows whether the job has made progress since this launch.
        is_unknown = not earlier and bool(survey.durable_problems)
        is_fresh = not (is_unknown and any(launch.may_repeat for launch in spec.launches))
    else:
        is_replaced = previous.fresh_stage > max(launch.stage for launch in spec.launches)  # as in a sweep
        is_fresh = is_replaced or _has_left_nothing(previous, history, survey)

    epoch = earlier[-1].token.epoch + 1 if earlier else 1
    return _LaunchDecision(is_fresh, next_record(spec.launches, previous, origin, epoch, is_fresh=is_fresh))


def _has_left_nothing(launch: LaunchRecord, history: History, survey: JobSurvey) -> bool:
    """Return True if a fresh start was lost together with the job's history, before it had a durable checkpoint."""
    head = history.head
    if head is None or head.parent is not None or head.revision >= 0 or survey.is_partial:
        return False
    saved = {held.shard.checkpoint for inventory in survey.inventories for held in inventory.shards} | survey.unread
    return all(checkpoint.epoch < launch.launch_epoch for checkpoint in saved)


def _pack_plan(plan: RestorePlan) -> bytes:
    packed: bytes = msgpack.packb(plan_record(plan))
    return packed


def _silent_member_error(job: str, nodes: Iterable[str], survey: JobSurvey) -> TryAgain:
    names = sorted(nodes)
    return TryAgain(
        f"job {job} cannot resume without its ranks on {name_nodes(names)}, but {survey.unreachable[names[0]]}",
        hint="Run `baftd doctor` there, and check the firewall. Or restart the job on other nodes.",
    )


def _no_lease_error(job: str, leader: str, nodes: Iterable[str]) -> TryAgain:
    return TryAgain(
        f"job {job} has ranks on nodes that are lost, or use another Redis than node {leader}: "
        f"{join_limited(sorted(nodes))}.",
        hint="Check that their daemons are running, and that `redis` leads to the same server and database everywhere.",
    )
