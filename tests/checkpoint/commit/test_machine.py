"""Unit tests of the history, restore planning and the coordinator state machine."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.checkpoint.commit.events import CheckpointCommitted, CommitPolicy
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import BadSource, EpochConflict, History
from baftd.checkpoint.model.ids import (
    PROVISIONAL_SUFFIX,
    CheckpointId,
    FencingToken,
    is_newer_incarnation,
    next_incarnation,
)
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.reports import ShardReport, Verdict
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.errors import NothingRestorable, UsageError
from tests.checkpoint.coordinator_helpers import NODE, STORE, verdict


def token(epoch: int) -> FencingToken:
    return FencingToken(epoch, f"{epoch:032x}")


def shard(epoch: int, rank: int, step: int, **changes: object) -> ShardMetadata:
    metadata = {"updates": step, "tree_digest": b"tree", "root_digest": b"%d.%d.%d" % (epoch, rank, step)}
    return ShardMetadata(token=token(epoch), rank=rank, world=2, step=step, image_length=1, **{**metadata, **changes})  # type: ignore[arg-type]


def inventory(*shards: ShardMetadata, tier: str = "memory", node: str = "n0") -> ShardInventory:
    return ShardInventory(node, NODE, tuple(StoredShard(s, ShardAddress(tier, node, {})) for s in shards))  # type: ignore[arg-type]


def history(*parents: tuple[int, int] | None) -> History:
    found = History()
    for epoch, parent in enumerate(parents, 1):
        found.open_epoch(token(epoch), world=2, parent=CheckpointId(*parent) if parent else None, expected=epoch - 1)
    return found


def coordinator() -> JobCoordinator:
    core = JobCoordinator("job", store=STORE, policy=CommitPolicy())
    core.open_epoch(token(1).incarnation, plan_restore(core.history, []), world=2, expected=0, now=0.0)
    core.join("n0", NODE, None, 0.0)
    return core


def report(rank: int, step: int, store: str = STORE, **changes: object) -> ShardReport:
    return ShardReport(store, "n0", NODE, shard(1, rank, step, **changes), "memory", step, (step,))


@pytest.mark.parametrize(("wanted", "is_repeated"), [(None, False), (3, True), (4, True)])
def test_a_new_epoch_takes_over_an_unfinished_durable_write_or_request(wanted, is_repeated):
    core = JobCoordinator("job", store=STORE, policy=CommitPolicy(durable=True))
    core.open_epoch(token(1).incarnation, plan_restore(core.history, []), world=2, expected=0, now=0.0)
    core.join("n0", NODE, None, 0.0)
    for rank in range(2):
        core.report(report(rank, 3), 0.0)
    if wanted:
        core.want_durable(token(1), wanted, 0.0)
    assert core.view.persist == ((3,) if wanted == 3 else ())
    for epoch in (2, 3):  # the second attempt commits nothing
        plan = plan_restore(core.history, [inventory(shard(1, 0, 3), shard(1, 1, 3))])
        core.open_epoch(token(epoch).incarnation, plan, world=2, expected=epoch - 1, now=0.0)
    for rank in range(2):
        core.report(ShardReport(STORE, "n0", NODE, shard(3, rank, 4), "memory", 4, (4,)), 0.0)
    assert core.view.persist == ((4,) if is_repeated else ())


def test_steps_after_the_branching_point_are_abandoned() -> None:
    found = history(None, (1, 5), (1, 3))
    assert [metadata.token.epoch for metadata in found.lineage] == [3, 1]
    assert not found.is_abandoned(CheckpointId(1, 3))
    assert found.is_abandoned(CheckpointId(1, 4))
    assert found.is_abandoned(CheckpointId(2, 6))
    assert not found.in_lineage(FencingToken(1, "f" * 32), 2)


@pytest.mark.parametrize("parent", [(1, 5), (2, 6)])
def test_a_provisional_epoch_abandons_nothing(parent):
    found = history(None, (1, 5))
    for epoch in (3, 4):
        provisional = FencingToken(epoch, f"{epoch:016x}{PROVISIONAL_SUFFIX}")
        found.open_epoch(provisional, world=2, parent=CheckpointId(*parent), expected=epoch - 1)
    on_a_node = History()
    on_a_node.overwrite(found.lineage)
    for known in (found, on_a_node):
        assert known.limits == {4: None, 3: None, 2: None, 1: 5}
    found.open_epoch(token(5), world=2, parent=CheckpointId(2, 7), expected=4)
    assert found.limits == {5: None, 2: 7, 1: 5}


def test_a_provisional_epoch_keeps_its_parent_if_the_previous_epoch_is_unknown():
    found = history(None)
    found.merge([EpochMetadata(FencingToken(3, "0" * 16 + PROVISIONAL_SUFFIX), 2, CheckpointId(1, 5))])
    assert found.limits == {3: None, 1: 5}


def test_an_epoch_is_opened_by_compare_and_set() -> None:
    found = history(None)
    with pytest.raises(EpochConflict):
        found.open_epoch(token(2), world=2, parent=None, expected=0)
    assert found.open_epoch(token(1), world=2, parent=None, expected=0) == ()
    with pytest.raises(UsageError):
        found.open_epoch(FencingToken(2, token(1).incarnation), world=2, parent=None, expected=1)


def test_a_merged_parent_replaces_the_known_one_only_with_a_higher_revision() -> None:
    found = history(None, (1, 5))
    assert found.merge([EpochMetadata(token(2), 2, CheckpointId(1, 4), revision=-1)]) == ()
    assert not found.is_abandoned(CheckpointId(1, 5))
    assert found.merge([EpochMetadata(token(2), 2, CheckpointId(1, 4), revision=1)])
    assert found.is_abandoned(CheckpointId(1, 5))


@given(st.lists(st.integers(0, 6), max_size=8), st.lists(st.integers(1, 9), max_size=4))
def test_replaying_full_or_compacted_records_reproduces_the_history(choices: list[int], bad: list[int]) -> None:
    found, records, step = History(), [], 0
    for epoch, has_parent in enumerate(choices, 1):
        parents = [metadata.token.epoch for metadata in found.lineage]
        parent = CheckpointId(parents[0], step + 3) if parents and has_parent else None
        records += found.open_epoch(token(epoch), world=2, parent=parent, expected=epoch - 1)
        step = parent.step if parent else 0
    for number in bad:
        records += found.quarantine(CheckpointId(1, number), "why")
        records += found.quarantine_source(BadSource(CheckpointId(1, number), 0, "memory", "n0", "bits"))
        records += found.observe_step(number)
    for replayed in (History.replay(records), History.replay(found.to_records())):
        assert replayed.lineage == found.lineage
        assert replayed.epochs() == found.epochs()
        assert replayed.quarantined == found.quarantined
        assert replayed.bad_sources == found.bad_sources
        assert replayed.highest_step == found.highest_step


def test_a_restore_plan_combines_tiers_and_reports_skipped_steps() -> None:
    plan = plan_restore(
        history(None),
        [inventory(shard(1, 0, 4), shard(1, 0, 5)), inventory(shard(1, 0, 4), shard(1, 1, 4), tier="durable", node="")],
    )
    assert plan.checkpoint == CheckpointId(1, 4)
    assert {rank: held.source.tier for rank, held in plan.sources.items()} == {0: "memory", 1: "durable"}
    assert plan.passed_over == ("step 5 (fencing epoch 1): no verified shard of rank 1",)
    assert plan.highest_step - plan.step == 1


def test_conflicting_copies_block_a_restore_until_the_bad_source_is_quarantined() -> None:
    found = history(None)
    other = inventory(shard(1, 0, 4, root_digest=b"other"), tier="durable", node="")
    with pytest.raises(NothingRestorable, match="copies differ"):
        plan_restore(found, [inventory(shard(1, 0, 4), shard(1, 1, 4)), other])
    found.quarantine_source(BadSource(CheckpointId(1, 4), 0, "durable", "", "bits"))
    assert plan_restore(found, [inventory(shard(1, 0, 4), shard(1, 1, 4)), other]).step == 4


def test_nothing_restorable_names_the_highest_step() -> None:
    found = history(None)
    found.observe_step(9)
    with pytest.raises(NothingRestorable, match="had reached step 9"):
        plan_restore(found, [])
    assert plan_restore(found, [], fresh=True).checkpoint is None
    assert plan_restore(History(), []).checkpoint is None


def test_a_report_addressed_to_an_earlier_coordinator_gets_the_unknown_verdict() -> None:
    core = coordinator()
    assert verdict(core.report(report(0, 1, store=next_incarnation(None, 0)), 0.0)) is Verdict.UNKNOWN
    assert verdict(core.report(report(0, 1), 0.0)) is Verdict.PENDING
    assert verdict(core.report(report(0, 1), 0.0)) is Verdict.PENDING
    effects = core.report(report(1, 1), 0.0)
    assert verdict(effects) is Verdict.COMMITTED
    assert any(isinstance(event, CheckpointCommitted) for event in effects.actions)


def test_differing_replicas_quarantine_the_step_and_identify_the_ranks() -> None:
    core = coordinator()
    core.report(report(0, 1, replicas=((b"key", b"one"),)), 0.0)
    effects = core.report(report(1, 1, replicas=((b"key", b"two"),)), 0.0)
    assert verdict(effects) is Verdict.QUARANTINED
    assert core.committed is None
    assert "rank 0 on node n0 and rank 1" in core.history.quarantined[CheckpointId(1, 1)]
    assert JobCoordinator.replay("job", core.to_records(), store=STORE, policy=CommitPolicy()).history.quarantined


@given(st.lists(st.integers(0, (1 << 64) - 1), min_size=2, max_size=5))
def test_each_instance_id_is_newer_than_its_predecessor(bits: list[int]) -> None:
    before: str | None = None
    for value in bits:
        after = next_incarnation(before, value)
        assert before is None or is_newer_incarnation(after, before)
        before = after
