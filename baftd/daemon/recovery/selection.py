"""An operator's selection of the checkpoint that a job resumes from, in order.

1. Choose the checkpoint, as any restore does. From here on, retention pauses and the slots that are needed are held.
2. Verify every shard where it is. If one is damaged, choose again without it.
3. If the choice abandons newer steps, make the newest one durable.
4. Check that the checkpoint is still complete, and that the command is still waiting.
5. Open an epoch under an attempt ID that no process has. That fences all older tokens and records the choice in the
   lineage, so the next `resume()` finds exactly this checkpoint as the newest.

Until step 5, a running job trains on, and a failure or a cancellation leaves it so. In a cluster no shard is moved,
because it is unknown where the ranks will run.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace

from baftd.checkpoint.model.history import EpochConflict, History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.recovery.distribution import split_plan
from baftd.checkpoint.recovery.planner import RestorePlan, restorable
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.oversized import find_oversized
from baftd.daemon.recovery.preserve import Abandoned, find_abandoned, preserve
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, NothingRestorable, TryAgain
from baftd.wire.messages import Progress
from baftd.wire.messages.nodes.restore import BadShard, LoadShardsRequest


class Selection(Restore):
    """A restore without ranks, which verifies before it fences.

    Attributes:
        is_applied: Whether step 5 has begun, after which the selection must not be canceled.
    """

    def __init__(self, job: LocalJob, spec: RestoreSpec, check_command: Callable[[], Awaitable[None]]) -> None:
        """`check_command` raises if the operator no longer waits for the result."""
        super().__init__(job, spec)
        self.is_applied = False
        self._check_command = check_command
        # A hold costs a running job snapshots. A named step is usually durable, and then needs none.
        self._operation = ShardOperation(job, slots="hold" if spec.step is None else "release", pauses_retention=True)
        self._phase = ""
        self._has_begun_write = False
        self._abandoned: Abandoned | None = None

    @property
    def progress(self) -> Progress | None:
        """The current phase, or None until a checkpoint is chosen."""
        if not self._phase:
            return None
        return Progress(what=self._phase, done=self._operation.done, total=self._operation.total, unit="bytes")

    def describe_changes(self) -> str:
        """Say what has changed so far, and how to undo it."""
        if self.is_applied:
            return f"It fences job {self._job.name} and selects step {self.plan.step}.{self._format_undo()}"
        return "A durable write of its newest step may still finish." if self._has_begun_write else ""

    def _format_undo(self) -> str:
        return "" if self._abandoned is None else f" The abandoned {self._abandoned.describe(self._job)}."

    async def preview(self) -> None:
        """Only choose the plan. Raises as `run`."""
        with self._job.hold_slots():
            await self._choose()

    async def run(self) -> FencingToken:
        """Apply the selection. Raises as `Restore.run`, and `TryAgain` if the job trains and may not be fenced."""
        job = self._job
        # Check first, because holding all nodes' slots costs a running job snapshots.
        if not self._spec.takeover:
            _check_not_training(job.name, await self._planner.survey(job.name, shards=False))
        async with self._operation.running():
            try:
                epoch, _ = await self._choose()
                current = (await self._context.coordinator.history(job.name)).token
                assert current is not None  # The survey has taught the coordinator the checkpoint's epoch.
                await self._read_with_fallback(current)
                await self._preserve_newest()
                await self._confirm()
            except BaftError as error:
                if self._spec.takeover or self._phase:
                    error.hint = f"{error.hint} The job was neither fenced nor rolled back.".lstrip()
                raise
            await self._check_command()
            token = await self._apply(epoch)
        await self._hand_over(token)
        return token

    # ------------------------------------------------------------------ 1. choosing

    async def _survey(self) -> JobSurvey:
        spec = self._spec
        hold = self._operation.slots == "hold" and not spec.dry_run
        survey = await self._planner.survey(self._job.name, hold=hold, waits_for_store=True, newest_only=True)
        survey = await self._read_selected(survey)
        self._operation.include(survey.leases)
        self.highest_step = max(self.highest_step, survey.highest_step)
        # Ranks that have started meanwhile only wait for this restore.
        if survey.live_trainers and not spec.takeover and not spec.dry_run:
            _check_not_training(self._job.name, survey)
        return survey

    async def _read_selected(self, survey: JobSurvey) -> JobSurvey:
        """Add the durable checkpoints that the operator's arguments can refer to."""
        name, spec = self._job.name, self._spec
        if spec.step is not None:
            return await self._planner.read_stored(name, survey, (c for c in survey.unread if c.step == spec.step))
        if spec.epoch is not None:
            return await self._planner.read_stored(name, survey, (c for c in survey.unread if c.epoch == spec.epoch))
        return survey if spec.at_most is None else await self._planner.read_up_to(name, survey, spec.at_most)

    async def _plan_new_epoch(self, survey: JobSurvey) -> RestorePlan:
        plan = await super()._plan_new_epoch(survey)
        if plan.checkpoint is None:
            raise NothingRestorable(
                f"no step of job {self._job.name} is committed yet: there is nothing to restore.",
                hint="Start the job as usual; it begins at step 0.",
            )
        return plan

    async def _plan_up_to(self, parent: CheckpointId, survey: JobSurvey) -> RestorePlan:
        """Choose by the operator's arguments again. A step that was named has no fallback."""
        return await self._plan_new_epoch(survey)

    async def _reparent(self, token: FencingToken, before: CheckpointId | None) -> None:
        """Do nothing, because the epoch is not open yet."""

    # ------------------------------------------------------------------ 2 to 4. checking

    async def _read_plan(self, token: FencingToken) -> list[tuple[str, BadShard]]:
        self._phase = f"verifying step {self.plan.step}"
        self._operation.slots = "release" if self.plan.has_only_durable_sources else "hold"
        await self._operation.renew()
        return await self._operation.verify(self.plan)

    async def _preserve_newest(self) -> None:
        job = self._job
        is_selected = self._spec.step is not None or self._spec.at_most is not None
        # A running job has moved on during the verification, and a node may have been lost.
        survey = await self._survey() if is_selected else self._latest
        history = await self._context.coordinator.history(job.name)
        newest = find_abandoned(history, survey, self.plan)
        if newest is None and is_selected and survey.live_attempt:  # Each node may have shown other steps.
            newest = (await self._context.coordinator.view(job.name)).committed
        if newest is None or history.descends_from(self.plan.checkpoint, newest):
            return
        self._phase = "saving the newest step, so that this can be undone"
        self._has_begun_write = self._context.tier is not None
        self._abandoned = await preserve(job, survey, newest, self._operation)
        self._add_notes(self._abandoned.describe(job))

    async def _confirm(self) -> None:
        """Raise `TryAgain` if the checkpoint, or the one to return to, has lost a shard in the meantime."""
        name = self._job.name
        self._phase = f"selecting step {self.plan.step}"
        needed = [self.plan.checkpoint]
        if self._abandoned is not None and not self._abandoned.problem:
            needed.append(self._abandoned.checkpoint)
        self.survey = await self._planner.read_stored(name, await self._survey(), filter(None, needed))
        history = await self._context.coordinator.history(name)
        complete = restorable(history, self.survey.inventories)
        for checkpoint in filter(None, needed):
            if checkpoint not in complete:
                raise TryAgain(
                    f"job {name}: a part of step {checkpoint.step} became unavailable during the restore.",
                    hint=f"Check `baftd status --job {name}`, and repeat the command.",
                )
        self.plan = replace(self.plan, is_durable=self._is_selected_step_durable(history))

    def _is_selected_step_durable(self, history: History) -> bool:
        """Ask the survey, because the coordinator remembers only one durable step, which a rollback may abandon."""
        stored = self.survey.filter_sources(lambda held: held.source.tier == "durable")
        return self.plan.checkpoint in restorable(history, stored.inventories)

    # ------------------------------------------------------------------ 5. applying

    async def _apply(self, epoch: int) -> FencingToken:
        self.is_applied = True
        try:
            token = await self.open_epoch(epoch)
            problem = await self.fence_durable(token)
        except EpochConflict:
            self.is_applied = False
            raise
        except BaftError as error:  # Only the coordinator's reply may have been lost.
            error.hint = (
                f"{error.hint} The job may have been fenced, with step {self.plan.step} selected: check with "
                f"`baftd restore --job {self._job.name} --dry-run`.{self._format_undo()}"
            ).lstrip()
            raise
        if problem:
            self._add_notes(
                "recording this selection in the durable tier, so it is lost if the job's history is; repeat the "
                f"command when the tier is writable: {problem}"
            )
        return token

    async def _hand_over(self, token: FencingToken) -> None:
        """Notify the job's nodes, and have them load what they should hold. The next `resume()` needs neither."""
        context, job = self._context, self._job
        holders = await self._choose_holders()
        stored = (held for inventory in self.survey.inventories for held in inventory.shards)
        nodes = {context.node, *(held.source.node for held in stored if held.source.tier != "durable")}
        request = LoadShardsRequest(node=context.node, job=job.name, token=wire_token(token), plan=b"")
        if holders:
            self._phase = f"loading step {self.plan.step}"
        try:
            problems = [
                shard.reason for _, shard in await self._load_parts(request, split_plan(self.plan, holders, nodes))
            ]
        except BaftError as error:
            problems = [error.message]
        if problems:
            job.log.info("not_prefetched", step=self.plan.step, why=problems[0])

    async def _choose_holders(self) -> dict[int, str]:
        """Map the ranks whose shards are loaded into slots now to their nodes."""
        context, sources = self._context, self.plan.sources
        if context.coordinator.is_multi_node or await find_oversized(context, self._job.name, sources):
            return {}
        # All ranks will run on this node.
        return {rank: context.node for rank, held in sources.items() if held.source.tier == "durable"}


def _check_not_training(job: str, survey: JobSurvey) -> None:
    """Raise `TryAgain` if an attempt of the job is alive."""
    if trainers := list(survey.live_attempt):
        names = ", ".join(trainers[:8])
        raise TryAgain(f"job {job} is training: {names}.", hint="Stop it first, or fence it with --force.")
