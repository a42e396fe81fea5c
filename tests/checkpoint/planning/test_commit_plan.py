"""Commit plans: required parts, digests and validation."""

from __future__ import annotations

from dataclasses import replace

import pytest

from baftd.checkpoint.planning.assignment import CellPiece, assign_deduplicated, assign_to_all_holders
from baftd.checkpoint.planning.commit_plan import CommitPlan
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder
from baftd.errors import LayoutError


def layout(experts: int = 2, world: int = 4, rows: int = 400, moved: bool = False) -> Layout:
    """A model on all ranks, moments sharded among them, experts on two ranks each."""
    builder = LayoutBuilder(world)
    builder.add("model", "F32", (rows, 8), {rank: [((0, rows), (0, 8))] for rank in range(world)})
    shard_rows = rows // world
    order = list(range(world))[:: -1 if moved else 1]
    builder.add(
        "moments",
        "F32",
        (rows, 8),
        {r: [((n * shard_rows, n * shard_rows + shard_rows), (0, 8))] for n, r in enumerate(order)},
    )
    for expert in range(experts):
        ranks = (expert % 2, expert % 2 + 2)
        builder.add(f"expert{expert}", "F32", (100,), {rank: [((0, 100),)] for rank in ranks})
    builder.add_local("loose", "F32", (3,), 1)
    return builder.build()


def test_with_deduplication_each_rank_has_a_part() -> None:
    plan = CommitPlan.of(assign_deduplicated(layout()))
    assert (plan.range_parts, plan.aux_parts) == (4, 4)


def test_without_deduplication_each_set_of_holders_has_a_part() -> None:
    plan = CommitPlan.of(assign_to_all_holders(layout()))
    assert (plan.range_parts, plan.aux_parts) == (7, 4)  # each rank, two pairs, and all four


def test_an_unchanged_tree_keeps_its_digest() -> None:
    digest = CommitPlan.of(assign_deduplicated(layout())).digest
    assert CommitPlan.of(assign_deduplicated(Layout.decode(layout().encode()))).digest == digest
    assert len(digest) == 16


def test_every_change_gives_another_digest() -> None:
    layouts = [layout(), layout(experts=8), layout(rows=800), layout(moved=True), layout(world=8)]
    assignments = [assign_deduplicated(one) for one in layouts]
    assignments += [assign_deduplicated(layout(), {0: 1, 1: 1, 2: 1, 3: 100}), assign_to_all_holders(layout())]
    assert len({CommitPlan.of(one).digest for one in assignments}) == len(assignments)


def test_a_gap_or_duplicate_is_refused_with_its_range() -> None:
    assignment = assign_deduplicated(layout(experts=0))
    number = assignment.layout.index("model")
    broken = {
        rank: tuple(p for p in pieces if p.tensor != number or rank != 2) for rank, pieces in assignment._pieces.items()
    }
    with pytest.raises(
        LayoutError, match=r"does not cover the layout: tensor 'model': .* is not saved by any rank"
    ) as caught:
        CommitPlan.of(replace(assignment, _pieces=broken))
    assert caught.value.tensor == "model"
    assert caught.value.ranges.startswith("[")
    duplicated = {**assignment._pieces, 2: (*assignment._pieces[2], CellPiece(number, 0, 0, 8))}
    with pytest.raises(LayoutError, match=r"\[0:1, 0:8\] is saved twice"):
        CommitPlan.of(replace(assignment, _pieces=duplicated))
