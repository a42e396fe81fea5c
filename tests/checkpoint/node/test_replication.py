"""Peer replication: handling of late messages and the choice of replica buffers."""

from __future__ import annotations

from dataclasses import replace
from itertools import permutations

import msgpack
import pytest

from baftd.checkpoint.commit.events import CommitPolicy, CommitWithdrawn
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.commit.peer import RESUME_RETRY_SECONDS
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, next_incarnation
from baftd.checkpoint.model.metadata import EpochMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.reports import RestoreReport, Verdict
from baftd.checkpoint.node.commands import (
    SendReplicationFailed,
    SendRestored,
    StartReplication,
)
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.slots import SlotHeaderInfo, table_records
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.redundancy.replica_buffers import are_obsolete, choose_buffer
from baftd.wire.records import inventory_record, read_inventory
from tests.checkpoint.replication_harness import NODE, STORE, WRITER, Job, reports


def test_a_late_answer_about_older_copies_answers_nothing_else() -> None:
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).actions)
    answer = job.say(said)
    job.node.apply_reply(answer)
    second = job.step(2)
    (lost,) = reports(job.node.copied(0, second, {}).actions)
    job.node.apply_reply(answer)
    again = [report for report in reports(job.node.resend().actions) if report.tier == "peer"]
    assert [report.shard.checkpoint for report in again] == [lost.shard.checkpoint] == [second]


def test_copies_of_an_earlier_start_count_for_nothing() -> None:
    job = Job()
    (late,) = reports(job.node.copied(0, job.step(1), {}).actions)
    job.start()
    copying = job.step(2)
    for step in (1, 2):
        old = replace(late, shard=replace(late.shard, step=step))
        assert job.say(old).verdict is Verdict.FENCED
    assert (job.coordinator.peer, job.coordinator.view.replicating) == (None, copying)


def test_what_a_start_begins_from_is_copied_until_it_has_a_step_of_its_own() -> None:
    """A node that is new holds no copies of the others' shards: one of them may be the next that is lost."""
    job = Job()
    first = job.step(1)
    for ends in (True, False):
        job.start()
        (said,) = [order for order in job.node.restored(0, job.token).actions if isinstance(order, SendRestored)]
        job.coordinator.restored(said.restored, 0.0)
        (order,) = [o for o in job.node.apply_view(job.coordinator.view).actions if isinstance(o, StartReplication)]
        assert (order.token, order.checkpoint, [one.checkpoint for one in order.shards]) == (job.token, first, [first])
        if ends:
            (report,) = reports(job.node.copied(0, first, {}).actions)
            assert (job.say(report).verdict, job.coordinator.peer) == (Verdict.COMMITTED, first)
    assert job.step(2) == job.coordinator.view.replicating


def test_what_a_start_begins_from_is_tried_again() -> None:
    """The first step of its own may take minutes."""
    job = Job()
    first = job.step(1)
    job.start()
    job.load()
    core = job.coordinator
    for pause in (0.0, 60.0):
        now = 100.0 + pause
        assert core.view.replicating == first
        core.copy_failed(job.token, 1, 0, "a node was away", pause, now)
        assert core.view.replicating is None
        wait = core.next_tick(now)
        assert wait == max(RESUME_RETRY_SECONDS, pause)
        core.tick(now + wait - 0.1)
        assert core.view.replicating is None
        core.tick(now + wait)
    assert core.view.replicating == first


def test_an_older_step_that_a_start_begins_from_is_copied() -> None:
    """Somebody has gone back by hand: what was safe before counts for nothing."""
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).actions)
    job.say(said)
    second = job.step(2)
    (said,) = reports(job.node.copied(0, second, {}).actions)
    job.say(said)
    assert job.coordinator.peer == second
    job.start(first)
    job.load()
    assert (job.coordinator.peer, job.coordinator.view.replicating) == (None, first)
    (said,) = reports(job.node.copied(0, first, {}).actions)
    job.say(said)
    job.node.apply_view(job.coordinator.view)
    assert job.node.newest_replicated == job.coordinator.view.replicated == ReplicatedCheckpoint(first, 2)


