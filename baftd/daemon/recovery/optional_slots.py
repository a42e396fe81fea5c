"""Take optional slots from running jobs, for memory without which another job cannot save or restore at all.

An optional slot only makes snapshots more frequent. It is released once the work that holds it has ended, so no
checkpoint is lost and no write is canceled.
"""

from __future__ import annotations

from collections.abc import Mapping

from baftd.checkpoint.node.pool import is_busy
from baftd.daemon.job.local_job import LocalJob

__all__ = ["optional_bytes", "take_optional_slots"]

IDLE_TIMEOUT = 10.0
"""Seconds to wait for slots that no durable write or replication holds."""
BUSY_TIMEOUT = 180.0
"""Seconds to wait for the others. Below the default `declare_timeout`."""
POLL_INTERVAL = 0.5


async def take_optional_slots(jobs: Mapping[str, LocalJob], requester: str, need: int) -> bool:
    """Have other jobs free `need` bytes, if their optional slots are enough. Return whether to retry the allocation."""
    offers = {job: optional_bytes(job) for job in jobs.values() if job.name != requester and not job.closed}
    if sum(offers.values()) < need:
        return False
    asked: list[LocalJob] = []
    for job in sorted(offers, key=offers.__getitem__, reverse=True):
        if need <= 0:
            break
        need -= offers[job]
        job.log.info("spare_slots_freed", bytes=offers[job], why=f"job {requester} needs the memory")
        job.apply(job.machine.allocator.give_way())
        asked.append(job)
    for job in asked:
        await _wait_until_released(job)
    return any(job.closed or optional_bytes(job) < offers[job] for job in asked)


def optional_bytes(job: LocalJob) -> int:
    """Return the memory that a job can give up for another."""
    slots = job.machine.allocator.optional_slots()
    return sum(count * int(job.layouts[rank]["capacity"]) for rank, count in slots.items() if rank in job.layouts)


async def _wait_until_released(job: LocalJob) -> None:
    """Wait for the job's optional slots. Later callers do not wait again for those that have outlasted one wait."""
    allocator = job.machine.allocator

    def is_released() -> bool:
        return job.closed or not allocator.optional_slots()

    deadline = job.context.clock() + BUSY_TIMEOUT  # the job's own count pauses while slots are being allocated
    while not is_released() and job.context.clock() < deadline:
        is_held_by_work = any(is_busy(job.machine.tables[rank], job.view) for rank in allocator.optional_slots())
        if allocator.seconds_giving_way() >= (BUSY_TIMEOUT if is_held_by_work else IDLE_TIMEOUT):
            break
        await job.wait_until(is_released, POLL_INTERVAL)
    if not job.closed:
        await job.backer.release_unused()  # waits for the releases in progress
