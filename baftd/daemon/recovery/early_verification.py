"""Verify the slots that a job is about to resume from, while its trainers are still starting.

An early result replaces the daemon's own pass in one restore, if it is recent, the slot is unchanged, and the trainer
verifies the whole shard again while it copies. A failure decides nothing: the restore reads the slot again.

That is each rank's newest slot, or after the loss of a node its newest replicated one. If a spare is waiting, the
verification begins when the node falls silent.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.verify_slot import verify_slot
from baftd.errors import BaftError
from baftd.memory.slot_file import SlotFile
from baftd.supervision.model.roster import Roster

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


def slot_version(file: SlotFile) -> tuple[int, ...]:
    """Return values that change when a slot is replaced, granted, or written to by a system call."""
    found = os.fstat(file.fd)
    return found.st_ino, found.st_size, found.st_mtime_ns, *file.read_state()


class EarlyVerifier:
    """The early verifications of all jobs."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._jobs: dict[str, tuple[asyncio.Task[None], dict[int, _Verified]]] = {}
        """Job -> its task, and the results by rank."""
        self._silent_at: dict[str, CheckpointId | None] = {}
        """Job -> its newest commit when a member fell silent. Another commit shows that the member is alive."""

    def on_roster(self, job: LocalJob, roster: Roster) -> None:
        """Start once when a spare becomes next in line for a silent member."""
        if roster.phase != "running" or job.view is None:
            return
        if roster.successors and job.name not in self._silent_at and self._context.node in roster.members:
            self._silent_at[job.name] = job.view.committed
            self.start(job)
        elif not roster.successors and not self._has_lost_node(job):
            self._silent_at.pop(job.name, None)

    def _has_lost_node(self, job: LocalJob) -> bool:
        is_silent = job.view is not None and (job.name, job.view.committed) in self._silent_at.items()
        return is_silent or job.end.has_lost_node

    def start(self, job: LocalJob) -> None:
        """Start verifying one slot of each rank on this node, unless that is in progress."""
        if job.name not in self._jobs or self._jobs[job.name][0].done():
            results = self._jobs[job.name][1] if job.name in self._jobs and self._has_lost_node(job) else {}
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
        return early.shard if slot_version(job.files.get(rank, slot)) == early.version else None

    def forget(self, name: str) -> None:
        """Drop a job's results."""
        self._jobs.pop(name, None)
        self._silent_at.pop(name, None)

    async def _verify_all(self, job: LocalJob, results: dict[int, _Verified]) -> None:
        # Each of these may complete a newer step.
        await job.verifier.flush()
        await job.salvager.wait()
        newest, is_lost, replicated = {}, self._has_lost_node(job), job.view.peer if job.view else None
        for rank, table in job.machine.tables.items():
            held = {one.shard.checkpoint: one for one in table.verified_slots() if one.shard is not None}
            held = {step: slot for step, slot in held.items() if not job.machine.history.divergence(step)}
            safe = [
                step
                for step, slot in held.items()
                if is_lost and (step == replicated or (slot.backs_aux_replicas and job.has_aux_replicas))
            ]
            current = [step for step, slot in held.items() if not slot.obsolete]
            step, early = max(safe or current, default=None), results.get(rank)
            is_done = early and early.shard.checkpoint == step and self._context.clock() - early.started < MAX_AGE / 2
            if step is not None and not is_done:
                results.pop(rank, None)
                newest[rank] = held[step].index
        await asyncio.gather(*(self._verify(job, rank, slot, results) for rank, slot in newest.items()))

    async def _verify(self, job: LocalJob, rank: int, slot: int, results: dict[int, _Verified]) -> None:
        workers, path, started = self._context.workers, job.arena.slot_path(rank, slot), self._context.clock()
        salvaged, salvaged_at = job.salvager.digested.pop(rank, (None, 0.0))
        if started - salvaged_at > MAX_SALVAGE_AGE:
            salvaged = None

        def run() -> _Verified:
            with SlotFile.open_ro(path) as file:  # nothing holds the slot, so it may be removed meanwhile
                version = slot_version(file)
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