def test_a_node_that_was_away_answers_for_what_the_start_begins_from_again() -> None:
    """It was taken for lost while that was being copied, and has kept its memory."""
    core, first = JobCoordinator("job", store=STORE, policy=CommitPolicy(copies=True)), CheckpointId(1, 1)
    for epoch, parent in enumerate((None, first)):
        plan = RestorePlan(parent, None, 0, 2, {}, (), 1)
        core.open_epoch(f"{epoch + 1:032x}", plan, world=2, expected=epoch, now=0.0)
    assert core.token is not None

    def load(rank: int) -> None:
        assert core.token is not None
        core.join(f"n{rank}", NODE, None, 0.0)
        core.restored(RestoreReport(STORE, f"n{rank}", NODE, core.token, rank, first, (rank,)), 0.0)

    load(0)
    load(1)
    assert (core.view.replicating, core.is_intact) == (first, True)
    core.node_lost("n1", NODE, "silent")
    core.copy_failed(core.token, 1, 0, "n1 does not answer", 0.0, 0.0)
    core.tick(RESUME_RETRY_SECONDS)
    assert (core.view.replicating, core.is_intact) == (None, False)
    load(1)
    core.tick(RESUME_RETRY_SECONDS)
    assert (core.view.replicating, core.is_intact) == (first, True)


@pytest.mark.parametrize("order", list(permutations(range(3))), ids=str)
def test_what_a_start_begins_from_is_copied_whoever_has_it_from_before(order: tuple[int, ...]) -> None:
    """Ranks have moved to other nodes. Those they have left still hold their shards, and say so before or after the
    nodes on which they are now."""
    core, first = JobCoordinator("job", store=STORE, policy=CommitPolicy(copies=True)), CheckpointId(1, 1)
    for epoch, parent in enumerate((None, first)):
        plan = RestorePlan(parent, None, 0, 3, {}, (), 1)
        core.open_epoch(f"{epoch + 1:032x}", plan, world=3, expected=epoch, now=0.0)
    assert core.token is not None
    for rank in order:
        core.join(f"n{rank}", NODE, None, 0.0)
        held = tuple({rank, (rank + 1) % 3})
        core.restored(RestoreReport(STORE, f"n{rank}", NODE, core.token, rank, first, held), 0.0)
    assert (core.view.committed, core.view.replicating) == (first, first)
    assert core.shard_nodes == {rank: (f"n{rank}", NODE) for rank in range(3)}
    assert CommitWithdrawn(first, (1,), "node n1 is lost: silent") in core.node_lost("n1", NODE, "silent").actions


def test_everybody_learns_which_start_had_the_copies_made() -> None:
    """A coordinator that comes back, one that was wiped, and a daemon that comes back; older word changes nothing."""
    job = Job()
    first = job.step(1)
    for epoch in (1, 2, 3):
        if epoch > 1:
            job.start()
            job.load()
        (report,) = reports(job.node.copied(0, first, {}).actions)
        before = job.coordinator.view
        job.say(report)
        view = job.coordinator.view
        assert (view.replicated, view.is_replicated_by_current_attempt, before.is_replicated_by_current_attempt) == (
            ReplicatedCheckpoint(first, epoch),
            True,
            False,
        )
        job.node.apply_view(view)
        assert job.node.learn_replicated(ReplicatedCheckpoint(first, epoch - 1)) == Effects()
        assert job.node.newest_replicated == view.replicated

        records, inventory = job.coordinator.to_records(), job.node.inventory()
        assert (
            JobCoordinator.replay("job", records, store=STORE, policy=CommitPolicy(copies=True)).view.replicated
            == view.replicated
        )
        wiped = JobCoordinator("job", store=STORE, policy=CommitPolicy(copies=True))
        wiped.join("n0", NODE, read_inventory(msgpack.packb(inventory_record(inventory))), 0.0)
        assert wiped.view.replicated == view.replicated
        journal = [job.node.replicated_record()]
        again, _ = NodeStateMachine.rebuild("job", "n0", NODE, history=job.node.history, records=journal, headers={})
        assert again.newest_replicated == view.replicated


