"""Garbage collection of the slots of finished and expired jobs, and of leftovers in the durable tier."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, MutableMapping
from functools import partial

from baftd.checkpoint.model.ids import FencingToken
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.optional_slots import take_optional_slots
from baftd.daemon.recovery.reclaim import MemoryReclaimer
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Unreachable
from baftd.memory.arena import JobLiveness, SweptJob, sweep
from baftd.storage.base.tags import PIN
from baftd.storage.base.temporary_pins import describe_temporary_pins
from baftd.wire.messages import GcReply, GcRequest

__all__ = ["GarbageCollector"]

SWEEP_INTERVAL = 600.0
"""Seconds between checks for slots that are past `memory_retention`."""
EXPIRY_GRACE = 3600.0
"""Seconds for which persisting an expired job's checkpoint is retried before the checkpoint is discarded."""
GC_PERSIST_TIMEOUT = 90.0
"""Seconds that `baftd gc` waits for a durable write without progress. Below the command's own timeout."""


class GarbageCollector:
    """Runs periodic sweeps and handles `baftd gc`. `release` frees the memory of an open job."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        jobs: MutableMapping[str, LocalJob],
        release: Callable[[LocalJob], None],
    ) -> None:
        self._context = context
        self._jobs = jobs
        self.reclaimer = MemoryReclaimer(context, clients, jobs, release)
        self._finished: set[str] = set()
        self._expired_at: dict[str, float] = {}
        """When each job that is still in memory was first found expired."""
        self._timer: asyncio.TimerHandle | None = None
        context.reclaim = self.reclaimer.reclaim
        context.evict = self.reclaimer.evict
        context.releasable_bytes = self.reclaimer.releasable_bytes
        context.take_optional_slots = partial(take_optional_slots, jobs)

    def start(self) -> None:
        """Sweep now and then periodically. Call this once the jobs are open."""
        self._start_sweep()

    def close(self) -> None:
        """Stop the periodic sweeps."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_sweep(self) -> None:
        self._context.tasks.start(self._sweep_and_reschedule(), "sweep")

    async def _sweep_and_reschedule(self) -> None:
        try:
            await self.sweep()
            await self._expire()
        finally:
            self._timer = asyncio.get_running_loop().call_later(SWEEP_INTERVAL, self._start_sweep)

    def classify(self, name: str) -> JobLiveness:
        """Return the state of a job that has files in the arena."""
        job = self._jobs.get(name)
        if job is None:
            return JobLiveness.FINISHED if name in self._finished else JobLiveness.UNKNOWN
        if self.reclaimer.is_active(name):
            return JobLiveness.LIVE
        return JobLiveness.FINISHED if job.view is not None and job.view.finished else JobLiveness.UNFINISHED

    async def sweep(self) -> None:
        """Remove the slots of jobs that finished with a durable checkpoint."""
        coordinator = self._context.coordinator
        for name in self._context.root.jobs():
            if name in self._jobs:
                continue
            with contextlib.suppress(Unreachable):  # keep the job if it is not known to have finished
                if (await coordinator.view(name)).finished:
                    self._finished.add(name)
        for swept in self._candidates():
            if self.classify(swept.job) is JobLiveness.FINISHED:
                self.reclaimer.remove(swept.job, swept.reason)
        self._finished.clear()

    def _candidates(self) -> list[SweptJob]:
        """Return the jobs that have finished or are past `memory_retention`."""
        retention = self._context.settings.memory_retention
        # File times are wall-clock times.
        return sweep(self._context.root, get_liveness=self.classify, retention=retention, now=time.time(), dry_run=True)

    def _token(self, name: str) -> FencingToken | None:
        return self._jobs[name].token if name in self._jobs else None

    async def _expire(self) -> None:
        """Remove the jobs that are past `memory_retention`, persisting their newest checkpoint first if possible."""
        clock = self._context.clock
        expired = [(swept, self._token(swept.job)) for swept in self._candidates()]
        self._expired_at = {swept.job: self._expired_at.get(swept.job, clock()) for swept, _ in expired}
        for swept, token in expired:
            name = swept.job
            lost = await self.reclaimer.reason_to_keep(name, persist_timeout=SWEEP_INTERVAL)
            if self.reclaimer.in_use(name) or self._token(name) != token:
                continue
            if lost and self._context.tier is not None and clock() - self._expired_at[name] < EXPIRY_GRACE:
                self._context.log.warning("expiry_postponed", job=name, why=lost)
            else:
                self.reclaimer.remove(name, swept.reason, lost=lost)

    async def _gc_memory(self, message: GcRequest) -> tuple[list[str], int]:
        """Free the memory that `baftd gc` asks for. Return the report lines and the bytes freed."""
        root, reclaimer = self._context.root, self.reclaimer
        found = {swept.job: swept.reason for swept in self._candidates() if message.job in (None, swept.job)}
        if message.job is not None and message.job in root.jobs():
            found.setdefault(message.job, f"{self.classify(message.job).value}; requested by name")
        timeout = None if message.dry_run or message.force else GC_PERSIST_TIMEOUT
        lines: list[str] = []
        total = 0
        for name, why in found.items():
            arena = root.job(name)
            lost = "" if reclaimer.is_active(name) else await reclaimer.reason_to_keep(name, persist_timeout=timeout)
            if reclaimer.is_active(name):
                lines.append(f"{arena.path}: kept, processes of job {name} are alive")
            elif reclaimer.in_use(name):
                lines.append(f"{arena.path}: kept, a checkpoint is being persisted or restored. Try again later.")
            elif not lost or message.force:
                lines.append(f"{arena.path}: {why}" + (f"; forced, although {lost}" if lost else ""))
                total += arena.usage() if message.dry_run else reclaimer.remove(name, why, lost=lost)
            elif message.dry_run and self._context.tier is not None:
                lines.append(f"{arena.path}: {why}; {lost}, so it is freed only if it can be persisted first")
                total += arena.usage()
            else:
                action = "Set durable_dir and restart the daemon" if self._context.tier is None else "Resume the job"
                lines.append(f"{arena.path}: kept, {lost}. {action} to persist it; --force would destroy it.")
        return lines, total

    async def gc(self, message: GcRequest) -> GcReply:
        """Handle `baftd gc`: free finished and expired jobs, or the named job, and sweep the durable tier."""
        lines, total = await self._gc_memory(message)
        more, size, problem = await self._sweep_durable(message)
        return GcReply(lines=[*lines, *more], bytes=total + size, durable_problem=problem[:4000])

    async def _sweep_durable(self, message: GcRequest) -> tuple[list[str], int, str]:
        """Sweep the durable tier. Return the report lines, the bytes freed, and the error that stopped it, if any."""
        tier, workers = self._context.tier, self._context.workers
        if tier is None:
            return [], 0, ""
        lines: list[str] = []
        total = 0
        try:
            names = await workers.query_storage(lambda: list(tier.jobs()))
            for name in names:
                if message.job not in (None, name):
                    continue
                swept = await workers.query_storage(lambda name=name: tier.sweep(name, dry_run=message.dry_run))
                lines += [*swept.lines, *swept.problems]
                total += swept.nbytes
                tags = await workers.query_storage(tier.tags, name)
                lines += describe_temporary_pins(name, (tag.name for tag in tags if tag.kind == PIN))
        except (BaftError, OSError) as error:
            return lines, total, str(error)
        return lines, total, ""
