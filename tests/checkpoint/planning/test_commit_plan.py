"""Commit plans: required parts, alternative shards, validation and generations."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import pytest

from baftd.checkpoint.planning.assignment import CellPiece, assign_deduplicated, assign_to_all_holders
from baftd.checkpoint.planning.commit_plan import CommitPlan, PlanPart
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder
from baftd.checkpoint.sharding.ranges import volume
from baftd.checkpoint.sharding.tensor_layout import TensorLayout
from baftd.errors import LayoutError


def layout(experts: int = 2, world: int = 4, rows: int = 400, moved: bool = False) -> Layout:
    """A model on all ranks, moments cut among them, experts on two ranks each."""
    builder = LayoutBuilder(world)
    builder.add("model", "F32", (rows, 8), {rank: [((0, rows), (0, 8))] for rank in range(world)})
    cut = rows // world
    order = list(range(world))[:: -1 if moved else 1]
    builder.add("moments", "F32", (rows, 8), {r: [((n * cut, n * cut + cut), (0, 8))] for n, r in enumerate(order)})
    for expert in range(experts):
        ranks = (expert % 2, expert % 2 + 2)
        builder.add(f"expert{expert}", "F32", (100,), {rank: [((0, 100),)] for rank in ranks})
    builder.add_local("loose", "F32", (3,), 1)
    return builder.build()


def next_generation(plan: CommitPlan, layout: Layout, capacity: Mapping[int, int] | None = None) -> CommitPlan:
    """Return the plan for a changed layout or capacity, or `plan` itself if its digest does not change."""
    made = assign_deduplicated(layout, capacity) if plan.mode == "divided" else assign_to_all_holders(layout, capacity)
    return plan if made.digest == plan.assignment.digest else CommitPlan.of(made, plan.generation + 1)


def changes_from(plan: CommitPlan, older: CommitPlan) -> tuple[str, ...]:
    """Describe the differences from an older plan, one sentence per kind."""
    if older.digest == plan.digest:
        return ()
    said = []
    new, old = ({(one.name, one.owner): one for one in side.layout.tensors} for side in (plan, older))
    kept = sorted(new.keys() & old.keys(), key=str)
    same_form = [key for key in kept if _form(new[key]) == _form(old[key])]
    for what, keys in (
        ("new", [key for key in new if key not in old]),
        ("gone", [key for key in old if key not in new]),
        ("of another type or shape", [key for key in kept if _form(new[key]) != _form(old[key])]),
        ("held otherwise", [key for key in same_form if new[key].holding != old[key].holding]),
    ):
        if keys:
            names = ", ".join(name for name, _ in keys[:3])
            more = f" and {len(keys) - 3} more" if len(keys) > 3 else ""
            said.append(f"{len(keys)} tensor{'s' * (len(keys) != 1)} {what}: {names}{more}.")
    if plan.layout.world != older.layout.world:
        said.append(f"{older.layout.world} ranks became {plan.layout.world}.")
    if plan.mode != older.mode:
        said.append("Replicas are " + ("divided among" if plan.mode == "divided" else "saved by all") + " holders.")
    return tuple(said) or ("The same tensors are divided otherwise.",)


def _form(tensor: TensorLayout) -> tuple[object, ...]:
    return tensor.dtype, tensor.itemsize, tensor.shape, tensor.kind


def test_divided_every_rank_is_needed() -> None:
    plan = CommitPlan.of(assign_deduplicated(layout()))
    assert [part.shards for part in plan.parts if part.kind == "ranges"] == [(rank,) for rank in range(4)]
    assert plan.missing(range(4)) == ()
    assert plan.missing({0, 1, 3}) == (PlanPart("ranges", (2,), plan.assignment.loads[2]), PlanPart("small", (2,), 0))
    assert sum(part.nbytes for part in plan.parts) == plan.layout.unique_bytes
    for part in plan.parts:
        nbytes = sum(volume(box) * plan.layout.tensors[tensor].itemsize for tensor, box in plan.ranges(part))
        assert nbytes == part.nbytes


def test_saved_by_all_any_holder_will_do() -> None:
    plan = CommitPlan.of(assign_to_all_holders(layout()))
    shards = {part.shards: part for part in plan.parts if part.kind == "ranges"}
    assert set(shards) == {(0,), (1,), (2,), (3,), (0, 2), (1, 3), (0, 1, 2, 3)}
    assert [plan.layout.tensors[tensor].name for tensor, _ in plan.ranges(shards[0, 1, 2, 3])] == ["model"]
    assert [plan.layout.tensors[tensor].name for tensor, _ in plan.ranges(shards[1,])] == ["loose", "moments"]
    for part in shards.values():
        nbytes = sum(volume(box) * plan.layout.tensors[tensor].itemsize for tensor, box in plan.ranges(part))
        assert nbytes == part.nbytes
    # Of a replicated model one rank is enough; what one rank has alone, and its small state, need that rank.
    assert {part.shards for part in plan.missing({0, 1, 3})} == {(2,)}


def test_an_unchanged_tree_keeps_its_plan() -> None:
    plan = CommitPlan.of(assign_deduplicated(layout()), generation=3)
    assert next_generation(plan, layout()) is plan
    assert CommitPlan.of(assign_deduplicated(Layout.decode(layout().encode()))).digest == plan.digest
    assert len(plan.digest) == 16
    assert changes_from(plan, CommitPlan.of(assign_deduplicated(layout()))) == ()


def test_new_experts_make_a_new_generation() -> None:
    plan = CommitPlan.of(assign_deduplicated(layout()))
    newer = next_generation(plan, layout(experts=8))
    assert newer.generation == 2
    assert newer.digest != plan.digest
    assert changes_from(newer, plan) == ("6 tensors new: expert2, expert3, expert4 and 3 more.",)
    assert changes_from(next_generation(newer, layout()), newer) == (
        "6 tensors gone: expert2, expert3, expert4 and 3 more.",
    )


def test_what_changed_is_said() -> None:
    plan = CommitPlan.of(assign_deduplicated(layout()))
    assert changes_from(next_generation(plan, layout(rows=800)), plan) == (
        "2 tensors of another type or shape: model, moments.",
    )
    assert changes_from(next_generation(plan, layout(moved=True)), plan) == ("1 tensor held otherwise: moments.",)
    faster = next_generation(plan, layout(), {0: 1, 1: 1, 2: 1, 3: 100})
    assert faster.generation == 2
    assert changes_from(faster, plan) == ("The same tensors are divided otherwise.",)
    assert "4 ranks became 8." in changes_from(next_generation(plan, layout(world=8)), plan)
    assert "Replicas are saved by all holders." in changes_from(CommitPlan.of(assign_to_all_holders(layout())), plan)


def test_a_gap_is_refused_and_named() -> None:
    made = assign_deduplicated(layout(experts=0))
    number = made.layout.index("model")
    broken = {
        rank: tuple(p for p in pieces if p.tensor != number or rank != 2) for rank, pieces in made._pieces.items()
    }
    with pytest.raises(
        LayoutError, match=r"does not cover the layout: tensor 'model': .* is not saved by any rank"
    ) as caught:
        CommitPlan.of(replace(made, _pieces=broken))
    assert caught.value.tensor == "model"
    assert caught.value.ranges.startswith("[")
    stolen = {**made._pieces, 2: (*made._pieces[2], CellPiece(number, 0, 0, 8))}
    with pytest.raises(LayoutError, match=r"\[0:1, 0:8\] is saved twice"):
        CommitPlan.of(replace(made, _pieces=stolen))
