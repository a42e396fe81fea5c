"""Make the newest checkpoint durable before a rollback or a fresh start abandons it, so that either can be undone."""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.recovery.availability import restore_command
from baftd.checkpoint.recovery.planner import RestorePlan, restorable
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.durable.persist import newest_persistable, persist_newest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.survey import JobSurvey
from baftd.errors import BaftError, Degraded, Unreachable


@dataclass(frozen=True)
class Abandoned:
    """The newest checkpoint of the branch that a restore leaves."""

    checkpoint: CheckpointId
    problem: str = ""
    """Why it is not durable."""

    def describe(self, job: LocalJob) -> str:
        """Say for how long the checkpoint is kept, and how to return to it."""
        subject = f"step {self.checkpoint.step} (fencing epoch {self.checkpoint.epoch})"
        kept = f"is kept for {job.context.settings.shown('abandoned_retention')}"
        if self.problem:
            kept = f"is only in memory, where the next snapshots replace it ({self.problem[:2000].rstrip('.')})"
        return f"{subject} {kept}; to return to it: `{restore_command(job.name, self.checkpoint)}`"


def find_abandoned(history: History, survey: JobSurvey, plan: RestorePlan) -> CheckpointId | None:
    """Return the newest restorable checkpoint of the lineage, if `plan` abandons it."""
    candidates = restorable(history, survey.inventories)
    newest = max((checkpoint for checkpoint in candidates if not history.is_abandoned(checkpoint)), default=None)
    return None if newest is None or history.descends_from(plan.checkpoint, newest) else newest


async def preserve(job: LocalJob, survey: JobSurvey, newest: CheckpointId, operation: ShardOperation) -> Abandoned:
    """Make `newest` durable, or a later step if the job is training.

    A failure does not stop the restore, because a job with a full or broken store must still be able to go back.
    """
    is_durable = survey.is_complete(newest, "durable")
    if job.context.tier is None or survey.durable_problems:
        problem = next(iter(survey.durable_problems), "no durable tier is configured")
        return Abandoned(newest, "" if is_durable else problem)
    timeout = job.context.settings.rendezvous_timeout
    is_in_slots = survey.is_complete(newest, "memory")
    if survey.live_attempt or (is_in_slots and not is_durable):
        try:
            persisted = await persist_newest(job.context, job, timeout=timeout)
        except (Degraded, Unreachable) as error:
            job.log.warning("abandoned_not_saved", step=newest.step, why=error.message)
            if is_in_slots and not is_durable and newest == newest_persistable(job):  # The same write would fail again.
                return Abandoned(newest, error.message)
        else:
            if persisted is not None and persisted >= newest:
                return Abandoned(persisted)
    if not is_durable:
        try:
            await operation.write(newest, survey.inventories, timeout)
        except BaftError as error:
            job.log.warning("abandoned_not_saved", step=newest.step, why=error.message)
            return Abandoned(newest, error.message)
    return Abandoned(newest)
