"""Verify the slots that a job is about to resume from, while its trainers are still starting.

An early result replaces the daemon's own pass in one restore, if it is recent, the slot is unchanged, and the trainer
verifies the whole shard again while it copies. A failure decides nothing: the restore reads the slot again.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.verify import verify_slot
from baftd.errors import BaftError
from baftd.memory.slot_file import SlotFile

__all__ = ["EarlyVerifier"]

MAX_AGE = 120.0
"""Seconds for which a result is used, counted from the start of its verification."""
MAX_SALVAGE_AGE = 2.0
"""Seconds for which a slot is not read again after salvaging has computed all its digests."""


@dataclass(frozen=True)
class _Verified:
    shard: ShardMetadata
    version: tuple[int, ...]
    started: float


def _version(file: SlotFile) -> tuple[int, ...]:
    """Return values that change when a slot is replaced, granted, or written to by a system call."""
    found = os.fstat(file.fd)
    return found.st_ino, found.st_size, found.st_mtime_ns, *file.read_state()


class EarlyVerifier:
    """The early verifications of all jobs."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._jobs: dict[str, tuple[asyncio.Task[None], dict[int, _Verified]]] = {}
        """Job -> its task, and the results by rank."""

    def start(self, job: LocalJob) -> None:
        """Start verifying each rank's newest slot on this node, unless that is in progress."""
        if job.name not in self._jobs or self._jobs[job.name][0].done():
            results: dict[int, _Verified] = {}
            task = self._context.tasks.start(self._verify_all(job, results), f"early verification of {job.name}")
            self._jobs[job.name] = task, results

    async def take(self, job: LocalJob, rank: int, slot: int) -> ShardMetadata | None:
        """Wait for the job's early verification, and return its result for a slot if that can be used."""
        if job.name not in self._jobs:
            return None
        task, results = self._jobs[job.name]
        await asyncio.wait({task})
        early = results.pop(rank, None)
        if early is None or self._context.clock() - early.started > MAX_AGE:
            return None
        return early.shard if _version(job.files.get(rank, slot)) == early.version else None

    def forget(self, name: str) -> None:
        """Drop a job's results."""
        self._jobs.pop(name, None)

    async def _verify_all(self, job: LocalJob, results: dict[int, _Verified]) -> None:
        # Each of these may complete a newer step.
        await job.verifier.flush()
        await job.salvager.wait()
        newest = {}
        for rank, table in job.machine.tables.items():
            slots = [slot for slot in table.verified_slots() if not slot.obsolete]
            if held := [(slot.shard.checkpoint, slot.index) for slot in slots if slot.shard is not None]:
                newest[rank] = max(held)[1]
        await asyncio.gather(*(self._verify(job, rank, slot, results) for rank, slot in newest.items()))

    async def _verify(self, job: LocalJob, rank: int, slot: int, results: dict[int, _Verified]) -> None:
        workers, path, started = self._context.workers, job.arena.slot_path(rank, slot), self._context.clock()
        salvaged, salvaged_at = job.salvager.digested.pop(rank, (None, 0.0))
        if started - salvaged_at > MAX_SALVAGE_AGE:
            salvaged = None

        def run() -> _Verified:
            with SlotFile.open_ro(path) as file:  # nothing holds the slot, so it may be removed meanwhile
                version = _version(file)
                if salvaged and (header := file.read_header()) and header.root_digest == salvaged.root_digest:
                    return _Verified(salvaged, version, salvaged_at)
                return _Verified(
                    verify_slot(file, cancel=workers.cancel, threads=workers.threads).metadata, version, started
                )

        try:
            results[rank] = await workers.urgent(run)
        except (BaftError, OSError) as error:  # the restore reports it, if it lasts
            job.log.info("not_verified_early", rank=rank, why=str(error))
        else:
            job.log.info("verified_early", rank=rank, step=results[rank].shard.step)
