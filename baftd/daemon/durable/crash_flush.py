"""Persisting the newest step of jobs that have crashed and have not been restarted.

No training competes with the write, and the step exists only in memory, so a machine failure would lose it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from baftd.checkpoint.model.ids import FencingToken
from baftd.daemon.durable.drain import newest_persistable
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError

__all__ = ["CrashFlusher"]

IDLE_DELAY = 10.0
"""Seconds that a job must have had no live trainer on this node. A launcher restarts a job sooner than that, and it
then resumes from memory.
"""
POLL_INTERVAL = 2.0
RETRY_DELAY = 60.0
"""Seconds before a failed write is retried."""


class CrashFlusher:
    """Watches all jobs on this node and makes the newest step of crashed ones durable."""

    def __init__(self, context: DaemonContext, clients: ClientTable, durable: DurableWriter) -> None:
        self._context = context
        self._clients = clients
        self._durable = durable
        self._idle_since: dict[str, tuple[FencingToken, float]] = {}
        """Job -> (its attempt's token, time since which it has had no live trainer on this node)."""
        self._requested_at: dict[str, float] = {}

    async def watch(self, jobs: Collection[LocalJob]) -> None:
        """Poll until the daemon stops. `jobs` must be a live view of the daemon's jobs."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for job in list(jobs):
                if self.is_due(job):
                    await self._flush(job)

    async def flush_now(self, jobs: Collection[LocalJob]) -> None:
        """Flush crashed jobs without delay, because the daemon and possibly the machine are being shut down."""
        for job in list(jobs):
            if self._has_crashed(job):
                await self._flush(job)

    def is_due(self, job: LocalJob) -> bool:
        """Return True if an attempt that trained here stopped without finishing, and its flush is due."""
        token, now = job.token, self._context.clock()
        if token is None or not self._has_crashed(job):
            self._idle_since.pop(job.name, None)
            self._requested_at.pop(job.name, None)
            return False
        if self._idle_since.get(job.name, (None, 0.0))[0] != token:
            self._idle_since[job.name] = (token, now)
        requested_at = self._requested_at.get(job.name)
        return now - self._idle_since[job.name][1] >= IDLE_DELAY and (
            requested_at is None or now - requested_at >= RETRY_DELAY
        )

    def _has_crashed(self, job: LocalJob) -> bool:
        token, view = job.token, job.view
        return (
            token is not None
            and view is not None
            and not (view.finished or job.orphans or job.rendezvous.active_attempts)
            and not any(client.alive and client.state != "left" for client in self._clients.of_job(job.name))
            and job.machine.participates_in(token)
        )

    async def _flush(self, job: LocalJob) -> None:
        token, view, newest = job.token, job.view, newest_persistable(job)
        if token is None or view is None or newest is None or newest == view.durable:
            return
        first = job.name not in self._requested_at
        self._requested_at[job.name] = self._context.clock()
        self._durable.expedite(job)
        try:
            await self._context.coordinator.want_durable(job.name, token, newest.step)
        except BaftError as error:
            job.log.info("crashed_not_saved", step=newest.step, why=error.message)
            return
        if first:
            job.log.info("crashed", step=newest.step, note="no trainer is running on this node; persisting the step")
