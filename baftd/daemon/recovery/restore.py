"""Restoring a job across its nodes: survey the shards, plan, open the epoch and load the shards.

The order matters. The epoch is opened, which fences all older attempts, before any shard is fetched. If a shard then
fails verification, it is quarantined, the restore is planned again, and the epoch gets an older parent. The ranks
continue only when every node has all the shards that it needs verified in its slots.

Opening an epoch, or giving it an older parent, abandons all newer steps. Neither happens while a newer step is merely
unavailable (`baftd.damage`), unless an operator has selected the step. The restore retries and then refuses.

An attempt that may reshard reads from all saved ranks. So does one that resumes from a deduplicated checkpoint, in
which only one rank saved each byte. In a cluster, each node opens the shards that are not in its slots as partial
shards (`baftd.daemon.recovery.partial_shards`).
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from dataclasses import replace

import msgpack
from msgspec import structs

from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardInventory, StoredShard
from baftd.checkpoint.recovery.availability import RestoreRefused, find_unavailable_step, restore_command
from baftd.checkpoint.recovery.codec import inventory_record, plan_record
from baftd.checkpoint.recovery.distribution import (
    assign_shards,
    chunk_sources,
    count_placed,
    redundant_slots,
    split_plan,
)
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan, has_newest_commit, restorable
from baftd.daemon.durable.persist import persist_newest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.retry import RetryWindow
from baftd.daemon.recovery.survey import SURVEY_TIMEOUT, JobSurvey, Surveyor
from baftd.daemon.runtime._fanout import gather_from_live_nodes
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.display import join_limited
from baftd.errors import (
    BaftError,
    Degraded,
    Fenced,
    NoRoom,
    NothingRestorable,
    ProtocolError,
    TryAgain,
    Unreachable,
    UsageError,
)
from baftd.settings import Settings
from baftd.storage.base.lineage import StoredLineage
from baftd.storage.base.recovery import NO_INSTANCE_ID
from baftd.wire.messages.nodes import (
    BadShard,
    LoadShardsReply,
    LoadShardsRequest,
    UpdateTags,
    WireTag,
)

__all__ = ["Restorer", "format_searched_tier"]

RESTORE_LEASE = 30.0
"""Duration in seconds of the exclusive restore lease. It is renewed during a restore, so that a dead daemon does not
block the job for long.
"""

LOAD_TIMEOUT = 3600.0
"""Seconds for a node to load its part of a restore plan. A node that dies is detected sooner."""

_MISSING_TIER_HINT = (
    "If the job has durable checkpoints, check that the daemon runs with their durable_dir or durable_url, and that "
    "the storage is mounted."
)


class Restorer(Surveyor):
    """Plans restores and has the nodes execute them. Used by the daemon that leads a restore."""

    @contextlib.asynccontextmanager
    async def exclusive(self, job: LocalJob, holder: str, *, lease: float = RESTORE_LEASE) -> AsyncIterator[None]:
        """Hold the job's restore lease. Raises `TryAgain` with the current holder if it is taken.

        `lease` is the number of seconds that others wait if this daemon dies.
        """
        coordinator = self._context.coordinator
        await coordinator.lease(job.name, holder, lease)

        async def renew() -> None:
            while True:
                await asyncio.sleep(lease / 3)
                try:
                    await coordinator.lease(job.name, holder, lease)
                except BaftError as error:  # safe to continue: opening the epoch is a compare-and-set
                    job.log.warning("lease_not_renewed", holder=holder, why=str(error))

        renewing = asyncio.ensure_future(renew())
        try:
            yield
        finally:
            renewing.cancel()
            try:
                await coordinator.release(job.name, holder)
            except BaftError as error:
                job.log.warning("lease_not_released", holder=holder, why=str(error), note="it will expire")

    # ------------------------------------------------------------------ survey

    async def _survey_for_resume(self, name: str, rank_nodes: Collection[str]) -> JobSurvey:
        """Survey a job for an attempt whose ranks are on `rank_nodes`.

        A silent node is not awaited if it has no rank in the attempt and the others have the newest committed step.
        """
        coordinator = self._context.coordinator

        async def is_sufficient(survey: JobSurvey) -> bool:
            if any(node in survey.unreachable for node in rank_nodes):
                return False
            return has_newest_commit(await coordinator.history(name), await coordinator.view(name), survey.inventories)

        return await self.survey(name, is_sufficient=is_sufficient)

    # ------------------------------------------------------------------ planning

    async def plan(
        self,
        job: LocalJob,
        survey: JobSurvey,
        *,
        world: int | None,
        step: int | None = None,
        at_most: int | None = None,
        fresh: bool = False,
        reshard: bool = False,
        rank_nodes: Mapping[int, str] | None = None,
    ) -> RestorePlan:
        """Return the plan that an attempt would resume from, without changing anything.

        `rank_nodes` maps each rank to its node, whose memory is the preferred source. With None, shards stay where they
        are.
        """
        for holdings in survey.holdings.values():
            if holdings.relocated:
                raise UsageError(holdings.relocated)
        saved = {held.shard.rank for inventory in survey.inventories for held in inventory.shards}
        durable_errors = [f"the durable tier could not be read: {problem}" for problem in survey.durable_problems]
        try:
            plan = await self._context.coordinator.plan(
                job.name,
                survey.inventories,
                world=world,
                step=step,
                at_most=at_most,
                fresh=fresh,
                reshard=reshard,
                prefer={rank: (rank_nodes or {}).get(rank, self._context.node) for rank in saved},
            )
        except NothingRestorable as error:
            missing = await self._format_missing_nodes(survey)
            history = await self._context.coordinator.history(job.name)
            await self._check_same_store(job.name, survey)
            unreadable = [*survey.durable_problems, *(why for one in survey.inventories for _, why in one.unavailable)]
            is_automatic = step is None and at_most is None
            if is_automatic and not durable_errors and _never_committed(history, survey, bool(missing)):
                warning = "the previous run ended before it committed a checkpoint, so training restarts from step 0"
                return RestorePlan(None, None, 0, world or 0, {}, (warning,), history.highest_step)
            message = f"{error.message} Missing nodes: {missing}." if missing else error.message
            alternative = ""
            if is_automatic and (candidates := restorable(history, survey.inventories)):
                alternative = f"To resume from one of these anyway, run `{restore_command(job.name, candidates[-1])}`."
            if unreadable:  # the checkpoint may be intact there, so do not suggest starting over
                raise _unreadable_tier_error(message, unreadable[0], alternative) from error
            message = f"{message} {format_searched_tier(self._context.settings)}"
            if missing or not is_automatic:
                raise NothingRestorable(message, hint=error.hint) from error
            hint = (
                "No node is missing. To train from step 0 and keep what is stored, use a new job name. If you deleted "
                f"the checkpoints on purpose, `baftd rm --job {job.name}` frees this one."
            )
            if not any(held.source.tier == "durable" for one in survey.inventories for held in one.shards):
                hint = f"{_MISSING_TIER_HINT} {hint}"
            raise NothingRestorable(message, hint=alternative or hint) from error
        await self._check_same_store(job.name, survey)
        if fresh:
            return plan
        if plan.checkpoint is None:
            # An empty history does not show that the job is new: it may have run with another state directory.
            if durable_errors:
                place = self._context.settings.durable_place
                message = f"job {job.name} has no checkpoint in memory, and it is unknown whether {place} has one."
                raise _unreadable_tier_error(message, survey.durable_problems[0])
            return plan
        notes = [f"node {node} could not be queried for its shards: {why}" for node, why in survey.unreachable.items()]
        if plan.passed_over and (lost := await self.unreachable_nodes(replace(survey, unreachable={}))):
            notes.append(
                f"nodes that were not queried may hold newer steps: {join_limited(lost)}; run `baftd start` there if "
                "these machines are up"
            )
        return replace(plan, passed_over=(*plan.passed_over, *notes, *durable_errors))

    async def check_nothing_skipped(
        self, job: LocalJob, survey: JobSurvey, plan: RestorePlan, *, at_most: int | None = None
    ) -> None:
        """Raise `RestoreRefused` if `plan` may skip a step up to `at_most` only because something is unavailable.

        A node whose lease has expired is lost, and is no reason to refuse.
        """
        if not survey.is_partial:
            return
        coordinator = self._context.coordinator
        alive = {lease.info.name for lease in await coordinator.nodes(sure=True) if lease.alive}
        silent = [f"node {node} cannot be asked: {why}" for node, why in survey.unreachable.items() if node in alive]
        found = find_unavailable_step(
            await coordinator.history(job.name),
            await coordinator.view(job.name),
            survey.inventories,
            plan.checkpoint,
            at_most=at_most,
            node_problem=join_limited(silent, 3, " "),
            tier_problem=next((f"the durable tier could not be read: {why}" for why in survey.durable_problems), ""),
        )
        if found is not None:
            raise RestoreRefused.of(job.name, *found, plan.checkpoint)

    async def _format_missing_nodes(self, survey: JobSurvey) -> str:
        return join_limited(await self.unreachable_nodes(survey, include_expired=True))

    async def unreachable_nodes(self, survey: JobSurvey, *, include_expired: bool = False) -> list[str]:
        """Describe the unresponsive and lost nodes, which may hold shards that the survey missed.

        With `include_expired`, also list nodes that have been lost for longer than the memory retention.
        """
        reasons = dict.fromkeys(survey.unreachable, "not responding")
        # List the most recently lost first; the others may have been replaced long ago.
        for lease in sorted(await self._context.coordinator.nodes(), key=lambda lease: lease.silent):
            if not lease.alive and (include_expired or lease.silent < self._context.settings.memory_retention):
                reason = "its daemon was stopped" if lease.stopped else f"unresponsive for {lease.silent:.0f} s"
                reasons.setdefault(lease.info.name, reason)
        return [f"{node} ({reason})" for node, reason in reasons.items()]

    async def open_epoch(
        self,
        job: LocalJob,
        attempt_id: str,
        world: int,
        *,
        fresh: bool = False,
        reshard: bool = False,
        rank_nodes: Mapping[int, str] | None = None,
        chosen: tuple[JobSurvey, RestorePlan] | None = None,
        partially_loaded: bool = False,
    ) -> tuple[FencingToken, RestorePlan, JobSurvey]:
        """Open the epoch of an attempt, or return the one that it has already opened.

        `chosen` is an existing survey and plan to use. For `partially_loaded`, see `RendezvousResult`.

        Raises:
            NothingRestorable: No checkpoint can be restored.
            RestoreRefused: The newest checkpoint is unavailable.
            EpochConflict: Another attempt opened an epoch meanwhile.
            UsageError: The attempt has already trained, or its world size differs from the newest checkpoint's and
                `reshard` is False.
        """
        # Hold local slots until the epoch retains the chosen checkpoint. Other nodes hold theirs for a few seconds.
        with job.hold_slots():
            nodes, retry = set((rank_nodes or {}).values()), RetryWindow(self._context)
            while True:
                survey, plan = chosen or (await self._survey_for_resume(job.name, nodes), None)
                try:
                    token, plan = await self._open_epoch(
                        job, attempt_id, world, fresh, reshard, rank_nodes, survey, plan, partially_loaded
                    )
                    return token, plan, survey
                except (NothingRestorable, RestoreRefused):
                    if not survey.is_partial or not await retry.wait(survey.unreachable):
                        raise

    async def _open_epoch(
        self,
        job: LocalJob,
        attempt_id: str,
        world: int,
        fresh: bool,
        reshard: bool,
        rank_nodes: Mapping[int, str] | None,
        survey: JobSurvey,
        plan: RestorePlan | None,
        partially_loaded: bool,
    ) -> tuple[FencingToken, RestorePlan]:
        coordinator = self._context.coordinator
        history = await coordinator.history(job.name)
        expected, head = history.epoch, history.head  # read before planning, to detect a concurrent attempt
        if head is not None and head.token.incarnation == attempt_id:
            view = await coordinator.view(job.name)
            if view.has_own_commit or head.world != world:
                raise UsageError(
                    f"job {job.name}: attempt ID {attempt_id[:8]}... has already been used for training (epoch "
                    f"{head.token.epoch}).",
                    hint="BAFTD_INCARNATION must have a new value for each run of the job.",
                )
            if head.parent is None:
                return head.token, await self.plan(job, survey, world=world, fresh=True)
            at_most = head.parent.step
            plan = await self.plan(job, survey, world=world, at_most=at_most, reshard=reshard, rank_nodes=rank_nodes)
            if plan.checkpoint != head.parent:  # the checkpoint chosen earlier is no longer available
                await self.check_nothing_skipped(job, survey, plan, at_most=at_most)
                await self._reparent(job, head.token, plan, head.parent, partially_loaded)
            return head.token, plan
        rollback = plan is not None  # An operator chose it.
        if plan is None:
            plan = await self.plan(job, survey, world=world, fresh=fresh, reshard=reshard, rank_nodes=rank_nodes)
            if not fresh:
                await self.check_nothing_skipped(job, survey, plan)
        if fresh or rollback:
            plan = replace(plan, passed_over=(*plan.passed_over, *await self._preserve_newest(job, survey, plan)))
            await self._check_same_store(job.name, survey)
        view = await coordinator.open_epoch(job.name, attempt_id, plan, world=world, expected=expected)
        token = view.token
        if token is None or token.incarnation != attempt_id:
            raise UsageError(f"job {job.name}: another run has taken over.")
        if plan.checkpoint is None:
            await job.annotate(replace(view.lineage[0], has_committed=False))
        return token, plan

    async def _preserve_newest(self, job: LocalJob, survey: JobSurvey, plan: RestorePlan) -> list[str]:
        """Make the newest checkpoint durable if `plan` abandons it. Return a note on how to undo that, if it does."""
        history = await self._context.coordinator.history(job.name)
        newest = max((c for c in restorable(history, survey.inventories) if not history.is_abandoned(c)), default=None)
        if newest is None or history.descends_from(plan.checkpoint, newest):
            return []
        shards = [held for one in survey.inventories for held in one.shards]
        durable = any(held.shard.checkpoint == newest and held.source.tier == "durable" for held in shards)
        if not durable and not survey.durable_problems:
            try:
                timeout = self._context.settings.rendezvous_timeout
                persisted = await persist_newest(self._context, job, timeout=timeout, hold=True)
            except (Degraded, Unreachable) as error:
                job.log.warning("abandoned_not_saved", step=newest.step, why=error.message)
            else:
                if persisted is not None and persisted >= newest:
                    newest, durable = persisted, True
        kept = (
            f"is kept for {self._context.settings.shown('abandoned_retention')}"
            if durable
            else "is only in memory, where the next snapshots replace it"
        )
        return [
            f"step {newest.step} (epoch {newest.epoch}) {kept}; to return to it: `{restore_command(job.name, newest)}`"
        ]

    async def _reparent(
        self, job: LocalJob, token: FencingToken, plan: RestorePlan, before: CheckpointId | None, partially_loaded: bool
    ) -> None:
        """Make the planned checkpoint the epoch's parent. Raises `TryAgain` if ranks already loaded a different one."""
        if partially_loaded and plan.checkpoint != before:
            raise TryAgain(
                f"job {job.name}: some ranks have loaded {before}, which is no longer available to the others.",
                hint="Restart the job; it will resume from an older step.",
            )
        await self._context.coordinator.reparent(job.name, token, plan)

    async def _check_same_store(self, name: str, survey: JobSurvey) -> None:
        """Raise `Unreachable` if the coordinator may have lost the history from `survey`, which invalidates a plan."""
        if survey.coordinator_store not in ("", (await self._context.coordinator.view(name)).store):
            raise Unreachable(
                f"job {name}: the coordinator restarted or failed over while the restore was being planned.",
                hint="Try again.",
            )

    async def _fence_durable(self, job: LocalJob, token: FencingToken, survey: JobSurvey, *, manual: bool) -> str:
        """Fence older tokens in the durable tier, record the lineage there, and remove the leftovers of killed writers.

        Return why that failed, or "". `manual` means that an operator selected the checkpoint.
        """
        tier, workers = self._context.tier, self._context.workers
        own = survey.holdings.get(self._context.node)
        if tier is None:
            return ""
        if own is not None and own.durable_problem:  # do not make the ranks wait for it a second time
            job.log.warning("durable_not_fenced", why=own.durable_problem)
            return own.durable_problem
        try:
            await workers.query_storage(tier.open_epoch, job.name, token)
            await self._record_lineage(job, token, survey, manual=manual)
            await workers.query_storage(tier.sweep, job.name)
        except Fenced:
            raise
        except (BaftError, OSError) as error:  # every durable write also fences before it writes
            job.log.warning("durable_not_fenced", why=str(error))
            return str(error)
        return ""

    async def _record_lineage(self, job: LocalJob, token: FencingToken, survey: JobSurvey, *, manual: bool) -> None:
        """Write the lineage tag to every store, unless the newest checkpoint is the right one to resume from anyway.

        A manual restore always writes it, because it may undo the rollback that the present tag records. A provisional
        epoch leaves the lineage as it is.
        """
        if not survey.inventories or token.is_provisional:
            return
        context = self._context
        history = await context.coordinator.history(job.name)
        if history.token != token:
            return
        if not manual and not any(map(history.is_abandoned, restorable(history, survey.inventories))):
            return
        saved_epochs = {held.shard.token.epoch for one in survey.inventories for held in one.shards}
        tag = StoredLineage.from_history(history, saved_epochs).to_tag(time.time())
        wire_tag = WireTag(tag.kind, tag.name, (tag.checkpoint.epoch, tag.checkpoint.step), tag.detail)
        request = UpdateTags(node=context.node, job=job.name, put=[wire_tag])
        writes = {node: context.ask(node, request, timeout=SURVEY_TIMEOUT) for node in survey.stores}
        for result in (await gather_from_live_nodes(context, writes)).values():
            if isinstance(result, BaseException):
                raise result

    # ------------------------------------------------------------------ loading

    async def load_shards(
        self,
        job: LocalJob,
        token: FencingToken,
        plan: RestorePlan,
        survey: JobSurvey,
        *,
        world: int | None,
        rank_nodes: Mapping[int, str] | None = None,
        reshard: bool = False,
        on_progress: Callable[[int], None] = lambda nbytes: None,
        partially_loaded: bool = False,
    ) -> RestorePlan:
        """Have every node load its ranks' shards into slots, falling back to older checkpoints if one is damaged.

        `rank_nodes` maps each rank to its node; with None, no rank has started and shards stay where they are.
        `on_progress` receives the byte count of each node that finishes. On return, older tokens are fenced in the
        durable tier if it was readable.

        Returns:
            The plan that was executed.

        Raises:
            NothingRestorable: No checkpoint is left.
            RestoreRefused: The checkpoint is unavailable. It remains the epoch's parent.
            NoRoom: The shards do not fit in a node's memory.
            UsageError: The next older checkpoint has a different world size.
            Fenced: The durable tier has a newer token than `token`.
        """
        # Fence concurrently, so that a directory that is slow to sync does not delay the load.
        manual = rank_nodes is None
        fencing = asyncio.ensure_future(self._fence_durable(job, token, survey, manual=manual))
        try:
            plan = await self._load_with_fallback(
                job, token, plan, survey, world, rank_nodes, reshard, on_progress, partially_loaded
            )
        finally:
            problem = await fencing
        if manual and problem:
            note = (
                "recording this selection in the durable tier, so it is lost if the job's history is; repeat the "
                f"command when the tier is writable: {problem}"
            )
            plan = replace(plan, passed_over=(*plan.passed_over, note))
        return plan

    async def _load_with_fallback(
        self,
        job: LocalJob,
        token: FencingToken,
        plan: RestorePlan,
        survey: JobSurvey,
        world: int | None,
        rank_nodes: Mapping[int, str] | None,
        reshard: bool,
        on_progress: Callable[[int], None],
        partially_loaded: bool,
    ) -> RestorePlan:
        """Load `plan` from any of its sources, or else the newest older checkpoint if it is damaged or lost."""
        notes: list[str] = list(plan.passed_over)
        unavailable: dict[tuple[int, str, str], str] = {}
        retry: RetryWindow | None = None

        def is_unavailable(held: StoredShard) -> bool:
            source = (held.shard.rank, held.source.tier, held.source.node)
            return held.shard.checkpoint == plan.checkpoint and source in unavailable

        async def plan_again(checkpoint: CheckpointId) -> tuple[JobSurvey, RestorePlan]:
            usable = survey.filter_sources(lambda held: not is_unavailable(held))
            history = await self._context.coordinator.history(job.name)
            left = restorable(history, usable.inventories)
            if checkpoint not in left and checkpoint in restorable(history, survey.inventories):
                older = (one for one in left if history.valid(one) and one.step < checkpoint.step)
                fallback = max((one for one in older if not history.divergence(one)), default=None)
                raise RestoreRefused.of(
                    job.name, checkpoint, join_limited(sorted({*unavailable.values()}), 3, " "), fallback
                )
            step = checkpoint.step
            other = await self.plan(job, usable, world=world, at_most=step, reshard=reshard, rank_nodes=rank_nodes)
            await self.check_nothing_skipped(job, usable, other, at_most=step)
            return usable, other

        usable = survey
        while True:
            before = plan.checkpoint
            try:
                bad = await self._load_plan(job, token, plan, usable, rank_nodes, reshard, on_progress)
            except NoRoom:
                if before is None or rank_nodes is None:
                    raise
                # The shards that other nodes have fetched meanwhile may be redundant on the node that is full.
                placed = count_placed(plan, rank_nodes)
                survey = await self._survey_for_resume(job.name, set(rank_nodes.values()))
                usable, plan = await plan_again(before)
                if plan.checkpoint != before or count_placed(plan, rank_nodes) <= placed:
                    raise
                continue
            if not bad:
                break
            assert before is not None
            unavailable.update(await self._record_failures(job, token, plan, bad))
            causes = [f"step {before.step}: {cause}" for cause in unavailable.values()]
            retry = retry or RetryWindow(self._context)
            while True:
                try:
                    usable, plan = await plan_again(before)
                    break
                except (NothingRestorable, RestoreRefused):
                    if not (unavailable or survey.is_partial) or not await retry.wait(survey.unreachable):
                        raise
                # A directory that has vanished lists nothing, so keep the shared files that could not be read.
                unread = survey.filter_sources(lambda held: is_unavailable(held) and not held.source.node)
                survey = await self._survey_for_resume(job.name, set((rank_nodes or {}).values()))
                kept = (ShardInventory(one.node, one.incarnation, one.shards) for one in unread.inventories)
                survey = replace(survey, inventories=(*survey.inventories, *kept))
                unavailable.clear()
            if plan.checkpoint != before:
                notes += causes
                unavailable.clear()
                retry = None
            notes += plan.passed_over
            await self._reparent(job, token, plan, before, partially_loaded)
        return replace(plan, passed_over=tuple(dict.fromkeys(notes)))

    async def _record_failures(
        self, job: LocalJob, token: FencingToken, plan: RestorePlan, bad: Iterable[tuple[str, BadShard]]
    ) -> dict[tuple[int, str, str], str]:
        """Quarantine the damaged sources. Return the cause for each unavailable one, by (rank, tier, node)."""
        assert plan.checkpoint is not None
        unavailable: dict[tuple[int, str, str], str] = {}
        for node, shard in bad:
            fields = {"rank": shard.rank, "step": plan.step, "tier": shard.tier, "node": node, "why": shard.reason}
            if not shard.absent:
                job.counters.add("quarantined")
                job.log.error("bad_source", **fields)
                source = BadSource(plan.checkpoint, shard.rank, shard.tier, shard.node, shard.reason)
                await self._context.coordinator.source_failed(job.name, token, source)
                continue
            job.log.warning("source_failed", **fields)
            planned = plan.sources[shard.rank].source
            # For a rebuild from parity, daemons of 0.2.0 name the member that failed.
            holder = planned.node if shard.tier == "peer" and ParityRebuild.from_source(planned) else shard.node
            origin = f"node {shard.node}" if shard.node else "the durable tier"
            cause = f"node {node} could not load rank {shard.rank} from {origin}: {shard.reason}"
            unavailable[shard.rank, shard.tier, shard.node] = unavailable[shard.rank, shard.tier, holder] = cause
        return unavailable

    async def _load_plan(
        self,
        job: LocalJob,
        token: FencingToken,
        plan: RestorePlan,
        survey: JobSurvey,
        rank_nodes: Mapping[int, str] | None,
        reshard: bool,
        on_progress: Callable[[int], None],
    ) -> list[tuple[str, BadShard]]:
        """Try to load `plan` once. Return (node, shard) for each shard that failed."""
        context = self._context
        request = LoadShardsRequest(node=context.node, job=job.name, token=wire_token(token), plan=b"", reshard=reshard)
        holders, nodes = assign_shards(plan, rank_nodes, context.node), set((rank_nodes or {}).values())
        if rank_nodes is not None and (redundant := redundant_slots(plan, holders, survey.inventories)):
            kept = {rank: plan.sources[rank].source.node for ranks in redundant.values() for rank in ranks}
            if bad := await self._load_parts(job, request, split_plan(plan, kept), on_progress):
                return bad
            request.redundant = redundant
        if rank_nodes is None or not (reshard or plan.is_deduplicated):
            return await self._load_parts(job, request, split_plan(plan, holders, nodes), on_progress)
        if context.coordinator.is_multi_node:
            # Shards that change nodes are loaded first, so that the other nodes can fetch their chunks from there.
            current = {rank: held.source.node for rank, held in plan.sources.items() if held.source.tier == "memory"}
            moving = {rank: node for rank, node in holders.items() if current.get(rank) != node}
            if moving and (bad := await self._load_parts(job, request, split_plan(plan, moving), on_progress)):
                return bad
            history = await context.coordinator.history(job.name)
            sources = chunk_sources(plan, holders, survey.inventories, history)
            request.chunk_sources = msgpack.packb(
                inventory_record(ShardInventory(context.node, NO_INSTANCE_ID, sources))
            )
        return await self._load_parts(job, request, dict.fromkeys(nodes, plan), on_progress)

    async def _load_parts(
        self,
        job: LocalJob,
        request: LoadShardsRequest,
        parts: Mapping[str, RestorePlan],
        on_progress: Callable[[int], None],
    ) -> list[tuple[str, BadShard]]:
        """Send `request` to each node with its part of the plan. Return (node, shard) for each shard that failed."""
        requests = {node: self._load_on_node(node, request, parts[node], on_progress) for node in sorted(parts)}
        bad: list[tuple[str, BadShard]] = []
        for node, result in (await gather_from_live_nodes(self._context, requests)).items():
            if isinstance(result, LoadShardsReply):
                bad += [(node, shard) for shard in result.bad]
            elif isinstance(result, Unreachable) and node != self._context.node:
                raise TryAgain(
                    f"job {job.name}: node {node} was lost while its ranks were being restored: {result.message}",
                    hint="Restart the job without that node, or once its daemon is running again.",
                ) from result
            else:
                raise result
        return bad

    async def _load_on_node(
        self, node: str, request: LoadShardsRequest, plan: RestorePlan, on_progress: Callable[[int], None]
    ) -> LoadShardsReply:
        message = structs.replace(request, plan=msgpack.packb(plan_record(plan)))
        reply = await self._context.ask(node, message, timeout=LOAD_TIMEOUT)
        if not isinstance(reply, LoadShardsReply):
            raise ProtocolError(f"unexpected reply to a load request from node {node}: {type(reply).__name__}.")
        on_progress(plan.nbytes)
        return reply


def format_searched_tier(settings: Settings) -> str:
    """Return a sentence that says which durable tier a failed restore has searched."""
    place = settings.durable_place
    return f"The durable tier that was searched is {place}." if place else "No durable tier is configured."


def _unreadable_tier_error(message: str, problem: str, alternative: str = "") -> NothingRestorable:
    hint = "Restart the job when the tier is readable: resume(fresh=True) would abandon the checkpoints stored there."
    return NothingRestorable(
        f"{message} The durable tier could not be read: {problem}", hint=f"{hint} {alternative}".rstrip()
    )


def _never_committed(history: History, survey: JobSurvey, nodes_missing: bool) -> bool:
    """Return True if the last attempt started at step 0 and is known to have left no checkpoint."""
    head = history.head
    if head is None or head.has_committed is not False:
        return False
    epoch = survey.of_epoch(head.token.epoch).inventories
    if any(one.bad for one in epoch):
        return False
    # Nothing commits while the coordinator is down, so missing nodes may hold the rest of these shards.
    return not (nodes_missing and any(one.shards for one in epoch))
