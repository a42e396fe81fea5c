"""Rate a job's health from a daemon's status, in the same way for `baftd status` and the web page."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

from baftd.inspection.faults import has_faults

if TYPE_CHECKING:
    from baftd.wire.messages import JobStatus, StatusReply

__all__ = ["RUNNING_STATES", "dead_ranks", "job_health"]

RUNNING_STATES = ("starting", "training", "paused", "stalled")


def job_health(status: StatusReply, name: str) -> Literal["degraded", "warning", "healthy", ""]:
    """Return a job's health, which is empty if it neither trains nor has a problem.

    `baftd status` exits with 5 for a job that is "degraded".
    """
    job = next((job for job in status.jobs if job.job == name), None)
    progress = status.progress.get(name)
    state = progress.state if progress is not None else ""
    if state == "stalled" or (has_faults(status) and (job is not None or state in RUNNING_STATES)):
        return "degraded"
    if job is not None and (
        job.problems or any(one is not None and one.late for one in (job.node_loss, job.incomplete))
    ):
        return "degraded"
    if state == "failed" or (progress is not None and progress.warnings) or (job is not None and _has_warning(job)):
        return "warning"
    if progress is None and job is not None:  # a daemon before 0.3.0 reports only its own ranks
        return "healthy" if any(client.state == "training" for client in job.clients) else ""
    return "healthy" if state in ("training", "paused") else ""


def dead_ranks(job: JobStatus) -> list[int]:
    """Return the ranks that died on this node. SIGTERM also kills a rank, but only after it has saved."""
    return [client.rank for client in job.clients if client.state == "dead" and job.outcome != "stopped"]


def _has_warning(job: JobStatus) -> bool:
    loss = job.node_loss
    lacks_replicas = (loss is not None and (loss.gone or loss.why)) or (job.copies_on and job.copies_problem)
    return bool(lacks_replicas or job.durable_failure or job.incomplete is not None or dead_ranks(job))
