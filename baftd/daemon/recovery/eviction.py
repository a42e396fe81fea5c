"""Free the slots, replicas and parity that `baftd.checkpoint.node.leftovers` selects."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping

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
    leftovers = job.machine.leftovers
    evictions = job.evictions
    if purpose is not Purpose.RESTORE:
        await job.wait_until(lambda: _is_settled(job, purpose), RESUME_TIMEOUT)

    # The survey must not hold the lock, so the buffers are selected before it and again afterwards.
    needs_all_ranks = leftovers.needs_all_ranks(_select(job, missing, purpose).values(), purpose)
    has_all_ranks = needs_all_ranks and await _are_all_ranks_running(job)
    async with job.context.allocation_lock:  # A registration in progress counts on the slots that it reuses.
        if job.evictions != evictions:
            return True  # Another rank has freed memory meanwhile, so `missing` is out of date.
        selected = _select(job, missing, purpose)
        if not selected:
            return False
        if leftovers.needs_all_ranks(selected.values(), purpose) and not has_all_ranks:
            return False
        job.evictions += 1
        _free(job, selected)

    _log_losses(job, selected, purpose)
    await asyncio.to_thread(freeing.wait_until_freed)
    return True


def _is_settled(job: LocalJob, purpose: Purpose) -> bool:
    """Return True if no transfer, restore or load is in progress whose end would let more be evicted."""
    machine = job.machine
    if machine.is_planning_restore:
        return False
    view = machine.last_view
    if view is None:
        return True
    evicts_replicas = purpose is Purpose.SNAPSHOT and machine.leftovers.slots_evict_replicas == machine.token
    if evicts_replicas and view.replicating is not None:
        return False  # Buffers cannot be freed during a transfer.
    is_loading = view.restored is not None and view.committed is None
    return not (is_loading and job.context.coordinator.is_multi_node)


def _select(job: LocalJob, missing: int, purpose: Purpose) -> dict[Buffer, Loss]:
    machine = job.machine
    is_held = machine.is_planning_restore and purpose is not Purpose.RESTORE  # A restore's hold is the caller's own.
    if job.closed or is_held:
        return {}
    job.release_reservations()
    slots = [Buffer("slot", ref.rank, ref.index, ref.bytes) for ref in job.arena.slots()]
    running = [rank for rank in machine.tables if job.has_process(rank)]
    buffers = [*slots, *job.replicas.idle_buffers(), *job.parity.idle_buffers()]
    return machine.leftovers.select(buffers, missing, purpose, running)


def _free(job: LocalJob, buffers: Collection[Buffer]) -> None:
    for buffer in buffers:
        if buffer.kind == "replica":
            job.replicas.remove(buffer.rank, buffer.number)
        elif buffer.kind == "parity":
            job.parity.remove(buffer.number)
    slots = [(buffer.rank, buffer.number) for buffer in buffers if buffer.kind == "slot"]
    job.apply(job.machine.allocator.evict(slots))


def _log_losses(job: LocalJob, freed: Mapping[Buffer, Loss], purpose: Purpose) -> None:
    log = job.context.log.bind(job=job.name)
    nbytes = sum(buffer.nbytes for buffer in freed)
    log.info("leftovers_freed", bytes=nbytes, needed_for=purpose.value)
    if Loss.UNDO in freed.values():
        log.warning("abandoned_checkpoint_dropped", bytes=nbytes, why="the new branch needs the memory")
    if Loss.REDUNDANCY in freed.values():
        log.warning("replicated_checkpoint_dropped", bytes=nbytes, why="the next one needs the memory")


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
