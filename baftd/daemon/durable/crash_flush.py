"""Persisting the newest step of jobs that have crashed and have not been restarted.

No training competes with the write, and the step exists only in memory, so a machine failure would lose it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from math import inf

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.daemon.durable.persist import newest_persistable
from baftd.daemon.job.attempt_end import ACTIONS
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Degraded, Unreachable

__all__ = ["CrashFlusher", "flush_before_eviction"]

POLL_INTERVAL = 2.0
RETRY_DELAY = 60.0
"""Seconds before a failed write is retried."""
STATUS_GRACE = 1.5
"""Seconds that a stopping daemon stays after a failed flush. `baftd stop` polls its status once per second."""

FlushReplicas = Callable[[LocalJob], Awaitable[None]]
"""The signature of `ReplicaFlusher.flush`."""


def is_crashed(job: LocalJob) -> bool:
    """Return True if an attempt that trained here has stopped without finishing, and no other is starting."""
    token, view = job.token, job.view
    return (
        token is not None
        and view is not None
        and not (view.finished or job.orphans or job.rendezvous.active_attempts)
        and not any(client.is_present for client in job.clients.of_job(job.name))
        and (job.machine.participates_in(token) or (token.is_provisional and view.restored != view.durable))
    )


class CrashFlusher:
    """Watches all jobs on this node and makes the newest step of crashed ones durable."""

    def __init__(self, context: DaemonContext, flush_replicas: FlushReplicas) -> None:
        self._context = context
        self._requested_at: dict[str, float] = {}
        self._flush_replicas = flush_replicas
        self._tasks: dict[str, asyncio.Task[None]] = {}
        """Job -> its running flush."""

    async def watch(self, jobs: Collection[LocalJob]) -> None:
        """Poll until the daemon stops. `jobs` must be a live view of the daemon's jobs."""
        while True:
            await asyncio.sleep(POLL_INTERVAL)
            for job in list(jobs):
                if self.is_due(job) and job.name not in self._tasks:
                    self._start_flush(job)

    async def flush_before_stop(self, jobs: Collection[LocalJob]) -> None:
        """Persist crashed jobs that have lost a node, whose replicas may exist only in this node's memory."""
        await self._wait_for_flushes()
        failures = {job: job.durable.requests.flush_failure for job in jobs}
        for job in list(jobs):
            if is_crashed(job) and job.name not in self._tasks:
                self._start_flush(job, only_replicas=True)
        await self._wait_for_flushes()
        if any(job.durable.requests.flush_failure not in ("", before) for job, before in failures.items()):
            await asyncio.sleep(STATUS_GRACE)

    async def flush_before_save(self, job: LocalJob) -> None:
        """Persist a crashed job at once if it has lost a node. A silent node is awaited until its lease expires."""
        if is_crashed(job) and job.name not in self._tasks:
            self._start_flush(job, only_replicas=not job.end.has_lost_node)
        if job.name in self._tasks:
            await asyncio.wait([self._tasks[job.name]])

    def is_due(self, job: LocalJob) -> bool:
        """Return True if an attempt that trained here stopped without finishing, and its flush is due."""
        end, now = job.end, self._context.clock()
        if not is_crashed(job):
            end.idle_since = inf
            self._requested_at.pop(job.name, None)
            return False
        end.idle_since = min(end.idle_since, now)
        roster = self._context.roster(job.name)
        cause = "restart" if roster is not None and roster.phase != "forming" else "crash"
        may_retry = now - self._requested_at.get(job.name, -inf) >= RETRY_DELAY
        return may_retry and now - end.idle_since >= ACTIONS[cause].deadline and end.needs("persist", **{cause: True})

    def _start_flush(self, job: LocalJob, *, only_replicas: bool = False) -> None:
        task = self._context.tasks.start(self._flush(job, only_replicas), f"crash flush of {job.name}")
        self._tasks[job.name] = task
        task.add_done_callback(lambda _: self._tasks.pop(job.name, None))

    async def _wait_for_flushes(self) -> None:
        if self._tasks:
            await asyncio.wait(list(self._tasks.values()))

    async def _handle_lost_shards(self, job: LocalJob) -> None:
        """Persist the job from replicas if shards of its newest step were lost."""
        coordinator = self._context.coordinator
        if not coordinator.is_multi_node or not coordinator.health().reachable:
            return
        try:
            await self._flush_replicas(job)
        except BaftError as error:
            if not isinstance(error, Degraded) or job.durable.requests.on_flush_failed(error):
                job.log.warning("crashed_not_saved", why=str(error))

    async def _flush(self, job: LocalJob, only_replicas: bool) -> None:
        coordinator = self._context.coordinator
        if not only_replicas and not coordinator.health().serves(job.name):
            try:
                await coordinator.require(job.name)  # Newer steps may be waiting to be committed.
            except Unreachable as error:
                job.log.info("crashed_not_saved", why=error.message)
                self._requested_at[job.name] = self._context.clock() - RETRY_DELAY + ACTIONS["crash"].deadline
                return
        token, view, newest = job.token, job.view, newest_persistable(job)
        if token is None or view is None or (newest is not None and newest == view.durable):
            return
        if newest is None and (not coordinator.is_multi_node or job.durable.writing_operations):
            return
        first = job.name not in self._requested_at
        self._requested_at[job.name] = self._context.clock()
        # Request the write before asking other nodes anything: they may be shutting down too.
        if newest is not None and not only_replicas:
            await _request_write(job, token, newest, log=first)
        await self._handle_lost_shards(job)


async def flush_before_eviction(job: LocalJob) -> None:
    """Persist the newest step at once, because a node that others cannot reach may be evicted with its shards.

    A durable write needs no connection between daemons, so that node can still write its part. For a step that has
    also lost a node, see `baftd.daemon.recovery.stranded`.
    """
    token, newest = job.token, newest_persistable(job)
    if job.end.has_lost_node:
        return
    if token is not None and newest is not None and job.view is not None and newest != job.view.durable:
        await _request_write(job, token, newest, log=True)


async def _request_write(job: LocalJob, token: FencingToken, newest: CheckpointId, *, log: bool) -> None:
    job.durable.expedite()
    try:
        await job.durable.request(token, newest.step)
    except BaftError as error:
        job.log.info("crashed_not_saved", step=newest.step, why=error.message)
        return
    if log:
        job.log.info("crashed", step=newest.step, note="no trainer is running on this node; persisting the step")
