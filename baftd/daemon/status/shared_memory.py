"""Readings of `shm_dir` for status replies and metrics, taken in a thread so that a hung mount cannot block them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field

from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError
from baftd.system.deadline import start_call
from baftd.system.procfs import file_id

__all__ = ["JobMemory", "MemoryReading", "SharedMemoryReader"]

TIMEOUT = 1.0
"""Seconds for which a reading is awaited."""


@dataclass(frozen=True)
class JobMemory:
    """The files of one job. `lock_holders` is a result of `JobArena.lock_holders`."""

    total_bytes: int = 0
    slot_bytes: int = 0
    lock_holders: Mapping[int, int] = field(default_factory=dict)


@dataclass(frozen=True)
class MemoryReading:
    """The state of `shm_dir`. The defaults stand for a directory that cannot be read."""

    directory_id: str = ""
    available_bytes: int = 0
    jobs: Mapping[str, JobMemory] = field(default_factory=dict)

    def job(self, name: str) -> JobMemory:
        """Return the reading of a job, which is empty if it has no files."""
        return self.jobs.get(name, JobMemory())


class SharedMemoryReader:
    """Takes one reading at a time, and keeps the newest. Use only on the event loop."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._running: asyncio.Task[None] | None = None
        self._started = 0.0
        self.newest = MemoryReading()

    async def refresh(self, timeout: float = TIMEOUT) -> None:
        """Update `newest`, unless the directory does not respond within `timeout` seconds of the reading's start."""
        clock = self._context.loop.time
        if self._running is None or self._running.done():
            self._started = clock()
            self._running = self._context.tasks.start(self._update(), "reading of shm_dir")
        await asyncio.wait({self._running}, timeout=max(0.0, self._started + timeout - clock()))

    async def _update(self) -> None:
        try:
            self.newest = await asyncio.wrap_future(start_call(self._read, "baftd-shm-reading"))
        except (BaftError, OSError) as error:  # the cause is reported as a host fault
            self._context.log.debug("shm_dir_unreadable", why=str(error))

    def _read(self) -> MemoryReading:
        context, jobs = self._context, {}
        for name in context.root.jobs():
            arena = context.root.job(name)
            jobs[name] = JobMemory(arena.usage(), sum(slot.bytes for slot in arena.slots()), arena.lock_holders())
        return MemoryReading(file_id(context.settings.shm_dir), context.memory.available(), jobs)
