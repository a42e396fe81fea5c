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


def test_a_duplicate_reply_does_not_acknowledge_a_newer_replication_report() -> None:
    job = Job()
    first = job.step(1)
    (first_report,) = reports(job.node.copied(0, first, {}).actions)
    reply = job.deliver(first_report)
    job.node.apply_reply(reply)
    second = job.step(2)
    (lost,) = reports(job.node.copied(0, second, {}).actions)
    job.node.apply_reply(reply)
    resent = [report for report in reports(job.node.resend().actions) if report.tier == "peer"]
    assert [report.shard.checkpoint for report in resent] == [lost.shard.checkpoint] == [second]


def test_replication_reports_of_an_earlier_attempt_are_fenced() -> None:
    job = Job()
    (late,) = reports(job.node.copied(0, job.step(1), {}).actions)
    job.start()
    replicating = job.step(2)
    for step in (1, 2):
        old = replace(late, shard=replace(late.shard, step=step))
        assert job.deliver(old).verdict is Verdict.FENCED
    assert (job.coordinator.peer, job.coordinator.view.replicating) == (None, replicating)


def test_the_restored_step_is_replicated_until_the_attempt_commits_a_new_one() -> None:
    """A replacement node holds no replicas of the other nodes' shards, and one of those nodes may fail next."""
    job = Job()
    first = job.step(1)
    for completes in (True, False):
        job.start()
        (message,) = [
            command for command in job.node.restored(0, job.token).actions if isinstance(command, SendRestored)
        ]
        job.coordinator.restored(message.restored, 0.0)
        (command,) = [o for o in job.node.apply_view(job.coordinator.view).actions if isinstance(o, StartReplication)]
        assert (command.token, command.checkpoint, [one.checkpoint for one in command.shards]) == (
            job.token,
            first,
            [first],
        )
        if completes:
            (report,) = reports(job.node.copied(0, first, {}).actions)
            assert (job.deliver(report).verdict, job.coordinator.peer) == (Verdict.COMMITTED, first)
    assert job.step(2) == job.coordinator.view.replicating


def test_a_failed_replication_of_the_restored_step_is_retried() -> None:
    """The attempt's first new step may take minutes."""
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


def test_the_restored_step_is_replicated_again_after_a_rollback() -> None:
    """A manual rollback abandons the newer step that was already replicated."""
    job = Job()
    first = job.step(1)
    (report,) = reports(job.node.copied(0, first, {}).actions)
    job.deliver(report)
    second = job.step(2)
    (report,) = reports(job.node.copied(0, second, {}).actions)
    job.deliver(report)
    assert job.coordinator.peer == second
    job.start(first)
    job.load()
    assert (job.coordinator.peer, job.coordinator.view.replicating) == (None, first)
    (report,) = reports(job.node.copied(0, first, {}).actions)
    job.deliver(report)
    job.node.apply_view(job.coordinator.view)
    assert job.node.newest_replicated == job.coordinator.view.replicated == ReplicatedCheckpoint(first, 2)


def test_replication_of_the_restored_step_resumes_when_a_lost_node_rejoins() -> None:
    """The node was declared lost during the replication, but has kept its memory."""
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
def test_the_restored_step_is_replicated_from_the_current_node_of_each_rank(order: tuple[int, ...]) -> None:
    """Ranks have moved. Their former nodes still hold their shards, and report before or after the current nodes."""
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
    assert core._committed_shard_nodes == {rank: (f"n{rank}", NODE) for rank in range(3)}
    assert CommitWithdrawn(first, (1,), "node n1 is lost: silent") in core.node_lost("n1", NODE, "silent").actions


def test_the_replicated_step_and_its_attempt_survive_restarts() -> None:
    """Covers a restarted coordinator, a wiped coordinator and a restarted daemon. Outdated updates are ignored."""
    job = Job()
    first = job.step(1)
    for epoch in (1, 2, 3):
        if epoch > 1:
            job.start()
            job.load()
        (report,) = reports(job.node.copied(0, first, {}).actions)
        before = job.coordinator.view
        job.deliver(report)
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
        rebuilt, _ = NodeStateMachine.rebuild("job", "n0", NODE, history=job.node.history, records=journal, headers={})
        assert rebuilt.newest_replicated == view.replicated


