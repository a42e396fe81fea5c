"""The node state machine against the real coordinator, with reordered events, faulty delivery and restarts."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import HealthCheck, Phase, settings

from baftd.checkpoint.model.ids import WriterId
from baftd.checkpoint.model.slot_state import SlotState
from baftd.errors import RankError
from tests.checkpoint.node_machine import NODE, NodeMachine

TestNode = pytest.mark.slow(NodeMachine.TestCase)
TestNode.settings = settings(
    max_examples=100,
    stateful_step_count=50,
    deadline=None,
    derandomize=True,
    phases=[Phase.generate],  # with Phase.shrink a failure is shorter, minutes later
    suppress_health_check=[HealthCheck.too_slow],
)


def test_a_second_process_can_claim_a_rank_only_after_the_first_dies() -> None:
    machine = NodeMachine()
    machine.begin_job(3)
    rival = replace(machine.processes[0], writer=WriterId(7, 7))
    with pytest.raises(RankError, match="rank 0 of job job is claimed by both pid 7 and pid 100"):
        machine.register(rival)
    machine.process_dies(0)
    machine.processes.append(rival)
    machine.register(rival)
    assert rival.grant is not None


def test_a_late_seal_for_a_recreated_slot_is_ignored() -> None:
    """The seal would match the new file of slot 0 if that file restarted the generation count."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.run_steps(1)
    process = machine.processes[0]
    for slots in ((3, 4, 5), (0, 1, 2)):
        process.slots, process.grant = slots, None
        machine.register(process)
        machine.run_steps(1)
    machine.restart()
    seal = next(sent for sent in machine.sent if sent[0] == "seal")
    before = machine.journal[:]
    machine.do(seal[0], 0, seal[1], *seal[2], actor=seal[1], **seal[3])
    assert machine.journal == before


def test_shrinking_removes_the_unneeded_slots_of_the_old_layout() -> None:
    """The slot with the committed step stays, as do the slots that the next layout reuses."""
    machine = NodeMachine()
    machine.begin_job(4)
    machine.run_steps(2)
    table, process = machine.core.tables[0], machine.processes[0]
    committed = [slot.index for slot in table.verified_slots()]
    free = [slot.index for slot in table if slot.state is SlotState.FREE]
    assert (len(committed), len(free), process.grant is not None) == (1, 2, True)
    process.grant = None
    machine.do("shrink_slots", 0, process.writer, free[:1], actor=process.writer)
    assert sorted(machine.headers) == sorted(committed + free[:1])
    process.slots = (*free[:1], 5)
    machine.register(process)
    machine.run_steps(1)
    assert sorted(machine.headers) == sorted(process.slots)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("seal_lost", [False, True])
def test_a_busy_slot_is_not_granted_to_a_successor_until_its_process_exits(restart: bool, seal_lost: bool) -> None:
    machine = NodeMachine()
    machine.begin_job(3, device=True)
    machine.process_begins(0, False)
    machine.process_seals(0, True, seal_lost, busy=True)
    (busy,) = machine.processes[0].stalled
    if restart:
        machine.daemon_dies(None, compacted=True)
        machine.digested(good=True)
    machine.process_dies(0, leaves=True)
    machine.digested(good=True)
    machine.open_epoch(None)
    machine.do("resend")
    machine.deliver_all()
    machine.process_starts()
    successor = machine.processes[1]
    machine.run_steps(3)
    assert successor.used
    assert busy not in {slot for slot, _ in successor.used}
    machine.departed_process_exits()
    machine.run_steps(3)
    assert busy in {slot for slot, _ in successor.used}


def seal_next(machine: NodeMachine) -> int:
    """Snapshot the next step on both ranks, and return that step."""
    machine.process_begins(0, False)
    machine.process_seals(0, True, False)
    machine.other_rank(True)
    return machine.processes[0].step


def test_the_newest_unreported_step_is_kept_until_a_wiped_coordinator_commits_it() -> None:
    """No slot is free, and the only unreported one holds the newest step."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.run_steps(1)
    seal_next(machine)  # reported, and not answered
    machine.do("coordinator_unreachable")
    newest = seal_next(machine)
    assert machine.processes[0].grant is None, "an awaited step is not dropped for the next one"
    machine.coordinator_restarts(wiped=True)
    machine.do("resend")
    machine.deliver_all()
    machine.other_rank(True)
    machine.deliver_all()
    assert machine.coordinator.committed is not None
    assert machine.coordinator.committed.step == newest
    assert machine.processes[0].grant is not None


def test_a_reply_from_before_a_node_loss_does_not_prevent_a_new_report() -> None:
    """The coordinator acknowledges the shard, then declares the node lost. The node learns this in reverse order."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.process_begins(0, False)
    machine.process_seals(0, True, False)
    outgoing, machine.to_coordinator = machine.to_coordinator, []
    for command in outgoing:
        machine.deliver_to_coordinator(command)
    late, machine.to_node = machine.to_node, []
    machine.route_effects(machine.coordinator.node_lost("n0", NODE, "it was silent"))
    machine.do("not_joined")
    for method, value in late:
        machine.deliver_to_node(method, value)
    machine.deliver_all()
    machine.other_rank(True)
    assert machine.coordinator.committed is not None, "the shard is reported again"
