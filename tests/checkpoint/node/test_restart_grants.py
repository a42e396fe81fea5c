"""Test that a daemon restart never leaves a slot granted to a trainer that has forgotten the grant."""

from __future__ import annotations

from baftd.checkpoint.model.slot_state import SlotState
from tests.checkpoint.node_machine import NodeMachine


def started() -> NodeMachine:
    rank = NodeMachine()
    rank.begin_job(2)
    rank.run_steps(3)
    return rank


def test_staged_slot_is_granted_again() -> None:
    """A standby snapshot writes the slot's header, but the trainer still holds the grant as unused."""
    rank = started()
    process = rank.processes[0]
    staged = process.grant
    assert staged is not None
    rank.write(process, staged, process.step + 1, SlotState.FILLING)
    rank.restart()
    process.grant = None  # The reply to a registration replaces the trainer's grants.
    rank.register(process)
    assert process.grant == staged


def test_seal_of_an_unregistered_rank_frees_its_slot() -> None:
    """The trainer does not repeat the seal after it has registered again."""
    rank = started()
    process = rank.processes[0]
    assert process.grant is not None
    slot, generation = process.grant
    rank.process_begins(0, message_lost=False)
    rank.restart()
    rank.do("begin", 0, process.writer, process.token, process.step, slot, generation)
    rank.process_seals(0, digested=True, message_lost=False)
    rank.register(process)
    assert process.grant == (slot, generation + 1)
