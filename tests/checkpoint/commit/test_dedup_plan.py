"""All shards of a step record their deduplication plan and must agree on it."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.commit.events import CommitPolicy, StepAborted
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.dedup_groups import find_plan_conflict, node_plan_id, shards_to_load
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, next_incarnation
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.reports import ShardReport, Verdict
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.checkpoint.serialization.header import ShardLayout, parse_shard_header, plan_shard
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.errors import FormatError, UsageError
from baftd.storage.base.interface import ShardRecord
from tests.checkpoint.coordinator_helpers import NODE, STORE, verdict
from tests.support.entries import entry_lists

TOKEN = FencingToken(1, f"{1:032x}")
PLAN, OTHER = b"p" * 16, b"q" * 16


def shard(rank: int, step: int, plan: bytes) -> ShardMetadata:
    return ShardMetadata(TOKEN, rank, 2, step, step, b"tree", b"%d.%d" % (rank, step), 1, plan=plan)


def coordinator() -> JobCoordinator:
    core = JobCoordinator("job", store=STORE, policy=CommitPolicy())
    core.open_epoch(TOKEN.incarnation, plan_restore(core.history, []), world=2, expected=0, now=0.0)
    core.join("n0", NODE, None, 0.0)
    return core


def report(rank: int, step: int, plan: bytes, *held: int) -> ShardReport:
    return ShardReport(STORE, "n0", NODE, shard(rank, step, plan), "memory", step, held or (step,))


def test_a_step_saved_under_two_plans_is_aborted_immediately() -> None:
    core = coordinator()
    assert verdict(core.report(report(0, 1, PLAN), 0.0)) is Verdict.PENDING
    effects = core.report(report(1, 1, OTHER), 0.0)
    assert verdict(effects) is Verdict.DEAD
    (aborted,) = [event for event in effects.actions if isinstance(event, StepAborted)]
    assert aborted.reason == "ranks 0 and 1 saved it under different plans"
    assert core.view.aborted == (1,)
    assert verdict(core.report(report(0, 1, PLAN), 0.0)) is Verdict.DEAD
    # The next step commits, because both ranks use the same plan.
    core.report(report(0, 2, OTHER, 2), 0.0)
    assert verdict(core.report(report(1, 2, OTHER, 2), 0.0)) is Verdict.COMMITTED
    assert core.committed == CheckpointId(1, 2)


@given(plans=st.lists(st.tuples(*[st.sampled_from([b"", PLAN, OTHER])] * 2), min_size=1, max_size=6))
@settings(max_examples=60, deadline=None)
def test_only_steps_with_a_single_plan_are_committed_and_restored(plans: list[tuple[bytes, bytes]]) -> None:
    core = coordinator()
    for step, pair in enumerate(plans, 1):
        for rank, plan in enumerate(pair):
            core.report(report(rank, step, plan), 0.0)
        newest = max((s for s, (a, b) in enumerate(plans[:step], 1) if a == b), default=None)
        assert core.committed == (None if newest is None else CheckpointId(1, newest))
    held = [
        StoredShard(shard(r, s, p), ShardAddress("memory", "n0", {}))
        for s, ps in enumerate(plans, 1)
        for r, p in enumerate(ps)
    ]
    wanted = core.committed
    if wanted is None:
        return
    found = plan_restore(core.history, [ShardInventory("n0", NODE, tuple(held))], world=2)
    assert found.checkpoint == wanted
    assert found.is_deduplicated == bool(plans[wanted.step - 1][0])
    for reason in found.passed_over:
        assert "ranks 0 and 1 saved it under different deduplication plans" in reason


A, B, C = (node_plan_id(2, letter * 16) for letter in (b"a", b"b", b"c"))


def test_the_stored_form_of_a_node_plan_id() -> None:
    assert A.hex() == "6e6f6431000002616161616161616161"


@pytest.mark.parametrize(
    ("plans", "complete"),
    [
        ((A, A, B, B), True),
        ((A, A, b"", b""), True),
        ((b"", b"", B, B), True),
        ((A, C, B, B), False),
        ((A, A, B, b""), False),
        ((b"", A, B, B), False),
        ((PLAN, PLAN, B, B), False),
        ((A, A, PLAN, PLAN), False),
    ],
)
def test_node_plans_may_differ_between_nodes_but_not_within_a_node(plans: tuple[bytes, ...], complete: bool) -> None:
    core = JobCoordinator("job", store=STORE, policy=CommitPolicy())
    core.open_epoch(TOKEN.incarnation, plan_restore(core.history, []), world=4, expected=0, now=0.0)
    for node in ("n0", "n1"):
        core.join(node, NODE, None, 0.0)
    for rank, plan in enumerate(plans):
        saved = replace(shard(0, 1, plan), rank=rank, world=4)
        core.report(ShardReport(STORE, f"n{rank // 2}", NODE, saved, "memory", 1, (1,)), 0.0)
    assert (core.committed is not None) == complete
    assert (not find_plan_conflict(dict(enumerate(plans)))) == complete


def test_a_rank_needs_only_the_shards_with_its_plan() -> None:
    plans = dict(enumerate((A, B, A, B, b"", b"")))
    assert [shards_to_load(plans, [rank]) for rank in (0, 1, 4)] == [[0, 2], [1, 3], [4]]


def test_the_plan_is_optional_in_stored_metadata_and_round_trips() -> None:
    old = shard(0, 1, b"").to_record()
    assert "plan" not in old
    assert ShardMetadata.from_record(old).plan == b""
    assert ShardMetadata.from_record(shard(0, 1, PLAN).to_record()).plan == PLAN
    fields = ShardRecord(0, "n", "/p", 5, bytes(16), bytes(16), bytes(16), PLAN).to_fields()
    assert ShardRecord.from_fields(fields).plan == PLAN
    del fields["plan"]
    assert ShardRecord.from_fields(fields).plan == b""
    with pytest.raises(FormatError, match="plan"):
        ShardRecord.from_fields({**fields, "plan": b"short"})


# ---------------------------------------------------------------------------------------------- headers

W = TensorEntry("w", "F32", (4, 2), 32, global_shape=(4, 2), ranges=((0, 4), (0, 2)))
PART = TensorEntry("w", "F32", (1, 2), 8, global_shape=(4, 2), ranges=((1, 2), (0, 2)))


def header(layout: ShardLayout) -> bytes:
    return layout.render_header(TOKEN, step=3, updates=3, aux_length=0)


@settings(max_examples=40, deadline=None)
@given(held=entry_lists())
def test_a_shard_header_records_the_plan_and_all_registered_tensors(held: list[TensorEntry]) -> None:
    saved = [one for i, one in enumerate(held) if i % 2]
    try:
        layout = plan_shard(saved, 64, job="j", rank=0, world=2, plan=PLAN, held=held)
    except UsageError:  # only one of a tensor's several ranges is saved
        return
    found = parse_shard_header(header(layout) + bytes(64))
    assert (found.plan, found.held, found.tree_digest) == (PLAN, tuple(held), layout.tree_digest)
    assert found.registered == layout.registered == tuple(held)


def test_the_tree_digest_depends_on_the_plan_and_the_held_tensors() -> None:
    def tree(**more: object) -> bytes:
        return plan_shard([PART], 64, job="j", rank=0, world=2, **more).tree_digest  # type: ignore[arg-type]

    trees = {tree(), tree(plan=PLAN, held=[W]), tree(plan=OTHER, held=[W]), tree(plan=PLAN, held=[W, PART])}
    assert len(trees) == 4
    plain = plan_shard([PART], 64, job="j", rank=0, world=2)
    assert b"baft.plan" not in header(plain)
    assert plain.registered == (PART,)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (b"70" * 16, b"7x" * 16, "baft.plan"),
        (b'\\"nbytes\\":32', b'\\"nbytes\\":-1', "nbytes"),
        (b'\\"nbytes\\":32', b'\\"nbytes\\":33', "33"),
        (b'[{\\"name', b'[7,{\\"na', "baft.held"),
        (b"baft.held", b"baft.hold", "baft.held"),
    ],
)
def test_a_header_with_corrupt_plan_or_held_fields_is_refused(old: bytes, new: bytes, message: str) -> None:
    data = header(plan_shard([PART], 64, job="j", rank=0, world=2, plan=PLAN, held=[W]))
    assert data.count(old) == 1, json.dumps(data.decode())
    with pytest.raises(FormatError, match=message):
        parse_shard_header(data.replace(old, new) + bytes(64))


def test_an_uncommitted_step_with_a_single_plan_is_restorable() -> None:
    """The history has no record of the step, so the planner relies on the shards."""
    history = History()
    history.open_epoch(TOKEN, world=2, parent=None, expected=0)
    address = ShardAddress("memory", "n0", {})
    held = tuple(StoredShard(shard(rank, 4, PLAN), address) for rank in range(2))
    assert plan_restore(history, [ShardInventory("n0", next_incarnation(None, 7), held)]).step == 4
