"""Free the slots, replicas and parity that `baftd.checkpoint.node.leftovers` selects."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node.commands import NodeCommand
from baftd.checkpoint.node.leftovers import Buffer, Loss, Purpose
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.parity_store import ParityStore
from baftd.daemon.slots.replica_store import ReplicaStore
from baftd.memory import freeing
from baftd.memory.arena import JobArena

__all__ = ["evict_leftovers"]

RESUME_TIMEOUT = 5.0
"""Seconds to wait for the other nodes to report their loads, after which more can be evicted."""


class _Job(Protocol):
    """The part of `LocalJob` that holds memory."""

    name: str
    closed: bool
    context: DaemonContext
    machine: NodeStateMachine
    arena: JobArena
    replicas: ReplicaStore
    parity: ParityStore

    def apply(self, ready: Effects[NodeCommand]) -> None: ...

    def has_process(self, rank: int) -> bool: ...

    def release_reservations(self) -> None: ...

    async def wait_until(self, condition: Callable[[], object], timeout: float) -> None: ...


async def evict_leftovers(job: _Job, missing: int, purpose: Purpose) -> bool:
    """Free `missing` bytes of the job's own memory and return True, or free nothing. Takes `allocation_lock`."""
    machine, log = job.machine, job.context.log.bind(job=job.name)

    def is_settled() -> bool:
        view = machine.last_view
        is_loading = view is not None and view.restored is not None and view.committed is None
        return not (machine.is_planning_restore or (is_loading and job.context.coordinator.is_multi_node))

    is_restoring = purpose is Purpose.RESTORE  # The hold on the slots is then the caller's own.
    await job.wait_until(lambda: is_restoring or is_settled(), RESUME_TIMEOUT)
    async with job.context.allocation_lock:  # A registration in progress counts on the slots that it reuses.
        if job.closed or (machine.is_planning_restore and not is_restoring):
            return False
        job.release_reservations()
        slots = [Buffer("slot", ref.rank, ref.index, ref.bytes) for ref in job.arena.slots()]
        running = [rank for rank in machine.tables if job.has_process(rank)]
        buffers = [*slots, *job.replicas.idle_buffers(), *job.parity.idle_buffers()]
        selected = machine.leftovers.select(buffers, missing, purpose, running)
        if not selected:
            return False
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
