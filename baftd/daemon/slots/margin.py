"""The memory that an additional slot must leave for the rest of its job.

An additional slot only makes snapshots more frequent, and it cannot be taken back while it holds one. It must not take
the memory of another rank's first slot, without which no step commits, or of the replicas that protect other nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.replica_store import MAX_AUX_BYTES
from baftd.memory.arena import JobArena

__all__ = ["slot_margin"]


class _Job(Protocol):
    """The part of `LocalJob` that determines the margin."""

    name: str
    context: DaemonContext
    clients: ClientTable
    machine: NodeStateMachine
    arena: JobArena

    @property
    def layouts(self) -> Mapping[int, Record]: ...

    @property
    def token(self) -> FencingToken | None: ...

    def is_registered(self, rank: int) -> bool: ...


def slot_margin(job: _Job, rank: int, slot_bytes: int) -> int:
    """Return the bytes that must stay available if `rank` backs a slot that its reservation does not cover."""
    backed = [slot for slot in job.machine.tables.get(rank) or () if slot.is_backed]
    if all(slot.retired for slot in backed):
        return 0
    plans = {other: record.get("plan", b"") for other, record in job.layouts.items() if job.is_registered(other)}
    local = {client.rank for client in job.clients.of_job(job.name) if client.alive and client.token == job.token}
    margin = slot_bytes * len([other for other in local if plans.get(other) != plans.get(rank)])
    expected = max((int(job.layouts[other].get("replica_bytes", 0)) for other in plans), default=0)
    view = job.machine.last_view
    expected = max(expected, NUM_BUFFERS * job.machine.leftovers.budget.granted(view.peer if view else None))
    if expected and len(backed) >= job.context.required_slots:
        # Add room for each rank's two auxiliary-state replicas and the journal, which `stored` includes.
        expected += len(local) * min(3 * MAX_AUX_BYTES, slot_bytes // 4)
        stored = job.arena.usage() - sum(slot.bytes for slot in job.arena.slots())
        margin += max(0, expected - stored)
    return margin
