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


def test_a_rank_is_claimed_once() -> None:
    machine = NodeMachine()
    machine.begin_job(3)
    rival = replace(machine.processes[0], writer=WriterId(7, 7))
    with pytest.raises(RankError, match="rank 0 of job job is claimed by both pid 7 and pid 100"):
        machine.declare(rival)
    machine.process_dies(0)
    machine.processes.append(rival)
    machine.declare(rival)
    assert rival.grant is not None


def test_a_late_message_does_not_fit_a_slot_that_was_made_anew() -> None:
    """It named slot 0 under a generation that the new file began again with."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.steps_everywhere(1)
    process = machine.processes[0]
    for slots in ((3, 4, 5), (0, 1, 2)):
        process.slots, process.grant = slots, None
        machine.declare(process)
        machine.steps_everywhere(1)
    machine.restart()
    seal = next(sent for sent in machine.sent if sent[0] == "seal")
    before = machine.journal[:]
    machine.do(seal[0], 0, seal[1], *seal[2], actor=seal[1], **seal[3])
    assert machine.journal == before


def test_slots_of_a_layout_that_is_left_make_room() -> None:
    """All but those in which something is wanted, and those that the next layout has a use for."""
    machine = NodeMachine()
    machine.begin_job(4)
    machine.steps_everywhere(2)
    table, process = machine.core.tables[0], machine.processes[0]
    committed = [slot.index for slot in table.verified_slots()]
    free = [slot.index for slot in table if slot.state is SlotState.FREE]
    assert (len(committed), len(free), process.grant is not None) == (1, 2, True)
    process.grant = None
    machine.do("shrink_slots", 0, process.writer, free[:1], actor=process.writer)
    assert sorted(machine.headers) == sorted(committed + free[:1])
    process.slots = (*free[:1], 5)
    machine.declare(process)
    machine.steps_everywhere(1)
    assert sorted(machine.headers) == sorted(process.slots)


@pytest.mark.parametrize("restart", [False, True])
@pytest.mark.parametrize("seal_lost", [False, True])
def test_busy_slot_goes_to_nobody_else_until_its_process_exits(restart: bool, seal_lost: bool) -> None:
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
    machine.all_arrives()
    machine.process_starts()
    successor = machine.processes[1]
    machine.steps_everywhere(3)
    assert successor.used
    assert busy not in {slot for slot, _ in successor.used}
    machine.departed_process_exits()
    machine.steps_everywhere(3)
    assert busy in {slot for slot, _ in successor.used}


def seal_next(machine: NodeMachine) -> int:
    """The process takes a snapshot of its next step, and so does rank 1; which step that is."""
    machine.process_begins(0, False)
    machine.process_seals(0, True, False)
    machine.other_rank(True)
    return machine.processes[0].step


def test_the_newest_step_waits_for_a_coordinator_that_has_lost_everything() -> None:
    """No slot is free, and the one that was sealed last is the only one that nobody has heard of."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.steps_everywhere(1)
    seal_next(machine)  # reported, and not answered
    machine.do("coordinator_unreachable")
    newest = seal_next(machine)
    assert machine.processes[0].grant is None, "what a process waits for is not given up for the step after it"
    machine.coordinator_restarts(wiped=True)
    machine.do("resend")
    machine.all_arrives()
    machine.other_rank(True)
    machine.all_arrives()
    assert machine.truth.committed is not None
    assert machine.truth.committed.step == newest
    assert machine.processes[0].grant is not None


def test_an_answer_from_before_the_node_was_lost_does_not_count_afterwards() -> None:
    """The coordinator heard of the shard, then took the node for lost; the node hears both the other way round."""
    machine = NodeMachine()
    machine.begin_job(3)
    machine.process_begins(0, False)
    machine.process_seals(0, True, False)
    said, machine.to_truth = machine.to_truth, []
    for order in said:
        machine.tell_truth(order)
    late, machine.to_node = machine.to_node, []
    machine.hear(machine.truth.node_lost("n0", NODE, "it was silent"))
    machine.do("not_joined")
    for method, value in late:
        machine.tell_node(method, value)
    machine.all_arrives()
    machine.other_rank(True)
    assert machine.truth.committed is not None, "the shard is reported again"
