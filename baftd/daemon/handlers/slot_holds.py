"""Keep the slots that this node has reported to another daemon, while that daemon chooses a checkpoint."""

from __future__ import annotations

import asyncio
from math import inf

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.data_movement import DIGESTS
from baftd.daemon.runtime.fanout import until_stalled

HOLD_TIMEOUT = 60.0
"""Seconds for which slots reported to another daemon are not overwritten, unless its restore plan arrives first."""


class SlotHolds:
    """The holds of other daemons on this node's jobs. Each expires by itself."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._timers: dict[str, asyncio.Task[None]] = {}

    def hold(self, job: LocalJob) -> None:
        """Begin or renew the hold on a job's slots."""
        timer = self._timers.pop(job.name, None)
        if timer is not None:
            timer.cancel()
        else:
            job.machine.hold()
        self._timers[job.name] = self._context.tasks.start(self._expire(job), f"hold of {job.name}")

    async def _expire(self, job: LocalJob) -> None:
        """Wait for the survey's slowest node, or for a later epoch's commit. A node without ranks gets no plan."""
        epoch = job.machine.history.epoch
        stalled = start_optional_task(until_stalled(self._context, job.name, HOLD_TIMEOUT, DIGESTS))

        def is_over() -> bool:
            committed = job.view.committed if job.view else None
            return stalled.done() or job.closed or (committed is not None and committed.epoch > epoch)

        try:
            await job.wait_until(is_over, inf)
        finally:
            stalled.cancel()
        self.release(job)

    async def learn_selection(self, job: LocalJob) -> None:
        """Apply the newest view. If an epoch was opened, that retains its parent from now on."""
        job.apply(job.machine.apply_view(await self._context.coordinator.view(job.name)))

    async def end(self, job: LocalJob | None) -> None:
        """End the hold, if there is one, once this node knows which step was selected."""
        if job is not None and job.name in self._timers:
            await self.learn_selection(job)
            self.release(job)

    def release(self, job: LocalJob) -> None:
        """End the hold at once."""
        timer = self._timers.pop(job.name, None)
        if timer is not None:
            timer.cancel()
            if not job.closed:
                job.apply(job.machine.release())
