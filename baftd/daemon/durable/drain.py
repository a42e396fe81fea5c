"""Let durable writes and the last replication finish before the daemon stops."""

from __future__ import annotations

from collections.abc import Collection

from baftd.daemon.job._durable_requests import RECHECK_INTERVAL, Reason, Request
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext

__all__ = ["drain", "format_pending"]


async def drain(context: DaemonContext, jobs: Collection[LocalJob]) -> None:
    """Wait until no write is running and no selected step can still become durable, since this node may finalize it.

    `jobs` must be a live view of the daemon's jobs. The caller sets the deadline.
    """
    context.is_draining = True
    for each in jobs:
        each.durable.expedite()
        each.final_replication.advance()
    attempts = {each: each.token for each in jobs if each.token and each.machine.participates_in(each.token)}
    abandoned: set[LocalJob] = set()

    def is_pending(job: LocalJob) -> bool:
        return job.durable.is_busy or bool(job.view and job.view.persist and not job.closed and job not in abandoned)

    if any(map(is_pending, jobs)):
        context.log.info("ending", when=f"{format_pending(jobs)} is durable", or_else="baftd stop --force")
    while job := next(filter(is_pending, jobs), None):
        if not await _finish_step(job):
            abandoned.add(job)
    if context.coordinator.is_multi_node:
        for each, token in attempts.items():
            await each.final_replication.wait(token)


async def _finish_step(job: LocalJob) -> bool:
    """Wait for this node's work, or else for that of the others. Return False if theirs cannot finish."""
    if job.durable.is_busy:
        await job.wait_until(lambda: not job.durable.is_busy, RECHECK_INTERVAL)
        return True
    assert job.token is not None
    outcome = await job.durable.wait(Request(Reason.DRAIN, job.token))
    if outcome.status == "unreachable":
        job.log.warning("not_durable", why=str(outcome.error))
    return outcome.status not in ("lost", "unreachable")


def format_pending(jobs: Collection[LocalJob]) -> str:
    """Describe the steps that the stopping daemon waits for."""
    steps = {(job.name, checkpoint.step) for job in jobs for checkpoint, _ in job.durable.writes}
    steps |= {(job.name, step) for job in jobs if job.view is not None for step in job.view.persist}
    return ", ".join(f"step {step} of job {job}" for job, step in sorted(steps)) or "the last step"
