"""Contract tests for every coordinator. To add an implementation, add its factory to `FACTORIES`.

Each test drives the interface as a daemon does: join, plan, open an epoch, report, skip and finish. Tests reopen the
coordinator to check that decisions were stored before they were announced.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from baftd.checkpoint.commit.cadence import CADENCE_MARGIN
from baftd.checkpoint.commit.events import (
    ApplyRetention,
    CheckpointCommitted,
    CheckpointQuarantined,
    CommitPolicy,
    JobFinished,
    PublishView,
    StepAborted,
    WriteManifest,
)
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.history import BadSource, EpochConflict
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardInventory, ShardMetadata
from baftd.checkpoint.model.reports import CoordinatorReply, RestoreReport, ShardReport, SkipReport, Verdict
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import SendPersistFailed, SendReplicationFailed
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.coordination.calls import Finish, ManifestWritten, Propose, ReplicateNow, WantDurable, WantOlder
from baftd.coordination.interface import Coordinator
from baftd.errors import Fenced, NothingRestorable, TryAgain, UsageError
from baftd.memory.journal import FileOps
from tests.coordination.stage import (
    INSTANCE_ID,
    NODE,
    Stage,
    begin,
    in_process,
    inventory_of,
    report,
    run,
    send_report,
    shard,
)


async def propose(coordinator: Coordinator, token: FencingToken, proposal: CadenceProposal) -> JobView:
    await coordinator.submit("gpt", Propose(token, INSTANCE_ID, proposal))
    return await coordinator.view("gpt")


def test_a_step_is_committed_when_every_rank_has_reported(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 2)
        assert token == FencingToken(1, "a" * 32)
        first = await send_report(coordinator, report(stage, token, 0, 1, 2))
        assert first.verdict is Verdict.PENDING
        assert stage.events_of(CheckpointCommitted) == []
        second = await send_report(coordinator, report(stage, token, 1, 1, 2))
        assert second.verdict is Verdict.COMMITTED
        assert [c.checkpoint for c in stage.events_of(CheckpointCommitted)] == [CheckpointId(1, 1)]
        assert stage.view.committed == CheckpointId(1, 1)
        again = await send_report(coordinator, report(stage, token, 1, 1, 2))
        assert again.verdict is Verdict.COMMITTED
        assert len(stage.events_of(CheckpointCommitted)) == 1
        await coordinator.close()

    run(scenario())


def test_a_skip_by_one_rank_aborts_the_step(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 2)
        await send_report(coordinator, report(stage, token, 0, 3, 2))
        skipped = SkipReport(stage.view.store, NODE, INSTANCE_ID, token, 1, 3, "torn", 3, ())
        answer = await send_report(coordinator, skipped)
        assert answer.verdict is Verdict.DEAD
        assert [aborted.checkpoint for aborted in stage.events_of(StepAborted)] == [CheckpointId(1, 3)]
        late = await send_report(coordinator, report(stage, token, 1, 3, 2))
        assert late.verdict is not Verdict.COMMITTED
        assert stage.events_of(CheckpointCommitted) == []
        await coordinator.close()

    run(scenario())


def test_a_shard_that_follows_a_skip_gets_its_reason(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 3)
        await send_report(coordinator, SkipReport(stage.view.store, NODE, INSTANCE_ID, token, 1, 3, "torn", 3, ()))
        for rank in (0, 2):
            reply = await send_report(coordinator, report(stage, token, rank, 3, 3))
            assert (reply.verdict, reply.detail) == (Verdict.DEAD, "rank 1: torn")
        await coordinator.close()

    run(scenario())


def test_a_fencing_epoch_opens_once_survives_a_crash_and_fences_older_tokens(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        same = await begin(coordinator, "a" * 32, 1)
        assert same == token
        plan = await coordinator.plan("gpt", [inventory_of()], world=1, fresh=True)
        with pytest.raises(EpochConflict):
            await coordinator.open_epoch("gpt", "b" * 32, plan, world=1, expected=0)
        # No close: the daemon is killed.
        other = await stage.open()
        assert (await other.history("gpt")).token == token
        assert list(await other.jobs()) == ["gpt"]
        newer = await begin(other, "b" * 32, 1, fresh=True)
        assert newer.epoch == 2
        stale = await send_report(other, report(stage, token, 0, 5, 1))
        assert stale.verdict is Verdict.FENCED
        with pytest.raises(Fenced):
            await other.submit("gpt", Finish(token, 0, 5))
        await other.close()
        await coordinator.close()

    run(scenario())


def test_no_fencing_epoch_opens_while_the_disk_is_full(stage: Stage) -> None:
    if stage.make is not in_process:
        pytest.skip("the server's disk is its own")

    class Full(FileOps):
        full = True

        def write(self, fd: int, data: bytes) -> int:
            if self.full:
                raise OSError(28, "No space left on device")
            return super().write(fd, data)

    async def scenario() -> None:
        stage.ops = Full()
        coordinator = await stage.open()
        with pytest.raises(Exception, match="No space left"):
            await begin(coordinator, "a" * 32, 1)
        assert not [event for event in stage.events_of(PublishView) if event.view.token is not None]
        Full.full = False
        token = await begin(coordinator, "a" * 32, 1)
        assert token.epoch == 1
        restarted = await stage.open()
        assert (await restarted.history("gpt")).token == token
        await restarted.close()
        await coordinator.close()

    run(scenario())


@pytest.mark.parametrize("is_durable", [False, True])
def test_an_epoch_can_open_with_a_durable_parent(stage: Stage, is_durable: bool) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 2)
        found = inventory_of(*(shard(token, rank, 4, 2) for rank in range(2)), highest=4)
        plan = replace(await coordinator.plan("gpt", [found], world=2), is_durable=is_durable)
        view = await coordinator.open_epoch("gpt", "b" * 32, plan, world=2, expected=1)
        expected = CheckpointId(1, 4) if is_durable else None
        assert view.durable == expected
        restarted = await stage.open()
        assert (await restarted.view("gpt")).durable == expected
        await restarted.close()
        await coordinator.close()

    run(scenario())


def test_the_plan_uses_the_newest_complete_step_and_falls_back_after_a_bad_source(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 2)
        complete = [shard(token, rank, 4, 2) for rank in range(2)]
        incomplete = shard(token, 0, 5, 2)
        found = inventory_of(*complete, incomplete, highest=5)
        plan = await coordinator.plan("gpt", [found], world=2)
        assert plan.checkpoint == CheckpointId(1, 4)
        assert plan.highest_step - plan.step == 1
        assert "step 5" in plan.passed_over[0]
        newer = await begin(coordinator, "b" * 32, 2, found)
        assert stage.view.lineage[0].parent == CheckpointId(1, 4)
        # The bad source is recorded, so planning fails unless there is an older checkpoint.
        await coordinator.source_failed("gpt", newer, BadSource(CheckpointId(1, 4), 1, "memory", NODE, "a bit flipped"))
        with pytest.raises(NothingRestorable, match="had reached step 5"):
            await coordinator.plan("gpt", [found], world=2)
        older = inventory_of(*complete, *(shard(token, rank, 2, 2) for rank in range(2)))
        plan = await coordinator.plan("gpt", [older], world=2)
        assert plan.checkpoint == CheckpointId(1, 2)
        view = await coordinator.reparent("gpt", newer, plan)
        assert view.lineage[0].parent == CheckpointId(1, 2)
        await coordinator.close()
        restarted = await stage.open()
        history = await restarted.history("gpt")
        assert history.head is not None
        assert history.head.parent == CheckpointId(1, 2)
        assert history.bad_sources
        assert history.is_abandoned(CheckpointId(1, 4))
        await restarted.close()

    run(scenario())


def test_a_new_world_size_requires_reshard_and_commits_once_all_saved_shards_are_held(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 3)
        complete = [shard(token, rank, 4, 3) for rank in range(3)]
        older = [shard(token, rank, 2, 3) for rank in range(3)]
        found = inventory_of(*complete, *older, highest=4)
        with pytest.raises(
            UsageError, match=r"step 4 \(fencing epoch 1\) was saved by 3 ranks, but the job now has 2 ranks"
        ):
            await coordinator.plan("gpt", [found], world=2)
        plan = await coordinator.plan("gpt", [found], world=2, reshard=True)
        assert (plan.checkpoint, plan.world, len(plan.sources)) == (CheckpointId(1, 4), 3, 3)
        newer = await begin(coordinator, "b" * 32, 2, found, reshard=True)
        head = stage.view.lineage[0]
        assert (head.world, head.parent, stage.view.restored) == (2, CheckpointId(1, 4), CheckpointId(1, 4))

        async def loaded(rank: int, held: tuple[int, ...], step: int = 4) -> Verdict:
            message = RestoreReport(stage.view.store, NODE, INSTANCE_ID, newer, rank, CheckpointId(1, step), held)
            return (await send_report(coordinator, message)).verdict

        assert await loaded(0, (0, 1)) is Verdict.PENDING
        assert await loaded(1, (0, 1), step=2) is Verdict.REFUSED
        assert await loaded(2, (2,)) is Verdict.REFUSED
        # Both ranks have loaded the checkpoint, but one of its three shards is in no node's memory.
        assert await loaded(1, (0, 1)) is Verdict.PENDING
        assert stage.view.committed is None
        assert await loaded(1, (2,)) is Verdict.COMMITTED
        assert (stage.view.committed, stage.view.restored) == (CheckpointId(1, 4), CheckpointId(1, 4))
        for rank in range(2):
            await send_report(coordinator, report(stage, newer, rank, 5, 2))
        assert (stage.view.committed, stage.view.restored) == (CheckpointId(2, 5), None)
        # The lineage survives a daemon crash.
        restarted = await stage.open()
        history = await restarted.history("gpt")
        assert history.head is not None
        assert (history.head.world, history.head.parent) == (2, CheckpointId(1, 4))
        await restarted.close()
        await coordinator.close()

    run(scenario())


def test_a_job_that_has_trained_restarts_from_step_zero_only_with_fresh(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 7, 1))
        with pytest.raises(NothingRestorable, match="had reached step 7"):
            await coordinator.plan("gpt", [inventory_of()], world=1)
        plan = await coordinator.plan("gpt", [inventory_of()], world=1, fresh=True)
        assert plan.step == 0
        await coordinator.close()

    run(scenario())


def test_an_empty_store_recovers_the_lineage_from_a_node_inventory(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = FencingToken(6, "c" * 32)
        epoch = EpochMetadata(token, 1, CheckpointId(4, 90))
        found = inventory_of(shard(token, 0, 99, 1), epochs=(epoch,), highest=100)
        joined = await coordinator.join("gpt", found)
        assert joined.accepted
        assert joined.view.token == token
        newer = await begin(coordinator, "d" * 32, 1, found)
        assert newer.epoch == 7
        assert stage.view.lineage[0].parent == CheckpointId(6, 99)
        await coordinator.close()

    run(scenario())


def test_quarantine_survives_a_restart(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        await begin(coordinator, "a" * 32, 1)
        known = ShardInventory(NODE, INSTANCE_ID, (), quarantined=((CheckpointId(1, 3), "its digest is wrong"),))
        await coordinator.join("gpt", known)
        restarted = await stage.open()
        assert (await restarted.history("gpt")).quarantined == {CheckpointId(1, 3): "its digest is wrong"}
        await restarted.close()
        await coordinator.close()

    run(scenario())


def test_replicas_that_differ_are_not_committed(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 2)
        for rank in range(2):
            same = report(stage, token, rank, 1, 2)
            metadata = ShardMetadata(**{**same.shard.__dict__, "replicas": ((b"key", b"%d" % rank),)})
            answer = await send_report(
                coordinator, ShardReport(stage.view.store, NODE, INSTANCE_ID, metadata, "memory", 1, (1,))
            )
        assert answer.verdict is Verdict.QUARANTINED
        (bad,) = stage.events_of(CheckpointQuarantined)
        assert {rank for rank, _ in bad.ranks} == {0, 1}
        assert stage.events_of(CheckpointCommitted) == []
        await coordinator.close()

    run(scenario())


def test_parent_that_is_written_in_place_becomes_durable(stage: Stage) -> None:
    stage.policy = CommitPolicy(durable=True)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        parent = CheckpointId(1, 3)
        await coordinator.open_epoch("gpt", "b" * 32, RestorePlan(parent, token, 3, 1, {}, (), 3), world=1, expected=1)
        await coordinator.submit("gpt", ManifestWritten(CheckpointId(1, 2)))
        assert stage.view.durable is None
        for _ in range(2):
            await coordinator.submit("gpt", ManifestWritten(parent))
        assert stage.view.durable == parent
        assert len(stage.events_of(CheckpointCommitted)) == len(stage.events_of(ApplyRetention)) == 1
        await coordinator.close()

    run(scenario())


@pytest.mark.parametrize(("last_step", "tier"), [(3, "durable"), (4, "memory")])
def test_a_resharded_job_is_durable_only_if_it_trains_nothing(stage: Stage, last_step: int, tier: str) -> None:
    stage.policy = CommitPolicy(durable=True, durable_steps=3)

    async def scenario() -> None:
        coordinator = await stage.open()
        first = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, first, 0, 3, 1))
        await send_report(coordinator, report(stage, first, 0, 3, 1, "durable"))
        await coordinator.submit("gpt", ManifestWritten(CheckpointId(1, 3)))
        found = inventory_of(shard(first, 0, 3, 1), highest=3)
        second = await begin(coordinator, "b" * 32, 2, found, reshard=True)
        await coordinator.submit("gpt", Finish(second, 0, 3))
        await coordinator.submit("gpt", Finish(second, 1, last_step))
        outcomes = [(event.checkpoint, event.tier) for event in stage.events_of(JobFinished)]
        await coordinator.close()
        assert outcomes == [(CheckpointId(1, 3), tier)]
        assert stage.view.finished == (tier == "durable")

    run(scenario())


def test_durable_writes_start_by_step_count_on_request_and_at_finish(stage: Stage) -> None:
    stage.policy = CommitPolicy(durable=True, durable_steps=3)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        for step in (1, 2, 3):
            await send_report(coordinator, report(stage, token, 0, step, 1))
        assert stage.view.persist == (3,)
        await send_report(coordinator, report(stage, token, 0, 3, 1, "durable"))
        (command,) = stage.events_of(WriteManifest)
        assert (command.checkpoint, command.node, len(command.parts)) == (CheckpointId(1, 3), NODE, 1)
        assert stage.view.durable is None
        await coordinator.submit("gpt", ManifestWritten(command.checkpoint))
        assert stage.view.durable == CheckpointId(1, 3)
        assert stage.events_of(ApplyRetention)
        await send_report(coordinator, report(stage, token, 0, 4, 1))
        assert stage.view.persist == ()
        await coordinator.submit("gpt", WantDurable(token, 4))
        assert stage.view.persist == (4,)
        await coordinator.submit("gpt", SendPersistFailed(token, 4, 0, "disk full"))
        assert stage.view.persist == ()
        await coordinator.submit("gpt", Finish(token, 0, 4))
        assert stage.view.persist == (4,)
        await send_report(coordinator, report(stage, token, 0, 4, 1, "durable"))
        await coordinator.submit("gpt", ManifestWritten(CheckpointId(1, 4)))
        (finished,) = stage.events_of(JobFinished)
        assert (finished.checkpoint, finished.tier) == (CheckpointId(1, 4), "durable")
        assert stage.view.finished
        restarted = await stage.open()
        assert (await restarted.view("gpt")).durable == CheckpointId(1, 4)
        await restarted.close()
        await coordinator.close()

    run(scenario())


def test_a_requested_durable_write_starts_when_the_older_write_fails(stage: Stage) -> None:
    """The requester may be blocked until its step is durable, so the write cannot wait for another commit."""
    stage.policy = CommitPolicy(durable=True, durable_steps=3)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        for step in (3, 4):
            await send_report(coordinator, report(stage, token, 0, step, 1))
        assert stage.view.persist == (3,)
        await coordinator.submit("gpt", WantDurable(token, 4))
        assert stage.view.persist == (3,)
        await coordinator.submit("gpt", SendPersistFailed(token, 3, 0, "the store does not answer"))
        assert stage.view.persist == (4,)
        await coordinator.submit("gpt", SendPersistFailed(token, 4, 0, "the store does not answer"))
        assert stage.view.persist == ()
        await coordinator.close()

    run(scenario())


def test_a_durable_write_is_replaced_only_while_unfinished_and_by_a_committed_step(stage: Stage) -> None:
    stage.policy = CommitPolicy(durable=True, durable_steps=3)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 3, 1))
        await coordinator.submit("gpt", WantDurable(token, 4, replace=True))
        await send_report(coordinator, report(stage, token, 0, 4, 1))
        assert stage.view.persist == (3,)
        await coordinator.submit("gpt", WantDurable(token, 4, replace=True))
        assert stage.view.persist == (4,)
        await send_report(coordinator, report(stage, token, 0, 4, 1, "durable"))
        await send_report(coordinator, report(stage, token, 0, 5, 1))
        await coordinator.submit("gpt", WantDurable(token, 5, replace=True))
        assert stage.view.persist == (4,)
        await coordinator.close()

    run(scenario())


def test_an_older_step_is_written_next_and_does_not_become_the_newest(stage: Stage) -> None:
    stage.policy = CommitPolicy(durable=True, durable_steps=3)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        for step in (2, 3, 6):
            await send_report(coordinator, report(stage, token, 0, step, 1))
        await coordinator.submit("gpt", WantOlder(token, CheckpointId(token.epoch, 2)))
        for step, following in ((3, 2), (2, 6)):
            assert stage.view.persist == (step,)
            await send_report(coordinator, report(stage, token, 0, step, 1, "durable"))
            await coordinator.submit("gpt", ManifestWritten(CheckpointId(token.epoch, step)))
            assert (stage.view.durable, stage.view.persist) == (CheckpointId(token.epoch, 3), (following,))
        await coordinator.close()

    run(scenario())


def test_a_durable_write_starts_when_its_time_interval_has_passed(stage: Stage) -> None:
    stage.policy = CommitPolicy(durable=True, durable_seconds=60.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        wait = await coordinator.tick()
        assert wait is not None
        assert 0 < wait <= 60
        stage.now = 61.0
        await coordinator.tick()
        assert stage.view.persist == (1,)
        await coordinator.close()

    run(scenario())


def test_the_durable_interval_keeps_running_across_attempts(stage: Stage) -> None:
    """Each attempt is shorter than the interval between durable writes."""
    stage.policy = CommitPolicy(durable=True, durable_seconds=60.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        assert stage.view.persist == ()
        stage.now = 40.0
        token = await begin(coordinator, "b" * 32, 1, inventory_of(shard(token, 0, 1, 1)))
        await send_report(coordinator, report(stage, token, 0, 2, 1))
        assert stage.view.persist == ()
        stage.now = 80.0
        token = await begin(coordinator, "c" * 32, 1, inventory_of(shard(token, 0, 2, 1)))
        await send_report(coordinator, report(stage, token, 0, 3, 1))
        assert stage.view.persist == (3,)
        await coordinator.close()

    run(scenario())


def test_a_durable_write_interrupted_by_a_new_attempt_is_due_at_the_next_commit(stage: Stage) -> None:
    """Otherwise, a job whose attempts always end during a write would never get a durable checkpoint."""
    stage.policy = CommitPolicy(durable=True, durable_seconds=60.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        stage.now = 70.0
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        assert stage.view.persist == (1,)
        token = await begin(coordinator, "b" * 32, 1, inventory_of(shard(token, 0, 1, 1)))
        assert stage.view.persist == ()
        await send_report(coordinator, report(stage, token, 0, 2, 1))
        assert stage.view.persist == (2,)
        await coordinator.close()

    run(scenario())


def test_replication_of_the_newest_step_starts_without_another_commit(stage: Stage) -> None:
    """The step is committed before replication is due again, and then the ranks evaluate or hang."""
    stage.policy = CommitPolicy(copies=True, copies_seconds=30.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        assert stage.view.replicating == CheckpointId(1, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1, "peer"))
        await send_report(coordinator, report(stage, token, 0, 2, 1))
        assert (stage.view.peer, stage.view.replicating) == (CheckpointId(1, 1), None)
        wait = await coordinator.tick()
        assert stage.view.replicating is None
        assert wait is not None
        assert 0 < wait <= 30
        stage.now = 31.0
        await coordinator.tick()
        assert stage.view.replicating == CheckpointId(1, 2)
        await coordinator.close()

    run(scenario())


def test_quarantining_a_step_stops_its_replication_and_keeps_the_previous_replicas(stage: Stage) -> None:
    stage.policy = CommitPolicy(copies=True)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        for step, tier in ((1, "memory"), (1, "peer"), (2, "memory")):
            await send_report(coordinator, report(stage, token, 0, step, 1, tier))
        assert stage.view.replicating == CheckpointId(1, 2)
        known = ShardInventory(NODE, INSTANCE_ID, (), quarantined=((CheckpointId(1, 2), "its digest is wrong"),))
        await coordinator.join("gpt", known)
        late = await send_report(coordinator, report(stage, token, 0, 2, 1, "peer"))
        assert (late.verdict, late.view.peer, late.view.replicating) == (Verdict.DEAD, CheckpointId(1, 1), None)
        await send_report(coordinator, report(stage, token, 0, 3, 1))
        assert stage.view.replicating == CheckpointId(1, 3)
        await coordinator.close()

    run(scenario())


def test_replication_is_spaced_out_only_while_steps_are_committed(stage: Stage) -> None:
    stage.policy = CommitPolicy(copies=True, copies_seconds=2.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        replicated = []
        for step in range(1, 25):
            stage.now = float(step)
            await send_report(coordinator, report(stage, token, 0, step, 1))
            if stage.view.replicating is not None:
                replicated.append(step)
                done = report(stage, token, 0, step, 1, "peer")
                await send_report(coordinator, replace(done, place={"spacing": 10.0, "idle": 3.5}))
        assert replicated == [1, 11, 21]
        assert await coordinator.tick() == pytest.approx(3.5)
        stage.now = 27.5
        await coordinator.tick()
        assert stage.view.replicating == CheckpointId(1, 24)
        await coordinator.close()

    run(scenario())


def test_replicate_now_ignores_the_spacing_and_replaces_only_the_named_round(stage: Stage) -> None:
    stage.policy = CommitPolicy(copies=True, copies_seconds=30.0)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        await send_report(coordinator, report(stage, token, 0, 1, 1, "peer"))
        await send_report(coordinator, report(stage, token, 0, 2, 1))
        await coordinator.submit("gpt", ReplicateNow(replace(token, incarnation="b" * 32)))
        assert (await coordinator.view("gpt")).replicating is None
        await coordinator.submit("gpt", ReplicateNow(token))
        await send_report(coordinator, report(stage, token, 0, 3, 1))
        for instead_of, expected in ((0, 2), (1, 2), (2, 3), (3, 3)):
            await coordinator.submit("gpt", ReplicateNow(token, instead_of))
            assert (stage.view.peer, stage.view.replicating) == (CheckpointId(1, 1), CheckpointId(1, expected))
        await coordinator.close()

    run(scenario())


def test_failed_round_is_retried_until_a_newer_step_takes_its_place(stage: Stage) -> None:
    stage.policy = CommitPolicy(copies=True)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await send_report(coordinator, report(stage, token, 0, 1, 1))
        await coordinator.submit("gpt", SendReplicationFailed(token, 1, 0, "no memory", 10.0))
        assert await coordinator.tick() == pytest.approx(10.0)
        stage.now += 10.0
        await coordinator.tick()
        assert stage.view.replicating == CheckpointId(1, 1)
        await send_report(coordinator, report(stage, token, 0, 2, 1))
        assert stage.view.replicating == CheckpointId(1, 2)
        await coordinator.close()

    run(scenario())


def test_want_durable_without_a_tier_is_refused(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        with pytest.raises(UsageError, match="durable"):
            await coordinator.submit("gpt", WantDurable(token, 1))
        await coordinator.close()

    run(scenario())


def test_a_lease_is_exclusive_until_it_expires_or_is_released(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        await coordinator.lease("gpt", "one", 60)
        await coordinator.lease("gpt", "one", 60)
        with pytest.raises(TryAgain, match="one"):
            await coordinator.lease("gpt", "two", 60)
        await coordinator.release("gpt", "two")
        with pytest.raises(TryAgain):
            await coordinator.lease("gpt", "two", 60)
        stage.now = 100.0
        await coordinator.lease("gpt", "two", 60)
        await coordinator.release("gpt", "two")
        await coordinator.lease("gpt", "one", 60)
        await coordinator.close()

    run(scenario())


def test_forget_removes_the_job_and_its_history(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        await begin(coordinator, "a" * 32, 1)
        await coordinator.forget("gpt")
        assert list(await coordinator.jobs()) == []
        assert (await coordinator.history("gpt")).epoch == 0
        await coordinator.close()

    run(scenario())


def test_a_new_job_does_not_meet_the_shards_of_a_forgotten_one(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        for content in (b"first", b"second"):
            token = await begin(coordinator, "a" * 32, 2)
            answer = await send_report(coordinator, report(stage, token, 0, 6, 2, content=content))
            assert answer.verdict is Verdict.PENDING
            await begin(coordinator, "b" * 32, 2, fresh=True)
            await coordinator.forget("gpt")
        await coordinator.close()

    run(scenario())


def test_a_reply_identifies_its_report_and_an_unjoined_node_gets_unknown(stage: Stage) -> None:
    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        answer = await send_report(coordinator, report(stage, token, 0, 1, 1))
        assert isinstance(answer, CoordinatorReply)
        assert (answer.node, answer.incarnation, answer.rank, answer.step) == (NODE, INSTANCE_ID, 0, 1)
        stranger = ShardReport(stage.view.store, "node-z", INSTANCE_ID, shard(token, 0, 2, 1), "memory", 2, (2,))
        assert (await send_report(coordinator, stranger)).verdict is Verdict.UNKNOWN
        await coordinator.close()

    run(scenario())


def test_a_proposed_cadence_is_published_survives_a_crash_and_can_be_replaced(stage: Stage) -> None:
    stage.policy = CommitPolicy(interval=1, interval_fixed=False)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        assert (await coordinator.view("gpt")).cadence.every == 1
        await send_report(coordinator, report(stage, token, 0, 20, 1))
        asked = CadenceProposal(NODE, 3, 64, rank=0, why="rank 0 has windows for a third of it")
        view = await propose(coordinator, token, asked)
        assert (view.cadence.every, view.cadence.probe) == (3, 64)
        assert view.cadence.from_step > 20
        assert view.cadence_by == asked
        assert stage.view.cadence == view.cadence, "it is published, too"
        event_count = len(stage.received)
        assert await propose(coordinator, token, asked) == view
        assert len(stage.received) == event_count, "a repetition causes no event"
        with pytest.raises(Fenced):
            await propose(coordinator, FencingToken(1, "b" * 32), asked)
        with pytest.raises(UsageError):
            await propose(coordinator, token, CadenceProposal(NODE, 0))
        # No close: the daemon is killed.
        other = await stage.open()
        kept = await other.view("gpt")
        assert kept.cadence == view.cadence
        assert kept.cadence_by is not None
        assert kept.cadence_by.why == asked.why
        with pytest.raises(TryAgain, match="node-z has not joined"):
            await propose(other, token, CadenceProposal("node-z", 3))
        await other.join("gpt", inventory_of())
        again = await propose(other, token, CadenceProposal(NODE, 2))
        assert (again.cadence.every, again.cadence.probe) == (2, 0)
        assert again.cadence.from_step >= view.cadence.from_step
        await other.close()
        await coordinator.close()

    run(scenario())


@pytest.mark.parametrize("passed", [-1, 3], ids=["no progress", "progress before the resumed step"])
def test_a_cadence_change_after_a_resume_begins_ahead_of_the_resumed_step(stage: Stage, passed: int) -> None:
    stage.policy = CommitPolicy(interval=1, interval_fixed=False, copies=True)

    async def scenario() -> None:
        coordinator = await stage.open()
        first = await begin(coordinator, "a" * 32, 1)
        token = await begin(coordinator, "b" * 32, 1, inventory_of(shard(first, 0, 100, 1), highest=500))
        await send_report(coordinator, replace(report(stage, token, 0, 100, 1, "peer"), passed=passed, held=()))
        view = await propose(coordinator, token, CadenceProposal(NODE, 3))
        assert view.cadence.from_step == 100 + CADENCE_MARGIN
        await coordinator.close()

    run(scenario())


def test_a_fixed_interval_overrides_the_stored_cadence_and_is_the_minimum_for_proposals(stage: Stage) -> None:
    stage.policy = CommitPolicy(interval=1, interval_fixed=False)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        await propose(coordinator, token, CadenceProposal(NODE, 3, 64))
        await coordinator.close()
        stage.policy = CommitPolicy(interval=5, interval_fixed=True)
        fixed = await stage.open()
        assert ((await fixed.view("gpt")).cadence.every, (await fixed.view("gpt")).cadence.probe) == (5, 0)
        await fixed.join("gpt", inventory_of())
        assert (await propose(fixed, token, CadenceProposal(NODE, 9))).cadence.every == 9
        assert (await propose(fixed, token, CadenceProposal(NODE, 2))).cadence.every == 5
        await fixed.close()
        stage.policy = CommitPolicy(interval=1, interval_fixed=False)
        free = await stage.open()
        assert (await free.view("gpt")).cadence.every == 5, "it stays until a node proposes another"
        await free.close()

    run(scenario())


def test_a_durable_step_without_a_snapshot_moves_to_the_next_committed_step(stage: Stage) -> None:
    """Every 4th step should be durable, but only every 3rd step has a snapshot."""
    stage.policy = CommitPolicy(interval=3, durable=True, durable_steps=4)

    async def scenario() -> None:
        coordinator = await stage.open()
        token = await begin(coordinator, "a" * 32, 1)
        written = []
        for step in range(3, 31, 3):
            await send_report(coordinator, report(stage, token, 0, step, 1))
            for due in stage.view.persist:
                written.append(due)
                await send_report(coordinator, report(stage, token, 0, due, 1, "durable"))
                await coordinator.submit("gpt", ManifestWritten(CheckpointId(token.epoch, due)))
        assert written == [6, 9, 12, 18, 21, 24, 30]
        await coordinator.close()

    run(scenario())


@pytest.mark.parametrize(
    "stale", [FencingToken(1, "a" * 32), FencingToken(2, "c" * 32)], ids=["older epoch", "rival attempt"]
)
def test_a_stale_token_cannot_request_a_durable_write(stage: Stage, stale: FencingToken) -> None:
    stage.policy = CommitPolicy(durable=True)

    async def scenario() -> None:
        coordinator = await stage.open()
        await begin(coordinator, "a" * 32, 1)
        await begin(coordinator, "b" * 32, 1, fresh=True)
        for request in (WantDurable(stale, 2), WantOlder(stale, CheckpointId(stale.epoch, 2))):
            with pytest.raises(Fenced):
                await coordinator.submit("gpt", request)
        await coordinator.close()

    run(scenario())
