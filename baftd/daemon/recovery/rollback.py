"""Keep a job's `Rollback` up to date: when an epoch opens, and when the ranks have loaded."""

from __future__ import annotations

from dataclasses import replace

from msgspec import structs

from baftd.checkpoint.model.ids import PROVISIONAL_SUFFIX
from baftd.checkpoint.model.rollback import choose_checkpoint
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.recovery.rollback import ChosenBy, next_rollback
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.errors import UsageError
from baftd.wire.messages import Restored

__all__ = ["find_undone_rollback", "record_own_checkpoints", "with_rollback"]


async def with_rollback(job: LocalJob, spec: RestoreSpec, plan: RestorePlan, highest_step: int) -> RestorePlan:
    """Add the record that the plan's epoch opens with."""
    history = await job.context.coordinator.history(job.name)
    highest_step = max(highest_step, plan.highest_step, job.highest_step)
    return replace(plan, rollback=next_rollback(history, plan.checkpoint, _chosen_by(spec), highest_step))


def _chosen_by(spec: RestoreSpec) -> ChosenBy:
    if spec.attempt_id.endswith(PROVISIONAL_SUFFIX):
        return "provisional"
    if spec.fresh:
        return "fresh"
    return "newest" if spec.step is None and spec.at_most is None else "operator"


def find_undone_rollback(job: LocalJob, message: Restored) -> UsageError | None:
    """Return an error if a rank has kept an abandoned checkpoint of its own."""
    if choose_checkpoint(message.initial_step, message.step, job.machine.history.rollback) != "rolled_back":
        return None
    return UsageError(
        f"job {job.name} was rolled back and resumes from step {message.step}, but rank {message.rank} would continue "
        f"from the script's checkpoint of step {message.initial_step}.",
        hint="Do not load that checkpoint. A direct caller of Session.resume() must also pass follows_rollback=True. "
        "To continue from that checkpoint on purpose, pass fresh=True.",
    )


def record_own_checkpoints(job: LocalJob) -> None:
    """Record what the script has offered on this node, once the newest attempt trains.

    Training does not wait for this. Until then, the rollback is unsettled, which only favors baftd's checkpoints.
    """
    history = job.machine.history
    head = history.head
    assert head is not None
    attempt_id = head.token.incarnation
    reports = {client.rank: client.resume for client in job.clients.of_attempt(job.name, attempt_id)}
    speaks_for_job = 0 in reports and reports[0].choice is not None
    annotated = head
    if head.parent is None and 0 in reports:
        annotated = replace(annotated, initial_step=reports[0].initial_step or reports[0].own_step)
    if (rollback := history.rollback) is not None:
        rejected = [report.own_step for report in reports.values() if report.choice == "rolled_back"]
        has_fenced_ranks = any(
            client.is_training and client.attempt_id != attempt_id for client in job.clients.of_job(job.name)
        )
        rollback = structs.replace(
            rollback,
            abandoned_step=max([rollback.abandoned_step, *rejected]),
            is_settled=rollback.is_settled or (speaks_for_job and not has_fenced_ranks),
        )
        annotated = replace(annotated, rollback=rollback)
    if annotated != head:
        job.annotations.add(annotated)