def test_a_restarted_daemon_remembers_which_ranks_restored_in_this_attempt() -> None:
    """A trainer reports its restore only once. Without that, its shard has no replica until the first new step."""
    job = Job()
    first = job.step(1)
    journals = []
    for _ in range(2):
        job.start()
        (message,) = [
            command for command in job.node.restored(0, job.token).actions if isinstance(command, SendRestored)
        ]
        job.coordinator.restored(message.restored, 0.0)
        journals.append(job.node.loaded_records())
    table = job.node.tables[0]
    headers = {(0, one.index): SlotHeaderInfo(one.state, one.generation, one.shard, WRITER) for one in table}
    for journal, ranks in zip(journals, (0, 1), strict=True):  # the first is from the previous attempt
        records = [*journal, *table_records(table)]
        rebuilt, _ = NodeStateMachine.rebuild(
            "job", "n0", NODE, history=job.node.history, records=records, headers=headers
        )
        assert rebuilt.participates_in(job.token) == bool(ranks)
        actions = rebuilt.joined(job.coordinator.view).actions
        assert [command.restored.checkpoint for command in actions if isinstance(command, SendRestored)] == [
            first
        ] * ranks
        (command,) = [command for command in actions if isinstance(command, StartReplication)]
        assert [shard.checkpoint for shard in command.shards] == [first] * ranks


def test_a_shard_damaged_during_replication_is_reported_as_a_failed_replication() -> None:
    """Otherwise the job would wait for the step, and keep its slots, for the rest of the attempt."""
    job = Job()
    checkpoint = job.step(1)
    job.node.damaged(0, checkpoint, "a bit flipped")
    job.step(2)
    effects = job.node.resend()
    assert [command.step for command in effects.actions if isinstance(command, SendReplicationFailed)] == [1]


def test_a_replica_holder_learns_the_replicated_step_with_or_without_a_view() -> None:
    job = Job()
    first = job.step(1)
    (report,) = reports(job.node.copied(0, first, {}).actions)
    job.node.apply_reply(job.deliver(report))
    job.step(2)
    for has_joined in (True, False):  # False: its daemon has just started
        holder = NodeStateMachine("job", "n1", NODE, history=History.replay(job.coordinator.history.to_records()))
        if has_joined:
            holder.joined(replace(job.coordinator.view, replicated=None))
        holder.learn_replicated(ReplicatedCheckpoint(first, 1))
        assert holder.newest_replicated == ReplicatedCheckpoint(first, 1)


def test_a_replicating_step_is_kept_until_a_new_coordinator_publishes_a_commit() -> None:
    """The replication may have completed, and other nodes may already have dropped the previous replicated step."""
    job = Job()
    checkpoint = job.step(1)
    job.step(2)
    view = job.coordinator.view
    assert view.replicating == CheckpointId(1, 1)
    new = replace(view, store=next_incarnation(STORE, 3), replicating=None, committed=None)
    job.node.apply_view(new)
    assert job.node.find_slot(0, checkpoint) is not None
    job.node.apply_view(replace(new, version=new.version + 1, committed=view.committed))  # still not replicated
    assert job.node.find_slot(0, checkpoint) is None


@pytest.mark.parametrize(
    ("held", "replicated_id", "expected"),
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
def test_a_new_replica_never_overwrites_the_newest_replicated_step(
    held: dict[int, tuple[int, int]], replicated_id: tuple[int, int] | None, expected: int
) -> None:
    history = History()
    history.merge(
        [
            EpochMetadata(FencingToken(1, "1" * 32), 1, None),
            EpochMetadata(FencingToken(2, "2" * 32), 1, CheckpointId(1, 3)),
        ]
    )
    stored = {at: CheckpointId(*one) for at, one in held.items()}
    replicated = ReplicatedCheckpoint(CheckpointId(*replicated_id), 2) if replicated_id is not None else None
    assert choose_buffer(stored, (), replicated, history) == expected
    assert choose_buffer(stored, (1 - expected,), replicated, history) is None


def test_replicas_are_obsolete_once_a_newer_step_is_replicated_elsewhere() -> None:
    old, new = CheckpointId(1, 3), CheckpointId(1, 5)
    assert are_obsolete([old], new)
    assert not are_obsolete([old, new], new)
    assert not are_obsolete([old], None)
