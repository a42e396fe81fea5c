"""Failure and training time statistics of a job, the inputs of the Young/Daly checkpoint interval.

A failure is an epoch that ended without finishing the job: a trainer died, or a newer attempt took over from one that
had started training. It counts once, however many ranks die. The count and the training time are stored in the node's
manifest. The time is written only with the next manifest change, so a killed daemon loses some of it.
"""

from __future__ import annotations

import statistics
from collections import deque

from baftd.checkpoint.model.view import JobView
from baftd.daemon.scheduling.interface import ScheduledJob
from baftd.scheduling.interval import daly

__all__ = ["FailureStats"]

WRITE_SAMPLES = 9
"""Number of recent durable writes whose median estimates the cost of a write."""


class FailureStats:
    """Failure statistics of one job on this node. Times are in seconds. Use only on the event loop."""

    def __init__(self, job: ScheduledJob) -> None:
        self._job = job
        self._last_view: JobView | None = None
        self._has_trained = False
        """Whether ranks of the current epoch have completed steps on this node."""
        self._write_started_at: dict[int, float] = {}
        self._write_durations: deque[float] = deque(maxlen=WRITE_SAMPLES)

    @property
    def count(self) -> int:
        """Return the number of failed epochs."""
        manifest = self._job.manifest
        return manifest.failures if manifest is not None else 0

    @property
    def mtbf(self) -> float | None:
        """Return the mean training time between failures, or None without failures or training time."""
        manifest = self._job.manifest
        if manifest is None or not manifest.failures or manifest.trained <= 0:
            return None
        return manifest.trained / manifest.failures

    @property
    def write_seconds(self) -> float | None:
        """Return the median time from scheduling a durable write to its manifest, or None before the first write."""
        return statistics.median(self._write_durations) if self._write_durations else None

    def young_daly(self) -> float | None:
        """Return the durable checkpoint interval that minimizes the expected loss (`scheduling.interval.daly`)."""
        mtbf, write = self.mtbf, self.write_seconds
        return None if mtbf is None or not write else daly(write, mtbf)

    # ------------------------------------------------------------------ events

    def record_training(self, seconds: float) -> None:
        """Add `seconds` of training time."""
        self._has_trained = True
        if self._job.manifest is not None:
            self._job.manifest.note_trained(seconds)

    def on_rank_death(self, epoch: int) -> None:
        """Record that a trainer of `epoch` exited without finishing or leaving."""
        if epoch == self._job.machine.history.epoch:
            self._record_failure(epoch, "a trainer exited")

    def on_view(self, view: JobView, now: float) -> None:
        """Process a view published by the coordinator."""
        before, self._last_view = self._last_view, view
        for step in view.persist:
            self._write_started_at.setdefault(step, now)
        for step in [step for step in self._write_started_at if step not in view.persist]:
            if view.durable is None or view.durable.step != step:
                del self._write_started_at[step]  # the write was aborted
        if before is None or before.token is None or before.token == view.token:
            return
        # A spare has no training time to set against the failure.
        was_spare = not self._has_trained and self._job.context.roster(self._job.name) is not None
        if not before.finished and not was_spare and (before.has_own_commit or self._has_trained):
            self._record_failure(before.token.epoch, "a newer attempt took over")
        self._has_trained = False
        self._write_started_at.clear()

    def on_durable(self, step: int, now: float) -> None:
        """Record that `step` became durable."""
        began = self._write_started_at.pop(step, None)
        if began is not None:
            self._write_durations.append(now - began)

    def _record_failure(self, epoch: int, why: str) -> None:
        job = self._job
        if job.manifest is None:
            return  # the job has no manifest, so it has never trained
        if job.manifest.fail(epoch):
            job.log.info("failure", epoch=epoch, why=why, failures=job.manifest.failures)
