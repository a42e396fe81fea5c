"""Which buffers a node evicts to free memory. `tests/simulation/test_liveness.py` covers whole clusters."""

from __future__ import annotations

from dataclasses import replace

import pytest

from baftd.checkpoint.model.ids import ReplicatedCheckpoint
from baftd.checkpoint.node.leftovers import Buffer, Loss, Purpose
from baftd.checkpoint.redundancy.memory_policy import MemoryPolicy, slot_counts
from baftd.checkpoint.redundancy.replica_budget import Priority
from tests.checkpoint.node_machine import NodeMachine


def select(machine: NodeMachine, missing: int, purpose: Purpose, running: list[int]) -> dict[Buffer, Loss]:
    slots = [Buffer("slot", 0, index, 1) for index in machine.headers]
    return machine.core.leftovers.select(slots, missing, purpose, running)


@pytest.mark.parametrize("purpose", Purpose)
def test_eviction_keeps_only_the_newest_commit_of_a_dead_rank(purpose: Purpose) -> None:
    machine = NodeMachine()
    machine.begin_job(4)
    machine.run_steps(2)
    committed = [slot.index for slot in machine.core.tables[0].verified_slots()]
    assert not select(machine, 1, purpose, [0])
    machine.process_dies(0)
    assert len(select(machine, 1, purpose, [])) == 1
    assert not select(machine, 4, purpose, []), "nothing is freed for an allocation that cannot succeed"
    assert bool(select(machine, 1, purpose, [0])) == (purpose is Purpose.RESTORE)
    machine.do("evict", [(0, buffer.number) for buffer in select(machine, 3, purpose, [])])
    assert sorted(machine.headers) == committed


def test_replicas_beyond_the_balanced_share_yield_to_required_slots() -> None:
    machine = NodeMachine()
    machine.begin_job(4)
    machine.run_steps(2)
    leftovers, view = machine.core.leftovers, machine.core.last_view
    replicated = ReplicatedCheckpoint(view.committed, view.token.epoch)
    machine.core.apply_view(replace(view, version=view.version + 1, replicated=replicated))
    replica = Buffer("replica", 1, 0, 1, view.committed)
    assert not leftovers.select([replica], 1, Purpose.SNAPSHOT, [0])
    leftovers.budget.claim("other", 1, Priority.DISTANT, view.committed)
    assert leftovers.select([replica], 1, Purpose.SNAPSHOT, [0]) == {replica: Loss.REDUNDANCY}
    assert not leftovers.select([replica], 1, Purpose.REPLICA, [0])


def test_optional_slots_leave_space_for_the_parity_of_the_smallest_group() -> None:
    """Five nodes form groups of two and three."""
    policy = MemoryPolicy(slot_counts("parity", nodes=5, durable=False), "parity", nodes=5, group=4)
    assert policy.replica_bytes(600, 600) == 1200
