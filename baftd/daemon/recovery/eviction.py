"""Free the slots, replicas and parity that `baftd.checkpoint.node.leftovers` selects."""

from __future__ import annotations

import asyncio

from baftd.checkpoint.node.leftovers import Buffer, Loss, Purpose
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.survey import JobSurvey, Surveyor
from baftd.errors import Unreachable
from baftd.memory import freeing

__all__ = ["evict_leftovers"]

RESUME_TIMEOUT = 5.0
"""Seconds to wait for the other nodes to report their loads or end a replication, after which more can be evicted."""


async def evict_leftovers(job: LocalJob, missing: int, purpose: Purpose) -> bool:
    """Free `missing` bytes of the job's own memory, or nothing. Return whether to retry. Takes `allocation_lock`."""
    machine, evictions, log = job.machine, job.evictions, job.context.log.bind(job=job.name)

    def is_settled() -> bool:
        view = machine.last_view
        evicts_replicas = purpose is Purpose.SNAPSHOT and machine.leftovers.slots_evict_replicas == machine.token
        if evicts_replicas and view is not None and view.replicating is not None:
            return False  # Buffers cannot be freed during a transfer.
        is_loading = view is not None and view.restored is not None and view.committed is None
        return not (machine.is_planning_restore or (is_loading and job.context.coordinator.is_multi_node))

    is_restoring = purpose is Purpose.RESTORE  # The hold on the slots is then the caller's own.
    await job.wait_until(lambda: is_restoring or is_settled(), RESUME_TIMEOUT)

    def select() -> dict[Buffer, Loss]:
        if job.closed or (machine.is_planning_restore and not is_restoring):
            return {}
        job.release_reservations()
        slots = [Buffer("slot", ref.rank, ref.index, ref.bytes) for ref in job.arena.slots()]
        running = [rank for rank in machine.tables if job.has_process(rank)]
        buffers = [*slots, *job.replicas.idle_buffers(), *job.parity.idle_buffers()]
        return machine.leftovers.select(buffers, missing, purpose, running)

    is_confirmed = machine.leftovers.needs_all_ranks(select().values(), purpose) and await _are_all_ranks_running(job)
    async with job.context.allocation_lock:  # A registration in progress counts on the slots that it reuses.
        if job.evictions != evictions:
            return True  # Another rank has freed memory meanwhile, so `missing` is out of date.
        selected = select()
        if not selected or (machine.leftovers.needs_all_ranks(selected.values(), purpose) and not is_confirmed):
            return False
        job.evictions += 1
        for buffer in selected:
            if buffer.kind == "replica":
                job.replicas.remove(buffer.rank, buffer.number)
            elif buffer.kind == "parity":
                job.parity.remove(buffer.number)
        job.apply(machine.allocator.evict((one.rank, one.number) for one in selected if one.kind == "slot"))
    nbytes = sum(buffer.nbytes for buffer in selected)
    log.info("leftovers_freed", bytes=nbytes, needed_for=purpose.value)
    if Loss.UNDO in selected.values():
        log.warning("abandoned_checkpoint_dropped", bytes=nbytes, why="the new branch needs the memory")
    if Loss.REDUNDANCY in selected.values():
        log.warning("replicated_checkpoint_dropped", bytes=nbytes, why="the next one needs the memory")
    await asyncio.to_thread(freeing.wait_until_freed)
    return True


async def _are_all_ranks_running(job: LocalJob) -> bool:
    head = job.machine.history.head

    async def has_all_ranks(survey: JobSurvey) -> bool:
        ranks = {trainer.rank for reply in survey.holdings.values() for trainer in reply.living}
        return head is not None and head.token == job.machine.token and len(ranks) >= head.world

    try:
        survey = await Surveyor(job.context).survey(
            job.name, shards=False, hold=False, quick=True, is_sufficient=has_all_ranks
        )
    except Unreachable as error:
        job.context.log.info("leftovers_kept", job=job.name, why=str(error))
        return False
    return await has_all_ranks(survey)