def test_a_daemon_that_comes_back_knows_who_has_loaded() -> None:
    """Its process says so once, and the first step may take minutes: until then nobody else has that rank's shard."""
    job = Job()
    first = job.step(1)
    journals = []
    for _ in range(2):
        job.start()
        (said,) = [order for order in job.node.restored(0, job.token).actions if isinstance(order, SendRestored)]
        job.coordinator.restored(said.restored, 0.0)
        journals.append(job.node.loaded_records())
    table = job.node.tables[0]
    headers = {(0, one.index): SlotHeaderInfo(one.state, one.generation, one.shard, WRITER) for one in table}
    for journal, ranks in zip(journals, (0, 1), strict=True):  # the first is of the start before
        records = [*journal, *table_records(table)]
        again, _ = NodeStateMachine.rebuild(
            "job", "n0", NODE, history=job.node.history, records=records, headers=headers
        )
        assert again.participates_in(job.token) == bool(ranks)
        told = again.joined(job.coordinator.view).actions
        assert [order.restored.checkpoint for order in told if isinstance(order, SendRestored)] == [first] * ranks
        (order,) = [order for order in told if isinstance(order, StartReplication)]
        assert [shard.checkpoint for shard in order.shards] == [first] * ranks


def test_a_shard_that_is_lost_while_it_is_copied_gives_the_step_up() -> None:
    """Else the step would be waited for, and its slots kept, for as long as the start trains."""
    job = Job()
    checkpoint = job.step(1)
    job.node.damaged(0, checkpoint, "a bit flipped")
    job.step(2)
    ready = job.node.resend()
    assert [order.step for order in ready.actions if isinstance(order, SendReplicationFailed)] == [1]


def test_who_keeps_copies_is_told_which_count() -> None:
    job = Job()
    first = job.step(1)
    (said,) = reports(job.node.copied(0, first, {}).actions)
    job.node.apply_reply(job.say(said))
    job.step(2)
    for heard in (True, False):  # or its daemon has just started
        keeper = NodeStateMachine("job", "n1", NODE, history=History.replay(job.coordinator.history.to_records()))
        if heard:
            keeper.joined(replace(job.coordinator.view, replicated=None))
        keeper.learn_replicated(ReplicatedCheckpoint(first, 1))
        assert keeper.newest_replicated == ReplicatedCheckpoint(first, 1)


def test_what_was_copied_when_the_coordinator_was_lost_is_kept() -> None:
    """It may have become safe, and other nodes may have heard that and have given up what was before."""
    job = Job()
    checkpoint = job.step(1)
    job.step(2)
    view = job.coordinator.view
    assert view.replicating == CheckpointId(1, 1)
    new = replace(view, store=next_incarnation(STORE, 3), replicating=None, committed=None)
    job.node.apply_view(new)
    assert job.node.find_slot(0, checkpoint) is not None
    job.node.apply_view(replace(new, version=new.version + 1, committed=view.committed))  # nobody has heard so
    assert job.node.find_slot(0, checkpoint) is None


@pytest.mark.parametrize(
    ("held", "safe", "place"),
    [
        ({}, None, 0),
        ({0: (2, 4)}, (2, 4), 1),
        ({0: (2, 4), 1: (2, 5)}, (2, 4), 1),
        ({0: (2, 5), 1: (2, 4)}, (2, 4), 0),
        ({0: (2, 5), 1: (2, 4)}, None, 1),
        ({0: (1, 3), 1: (1, 9)}, None, 1),
    ],
    ids=["empty", "beside", "newer than safe", "the other way", "the oldest", "abandoned first"],
)
def test_a_new_copy_never_takes_the_place_of_what_counts(
    held: dict[int, tuple[int, int]], safe: tuple[int, int] | None, place: int
) -> None:
    history = History()
    history.merge(
        [
            EpochMetadata(FencingToken(1, "1" * 32), 1, None),
            EpochMetadata(FencingToken(2, "2" * 32), 1, CheckpointId(1, 3)),
        ]
    )
    lying = {at: CheckpointId(*one) for at, one in held.items()}
    counts = ReplicatedCheckpoint(CheckpointId(*safe), 2) if safe is not None else None
    assert choose_buffer(lying, (), counts, history) == place
    assert choose_buffer(lying, (1 - place,), counts, history) is None


def test_copies_go_when_the_newest_ones_lie_elsewhere() -> None:
    old, new = CheckpointId(1, 3), CheckpointId(1, 5)
    assert are_obsolete([old], new)
    assert not are_obsolete([old, new], new)
    assert not are_obsolete([old], None)
