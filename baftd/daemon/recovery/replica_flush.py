"""Persisting a crashed job's newest restorable step after a node was lost with some of its shards.

Each node writes its slots and replicas from where they are, and rebuilds what its parity covers. A new epoch first
fences the lost node, which may still be writing. It is provisional and abandons nothing, so a restart still resumes
from a newer step if the node returns with its memory. The restore lease is released before the write, so a restart
never waits for storage.
"""

from __future__ import annotations

import asyncio
import secrets

from baftd.checkpoint.model.ids import PROVISIONAL_SUFFIX, CheckpointId, FencingToken
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.durable.crash_flush import is_crashed
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.durable.persist import newest_persistable, persist_newest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.recovery.survey import RETRY_DELAY, JobSurvey
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import ALL_WORK
from baftd.daemon.runtime.fanout import LONG_DELEGATE_TIMEOUT, ask_delegates, find_delegates
from baftd.errors import BaftError, Degraded, NothingRestorable, TryAgain, Unreachable
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.delegates import DelegatedFlush

__all__ = ["ReplicaFlusher"]


class ReplicaFlusher:
    """Makes a step durable that is complete only with replicas."""

    def __init__(self, context: DaemonContext, restorer: Restorer) -> None:
        self._context = context
        self._restorer = restorer
        self._running: dict[str, asyncio.Task[None]] = {}

    async def flush(self, job: LocalJob) -> None:
        """Have the delegate of a crashed job persist its newest restorable step if shards were lost.

        The job may be restarted at any time, so the delegate checks before each change that it is still down.

        Raises:
            Degraded: The step remains only in memory. The hint has the commands that persist it.
            BaftError: The nodes or the coordinator could not be queried.
        """
        context = self._context
        delegates = await find_delegates(context, job.name)  # Every node of the job gets here.
        request = DelegatedFlush(node=context.node, job=job.name)
        try:
            await ask_delegates(context, delegates, request, Ack, LONG_DELEGATE_TIMEOUT, follow=ALL_WORK)
        except Unreachable:
            if is_crashed(job):
                raise

    async def flush_for_others(self, job: LocalJob | None) -> Ack:
        """Flush as the job's delegate, or join the running flush. Raise `Unreachable` to have another node asked."""
        if job is None or not is_crashed(job) or self._context.tier is None:
            raise Unreachable(f"node {self._context.node} has no crashed job to persist.")
        if (running := self._running.get(job.name)) is None:
            running = self._running[job.name] = self._context.tasks.start_shared(self._flush(job))
            running.add_done_callback(lambda _: self._running.pop(job.name))
        await asyncio.shield(running)
        return Ack()

    async def _flush(self, job: LocalJob) -> None:
        token, newest = job.token, newest_persistable(job)
        survey = await self._survey(job)
        if newest is not None and any(survey.is_complete(newest, tier) for tier in ("memory", "durable")):
            return
        if token is None or job.token != token or not is_crashed(job):
            return
        plan = await self._plan(job, survey)
        if plan is None:
            if newest is not None and newest == newest_persistable(job):  # not merely superseded during the survey
                note = "shards are missing, and no replicated step is newer than the durable tier"
                job.log.warning("crashed_not_saved", step=newest.step, why=note)
            return
        try:
            await self._check_can_restore(job, survey, plan, newest)
            is_retry = token.is_provisional and job.view is not None and job.view.restored == plan.checkpoint
            if not is_retry:
                token = await self._open_epoch(job, token)
            if token is not None:
                await self._persist(job, token)
        except BaftError as error:
            raise Degraded(
                f"step {plan.step} is complete only with replicas and was not persisted: {error.message}",
                hint=f"Start the missing daemons, or run `baftd restore --job {job.name}` and then "
                f"`baftd pin {plan.step} --job {job.name}`.",
            ) from error

    async def _survey(self, job: LocalJob) -> JobSurvey:
        """Survey the job, waiting up to one node lease for unresponsive nodes to answer or be declared lost."""
        deadline = self._context.clock() + self._context.settings.node_lease + RETRY_DELAY
        while True:
            expired = self._context.clock() >= deadline
            survey = await self._restorer.survey(job.name, hold=False, quick=True, newest_only=True)
            if not survey.unreachable or expired:
                return survey
            await asyncio.sleep(RETRY_DELAY)

    async def _plan(self, job: LocalJob, survey: JobSurvey) -> RestorePlan | None:
        """Return the plan that a restart would use, or None unless it depends on replicas."""
        try:
            plan = await self._restorer.plan(job, survey, RestoreSpec())
        except NothingRestorable:
            return None
        if plan.checkpoint is None or any(survey.is_complete(plan.checkpoint, tier) for tier in ("memory", "durable")):
            return None
        return plan

    async def _check_can_restore(
        self, job: LocalJob, survey: JobSurvey, plan: RestorePlan, newest: CheckpointId | None
    ) -> None:
        """Raise `TryAgain` if a restore would fence running ranks, or if a newer step is probably intact."""
        if survey.live_trainers:
            raise TryAgain(f"{next(iter(survey.live_trainers))} is still running.")
        if survey.unreachable:
            raise TryAgain(f"node {min(survey.unreachable)} does not respond.")
        await self._restorer.check_nothing_skipped(job, survey, plan)
        absent = [lease for lease in await self._context.coordinator.nodes() if lease.stopped or not lease.alive]
        last = min(absent, key=lambda lease: lease.silent, default=None)
        if last is not None and last.stopped and newest is not None and newest != plan.checkpoint:
            raise TryAgain(f"node {last.info.name} was stopped and may still hold its part of step {newest.step}.")

    async def _open_epoch(self, job: LocalJob, token: FencingToken) -> FencingToken | None:
        """Open a provisional epoch that starts from the step. Return its token, or None if the job has moved on."""
        context, restorer = self._context, self._restorer
        holder = f"the crash flush of node {context.node}"
        deadline = context.clock() + context.settings.node_lease
        while job.token == token and is_crashed(job):
            has_lease = False
            try:
                async with restorer.exclusive(job, holder, lease=context.settings.node_lease):
                    has_lease = job.manual_restore_active = True
                    try:
                        return await self._open_with_lease(job, token)
                    finally:
                        job.manual_restore_active = False
            except TryAgain:  # another survivor or a restart holds the lease, and will open an epoch
                if has_lease or context.clock() >= deadline:
                    raise
            await asyncio.sleep(RETRY_DELAY)
        return None

    async def _open_with_lease(self, job: LocalJob, token: FencingToken) -> FencingToken | None:
        restorer = self._restorer
        if (await self._context.coordinator.view(job.name)).token != token:
            return None
        async with ShardOperation(job, slots="hold").running():
            survey = await restorer.survey(job.name, newest_only=True)
            plan = await self._plan(job, survey)
            if plan is None or not is_crashed(job):
                return None
            await self._check_can_restore(job, survey, plan, newest_persistable(job))
            job.log.warning("crashed", step=plan.step, note="shards were lost; persisting the step from replicas")
            restore = Restore(job, RestoreSpec(secrets.token_hex(8) + PROVISIONAL_SUFFIX), (survey, plan))
            provisional = await restore.open_epoch((await self._context.coordinator.history(job.name)).epoch)
        await restore.fence_durable(provisional)
        return provisional

    async def _persist(self, job: LocalJob, token: FencingToken) -> None:
        """Persist the step that the epoch of `token` starts from, unless the job is restarted first."""
        context = self._context

        async def is_current() -> bool:
            job.apply(job.machine.apply_view(await context.coordinator.view(job.name)))
            return job.token == token

        try:
            if await is_current() and not await persist_newest(context, job):
                raise Degraded("the live nodes cannot write all of its shards.")
        except BaftError:
            if await is_current():
                raise
