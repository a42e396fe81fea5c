"""The summary of a job that `baftd status`, the web page and the metrics show.

The coordinator knows the newest commit of each tier, but a restart does not always resume from one of those: they may
have diverged, and a rollback makes the coordinator forget the durable step. `update_checkpoints` therefore records what
a restart would accept, by the rule that plans restores. `summarize_record` turns the record into a `JobSummary`, which
is part of each node's report, and `select_summary` picks the one that describes the job. This module has no I/O.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace as replace_fields

from msgspec.structs import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import is_skipped_as_diverged
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.activity import JobActivity
from baftd.wire.messages.job_reports import JobReport, JobSummary, TierCheckpoint

__all__ = [
    "has_memory",
    "is_resumable_from_durable",
    "limit_to_surveyed",
    "resumable_view",
    "select_summary",
    "summarize_record",
    "update_checkpoints",
]


def has_memory(job: LocalJob) -> bool:
    """See `JobReport.has_memory`."""
    has_shard = any(slot.shard is not None for table in job.machine.tables.values() for slot in table)
    return has_shard or job.replicas.nbytes > 0


def is_resumable(history: History, checkpoint: CheckpointId | None) -> bool:
    """Return whether a restart would accept the checkpoint, provided that its shards exist and are intact."""
    if checkpoint is None or history.valid(checkpoint) is None:
        return False
    return not is_skipped_as_diverged(history, checkpoint)


def is_resumable_from_durable(history: History, view: JobView, checkpoint: CheckpointId | None) -> bool:
    """Return whether a restart would accept the checkpoint's files. A node's history lacks the bad sources."""
    return is_resumable(history, checkpoint) and checkpoint not in view.damaged_durable


def resumable_view(job: LocalJob, view: JobView) -> JobView:
    """Return the view with only the replicated and durable checkpoints that a restart would accept."""
    replicated = view.replicated if is_resumable(job.machine.history, view.peer) else None
    return replace_fields(view, replicated=replicated, durable=_newest_durable(job, view))


def update_checkpoints(job: LocalJob) -> None:
    """Record the checkpoints that a restart could resume from, and the newer ones that have diverged."""
    record, view, history = job.recorder.record, job.view, job.machine.history
    if view is None:  # The coordinator has been unreachable since the daemon started, so the stored record stands.
        if not has_memory(job):
            record.forget_memory()
        return
    if job.stats.unrestorable(job.token):
        record.checkpoints, record.diverged, record.restored_step = {}, {}, None
        return

    newest: dict[TierName, CheckpointId | None] = {"durable": view.durable}
    resumable: dict[TierName, CheckpointId | None] = {"durable": _newest_durable(job, view)}
    if has_memory(job):  # The coordinator remembers steps that a reboot has erased.
        newest["memory"] = view.committed
        newest["peer"] = resumable["peer"] = job.copy_watch.dependable_step(view)
        resumable["memory"] = _newest_in_memory(job, view)
    record.checkpoints = {
        tier: job.recorder.describe(checkpoint)
        for tier, checkpoint in resumable.items()
        if checkpoint is not None and is_resumable(history, checkpoint)
    }
    record.diverged = {
        tier: checkpoint.step
        for tier, checkpoint in newest.items()
        if checkpoint is not None and is_skipped_as_diverged(history, checkpoint)
    }
    restored = view.restored
    is_kept = restored is not None and is_resumable(history, restored) and bool(_ranks_holding(job, restored))
    record.restored_step = restored.step if restored is not None and is_kept else None


def _newest_durable(job: LocalJob, view: JobView) -> CheckpointId | None:
    """Return the coordinator's durable checkpoint, or else the recorded one, which `DurableLookup` keeps true.

    A newer one that this daemon has seen written comes first, because Redis misses the writes during an outage.
    """
    saved = job.recorder.record.checkpoints.get("durable")
    recorded = saved.id if saved is not None else None
    candidates = [view.durable, recorded]
    if recorded and view.durable and recorded.step > view.durable.step and recorded in job.durable.recent:
        candidates.reverse()
    usable = (
        checkpoint for checkpoint in candidates if is_resumable_from_durable(job.machine.history, view, checkpoint)
    )
    return next(usable, None)


def _newest_in_memory(job: LocalJob, view: JobView) -> CheckpointId | None:
    if is_resumable(job.machine.history, view.committed):
        return view.committed
    if view.committed is not None:  # A rank that is short of slots frees the last finite step once it is durable.
        finite = view.last_finite
        return finite if finite is not None and _ranks_holding(job, finite) else None
    # An attempt that has yet to load, or has failed to, has committed nothing.
    restored = view.restored
    saved_by = job.machine.history.find(restored.epoch) if restored is not None else None
    failed = job.stats.failed_attempt
    if restored is None or saved_by is None or failed is None or failed[0] != job.token:
        return None
    return restored if _ranks_holding(job, restored) == saved_by.world else None


def _ranks_holding(job: LocalJob, checkpoint: CheckpointId) -> int:
    return sum(job.machine.find_slot(rank, checkpoint) is not None for rank in job.machine.tables)


def summarize_record(record: JobActivity) -> JobSummary:
    """Return the summary of a job as this node knows it."""
    steps = [checkpoint.step for checkpoint in record.checkpoints.values()]
    if record.restored_step is not None:
        steps.append(record.restored_step)
    return JobSummary(
        resume_step=max(steps, default=None),
        checkpoints={tier: TierCheckpoint(saved.step, saved.saved_at) for tier, saved in record.checkpoints.items()},
        diverged=dict(record.diverged),
        diverged_from=record.diverged_from,
        restarts=record.restarts,
        goodput=record.ledger.goodput,
        restart_seconds=record.ledger.lost_seconds,
        diverged_seconds=record.ledger.diverged_seconds,
        measured_from=record.ledger.first_epoch,
    )


def select_summary(reports: Mapping[str, JobReport], node: str) -> JobSummary:
    """Return the summary of `node` if it takes part in the job, and otherwise that of the best informed node."""
    summaries = {name: report.summary for name, report in reports.items() if report.summary is not None}
    if not summaries:
        return JobSummary()

    def is_member(name: str) -> bool:
        return reports[name].state != "inactive"

    def relevance(name: str) -> tuple[bool, int, bool, bool, bool, str]:
        report, is_own = reports[name], name == node
        takes_part = is_own and is_member(name) and report.has_memory
        return takes_part, report.epoch, is_member(name), report.has_memory, is_own, name

    chosen = max(summaries, key=relevance)
    current = [chosen, *(name for name in summaries if reports[name].epoch == reports[chosen].epoch)]
    # A node that has joined later knows neither what the earlier attempts have cost, nor which epochs were no attempts.
    measured = [summaries[name] for name in sorted(current) if is_member(name) and summaries[name].goodput is not None]
    longest = min(measured, key=lambda summary: summary.measured_from, default=summaries[chosen])
    return replace(
        summaries[chosen],
        restarts=min(summaries[name].restarts for name in current),
        goodput=longest.goodput,
        restart_seconds=longest.restart_seconds,
        diverged_seconds=longest.diverged_seconds,
        measured_from=longest.measured_from,
    )


def limit_to_surveyed(summary: JobSummary, resume_step: int) -> JobSummary:
    """Correct a summary with the step that a survey of all nodes has found, which is 0 if nothing is left."""
    kept = {tier: saved for tier, saved in summary.checkpoints.items() if saved.step <= resume_step}
    return replace(summary, resume_step=resume_step or None, checkpoints=kept)
