"""Wait until the jobs on a node are protected again, for `baftd status --wait-protected`."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

from baftd.cli.common.options import ask_daemon
from baftd.cli.common.progress_display import ProgressLine
from baftd.errors import Degraded, Unreachable

if TYPE_CHECKING:
    from baftd.settings import Settings
    from baftd.wire.messages import JobStatus, StatusReply

__all__ = ["ProtectionCheck", "wait_until_protected"]

POLL_INTERVAL = 0.25
"""Seconds between status requests."""


class ProtectionCheck:
    """Decides from successive status replies whether every running job has committed and replicated a new step."""

    def __init__(self) -> None:
        self._first_steps: dict[tuple[str, int], int] = {}
        """(job, epoch) -> the step that it had reached when it was seen training for the second time."""
        self._seen: set[tuple[str, int]] = set()

    def pending(self, reply: StatusReply) -> str:
        """Return what is still missing, or "" if all jobs are protected."""
        reasons = [self._job_pending(job) for job in reply.jobs]
        if reply.coordinator_away is not None:
            return f"the coordinator is unavailable ({reply.coordinator_why})"
        if reply.faults:
            return reply.faults[0].message.rstrip(".")
        if reply.ending:
            return "the daemon is stopping"
        return next(filter(None, reasons), "")

    def _job_pending(self, job: JobStatus) -> str:
        live = [client for client in job.clients if client.state in ("joining", "restoring", "training")]
        if not live:
            return ""
        for client in live:
            if client.state != "training":
                return f"rank {client.rank} of job {job.job} is still {client.state}"
        if (job.job, job.epoch) not in self._seen:  # a rank that has just reconnected has not reported its step yet
            self._seen.add((job.job, job.epoch))
            return f"job {job.job} has not committed a new step"
        reached = max(job.committed.get("memory", 0), *(client.step for client in live))
        first = self._first_steps.setdefault((job.job, job.epoch), reached)
        if job.committed.get("memory", 0) <= first:
            return f"job {job.job} has not committed a step after {first}"
        replicates = job.world > len(live) and (job.node_loss is None or job.node_loss.copies)
        if replicates and job.committed.get("peer", 0) <= first:
            return f"job {job.job} has not replicated a step after {first}"
        if any(issue is not None and issue.late for issue in (job.node_loss, job.incomplete)):
            return f"the snapshots or replicas of job {job.job} are overdue"
        return f"job {job.job} is unprotected: {job.problems[0]}" if job.problems else ""


def wait_until_protected(settings: Settings, job: str | None, timeout: float, *, silent: bool) -> None:
    """Wait until the daemon answers and `ProtectionCheck` passes.

    Raises:
        Degraded: The jobs are not protected after `timeout` seconds.
        Unreachable: No daemon answers by then.
    """
    from baftd.wire.messages import StatusReply, StatusRequest

    check, progress, deadline = ProtectionCheck(), ProgressLine(silent=silent), time.monotonic() + timeout
    try:
        while True:
            try:
                pending = check.pending(ask_daemon(settings, StatusRequest(job=job), StatusReply))
            except Unreachable:
                if time.monotonic() >= deadline:
                    raise
                pending = "no daemon answers"
            if not pending:
                return
            if time.monotonic() >= deadline:
                raise Degraded(
                    f"not protected after {timeout:g} s: {pending}.",
                    hint="Do not restart another daemon yet. Run `baftd status` on the job's nodes for the cause.",
                )
            progress.show(f"waiting: {pending}", 0, 0)
            time.sleep(POLL_INTERVAL)
    finally:
        progress.close()
