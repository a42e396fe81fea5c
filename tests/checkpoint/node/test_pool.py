"""Test when the node state machine backs and releases slots, against the real coordinator."""

from __future__ import annotations

from typing import Any

from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node import commands
from baftd.checkpoint.node.pool import IDLE_LINGER_TICKS, LINGER_TICKS, MIN_SLOTS, RETRY_TICKS, YIELD_TICKS
from tests.checkpoint.node_machine import FREE, NodeMachine


class SparseRank(NodeMachine):
    """Rank 0 with four sparse slots, of which `affordable` fit. Commands to back a slot wait for `finish_backing`."""

    def __init__(self, affordable: int = 4, *, pinned: bool = False) -> None:
        super().__init__()
        self.affordable, self.pinned = affordable, pinned
        self.memory: set[int] = set()
        self.pending: list[commands.BackSlot | commands.ReleaseSlot] = []
        self.refusals: list[commands.RefuseGrant] = []
        self.allocations = 0
        self.begin_job(4)

    def do(self, method: str, *args: Any, **kwargs: Any) -> Effects[Any]:
        if method == "register":
            kwargs |= {"unbacked": kwargs["slots"], "minimum": MIN_SLOTS, "pinned": self.pinned}
        return super().do(method, *args, **kwargs)

    def execute(self, command: Any) -> None:
        if isinstance(command, commands.BackSlot | commands.ReleaseSlot):
            self.pending.append(command)
        elif isinstance(command, commands.RefuseGrant):
            self.refusals.append(command)
        elif isinstance(command, commands.GrantSlot):
            assert command.slot in self.memory
        super().execute(command)

    def finish_backing(self) -> None:
        while self.pending:
            command = self.pending.pop(0)
            key = (command.rank, command.slot, command.generation)
            if isinstance(command, commands.ReleaseSlot):
                assert self.headers[command.slot].state is FREE.state
                self.memory.remove(command.slot)
                self.do("released", *key)
            elif len(self.memory) < self.affordable:
                self.memory.add(command.slot)
                self.allocations += 1
                self.do("backed", *key)
            else:
                self.do("backing_failed", *key, "memory_limit")

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.run_steps(1)
            self.finish_backing()

    def wait(self, ticks: int, *, idle: bool = False) -> None:
        for _ in range(ticks):
            self.do("tick", [0] if idle else [])
            self.finish_backing()

    def miss(self) -> None:
        process = self.processes[0]
        process.step += 1
        self.do("skip", 0, process.writer, process.token, process.step, "no_slot", no_slot=True)
        self.finish_backing()


def started(affordable: int = 4) -> SparseRank:
    rank = SparseRank(affordable)
    rank.finish_backing()
    rank.train(3)
    return rank


def test_first_grant_waits_for_memory() -> None:
    rank = SparseRank()
    assert rank.processes[0].grant is None
    assert [refusal.allocating for refusal in rank.refusals] == [True]
    rank.miss()  # A skip while the first slots are being backed does not call for a third.
    rank.miss()
    assert rank.processes[0].grant is not None
    assert len(rank.memory) == 2


def test_steady_state_has_two_slots() -> None:
    rank = started()
    rank.train(10)
    rank.wait(3 * LINGER_TICKS)
    assert rank.allocations == len(rank.memory) == 2


def test_brief_reader_adds_no_slot() -> None:
    """The divergence scan reads the restored slot at the start of every run."""
    rank = started()
    (committed,) = rank.core.tables[0].verified_slots()
    assert committed.shard is not None
    rank.core.send(0, committed.shard.checkpoint)
    rank.train(1)
    rank.miss()
    rank.wait(1)
    assert len(rank.memory) == 2
    rank.wait(1)
    assert len(rank.memory) == 3, "a rank must not stay without a slot"


def test_missed_snapshots_add_one_slot_until_it_is_unused() -> None:
    rank = started()
    for _ in range(3):
        rank.miss()
        rank.train(1)
    assert len(rank.memory) == 3
    rank.wait(LINGER_TICKS - 1)
    assert len(rank.memory) == 3
    rank.wait(3)
    assert len(rank.memory) == 2
    rank.train(3)


def test_pinned_slots_are_never_released() -> None:
    rank = SparseRank(pinned=True)
    rank.finish_backing()
    rank.train(3)
    rank.miss()
    rank.train(3)
    rank.wait(3 * LINGER_TICKS)
    rank.do("release_unused")
    assert (len(rank.memory), rank.pending) == (3, [])


def test_a_slot_that_is_needed_repeatedly_is_no_longer_released() -> None:
    rank = started()
    for _ in range(10):
        rank.miss()
        rank.train(3)
        rank.wait(4 * LINGER_TICKS)
    assert rank.allocations == 4


def test_needed_slot_gives_way_to_another_job_and_comes_back_later() -> None:
    rank = started()
    rank.miss()
    assert rank.core.allocator.optional_slots() == {0: 1}
    rank.do("give_way")
    for _ in range(3):
        rank.train(1)
        rank.miss()
    assert len(rank.memory) == MIN_SLOTS
    rank.wait(YIELD_TICKS)
    rank.miss()
    assert len(rank.memory) == MIN_SLOTS + 1


def test_release_consumes_a_generation() -> None:
    rank = started()
    rank.miss()
    rank.train(3)
    granted = dict(rank.generations)
    rank.do("release_unused")
    (release,) = rank.pending
    assert release.generation > granted[release.slot]
    assert rank.journal[-1] == {"k": "free", "rank": 0, "slot": release.slot, "gen": release.generation}


def test_denied_slot_is_retried_without_a_pause_when_memory_was_freed() -> None:
    rank = started(affordable=2)
    (committed,) = rank.core.tables[0].verified_slots()
    assert committed.shard is not None
    rank.core.send(0, committed.shard.checkpoint)
    rank.train(1)
    rank.wait(2)
    assert rank.core.allocator.denial(0) == "memory_limit"
    rank.affordable = 3
    rank.do("retry_backing", 0)
    rank.wait(1)
    assert len(rank.memory) == 3


def test_denied_slot_is_reported_and_retried() -> None:
    rank = started(affordable=2)
    rank.miss()
    assert (rank.core.allocator.denial(0), rank.core.allocator.ranks_short_of_memory()) == ("memory_limit", [])
    rank.miss()
    assert rank.core.allocator.ranks_short_of_memory() == [0]
    rank.train(3)
    rank.affordable = 3
    rank.wait(RETRY_TICKS)
    rank.miss()
    assert (len(rank.memory), rank.core.allocator.denial(0), rank.core.allocator.ranks_short_of_memory()) == (3, "", [])


def test_rank_without_a_process_keeps_only_its_verified_slots() -> None:
    rank = started()
    rank.process_dies(0)
    rank.wait(2 * IDLE_LINGER_TICKS)
    assert len(rank.memory) == 2, "a process may still have the slots pinned"
    rank.wait(IDLE_LINGER_TICKS + 1, idle=True)
    assert rank.memory == {slot.index for slot in rank.core.tables[0].verified_slots()} != set()
