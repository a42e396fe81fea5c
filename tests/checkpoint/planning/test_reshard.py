"""Resharding reads: random layouts compared with numpy, replica selection and errors."""

from __future__ import annotations

import random
import re
from collections.abc import Sequence
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.reshard import (
    ReadPlan,
    ReadRequest,
    SavedSet,
    SavedTensor,
    find_reads,
    plan_reads,
    read_geometry,
)
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import full_box
from baftd.errors import LayoutError
from tests.checkpoint.reshard_cases import (
    ITEMSIZES,
    Held,
    SavedShards,
    Tensor,
    dtypes,
    layouts,
    shapes,
    tensor_of,
    wanted_of,
)
from tests.support.byte_runs import byte_runs

Holdings = dict[int, list[tuple[Tensor, Held]]]
"""What each rank holds."""


@st.composite
def states(draw: st.DrawFn) -> tuple[list[Tensor], Holdings, Holdings]:
    """Draw tensors and each rank's ranges before and after resharding, with independent world sizes."""
    before, after = draw(st.integers(1, 5)), draw(st.integers(1, 5))
    tensors = [
        tensor_of(f"t{number}", draw(dtypes), draw(shapes), draw(st.integers(0, 1000)))
        for number in range(draw(st.integers(1, 2)))
    ]
    sides: list[Holdings] = []
    for world in (before, after):
        side: Holdings = {rank: [] for rank in range(world)}
        for tensor in tensors:
            for rank, held in draw(layouts(tensor.shape, world)).items():
                side[rank] += [(tensor, one) for one in held]
        sides.append(side)
    return tensors, sides[0], sides[1]


def check_reshard(shards: SavedShards, tensors: Sequence[Tensor], after: Holdings) -> dict[int, tuple[ReadPlan, ...]]:
    """Read all that the ranks of `after` hold, and compare it with the global tensors."""
    saved = SavedSet.of(shards.entries)
    by_name = {tensor.name: tensor for tensor in tensors}
    found = {}
    for rank, holdings in after.items():
        wanted = [one for tensor, held in holdings for one in wanted_of(tensor, [held])]
        plans = found[rank] = plan_reads(saved, wanted, rank=rank)
        assert [plan.request for plan in plans] == wanted
        for plan in plans:
            assert shards.read(plan) == by_name[plan.request.name].cut(plan.request.box).tobytes()
    return found


@given(states())
@settings(max_examples=100, deadline=None)
def test_resharding_reads_every_element_once_with_the_right_value(
    state: tuple[list[Tensor], Holdings, Holdings],
) -> None:
    tensors, before, after = state
    shards = SavedShards.of(before)
    plans = check_reshard(shards, tensors, after)
    again = check_reshard(SavedShards.of({rank: before[rank] for rank in sorted(before, reverse=True)}), tensors, after)
    assert again == plans, "the same reads, whatever the order of the shards"
    for rank, planned in plans.items():
        for plan in planned:
            assert (
                sum(run.nbytes for read in plan.reads for run in byte_runs(read, plan.request)) == plan.request.nbytes
            )
            held = [one for tensor, one in before.get(rank, []) if tensor.name == plan.request.name]
            if any(not one.flat and _within(plan.request.box, one.ranges) for one in held):
                assert {read.source.rank for read in plan.reads} == {rank}, "what a rank has it reads from itself"
    # Resharding back to the old layout gives the original data.
    check_reshard(SavedShards.of(after), tensors, before)


def _within(inner: Sequence[tuple[int, int]], outer: Sequence[tuple[int, int]]) -> bool:
    return all(low <= start and stop <= high for (start, stop), (low, high) in zip(inner, outer, strict=True))


@given(states())
@settings(max_examples=30, deadline=None)
def test_strided_views_copy_the_same_bytes_as_byte_runs(state: tuple[list[Tensor], Holdings, Holdings]) -> None:
    _, before, after = state
    shards = SavedShards.of(before)
    saved = SavedSet.of(shards.entries)
    for rank, holdings in after.items():
        wanted = [one for tensor, held in holdings for one in wanted_of(tensor, [held])]
        for plan in plan_reads(saved, wanted, rank=rank):
            out = bytearray(plan.request.nbytes)
            item = np.dtype((np.void, plan.request.itemsize))
            for read in plan.reads:
                g = read_geometry(read, plan.request)
                data = shards.data[read.source.rank, read.source.stored_name]
                source = np.ndarray(g.shape, item, data, g.source_offset, g.source_strides)
                np.ndarray(g.shape, item, out, g.target_offset, g.target_strides)[...] = source
            assert bytes(out) == shards.read(plan)


@given(states(), st.randoms(use_true_random=False))
@settings(max_examples=50, deadline=None)
def test_exactly_the_unsaved_ranges_are_reported_missing(
    state: tuple[list[Tensor], Holdings, Holdings], rng: random.Random
) -> None:
    """Some parts are lost: the problems name the boxes that lack an element, and the ranges that are gone."""
    tensors, before, after = state
    remaining = {rank: [one for one in held if rng.random() < 0.7] for rank, held in before.items()}
    shards = SavedShards.of(remaining)
    is_saved = {tensor.name: np.zeros(tensor.shape, dtype=bool) for tensor in tensors}
    for tensor, held in (one for holdings in remaining.values() for one in holdings):
        mask = is_saved[tensor.name].reshape(-1) if held.flat else is_saved[tensor.name]
        mask[tuple(slice(start, stop) for start, stop in held.ranges)] = True
    for rank, holdings in after.items():
        wanted = [one for tensor, held in holdings for one in wanted_of(tensor, [held])]
        plans, problems = find_reads(SavedSet.of(shards.entries), wanted, rank=rank)
        lacking = [one for one in wanted if not is_saved[one.name][_slices(one.box)].all()]
        assert [(problem.tensor, problem.rank) for problem in problems] == [(one.name, rank) for one in lacking]
        assert [plan.request for plan in plans] == [one for one in wanted if one not in lacking]
        for problem, one in zip(problems, lacking, strict=True):
            if " and " in problem.ranges:
                continue  # only some of the ranges are spelled out
            missing = np.zeros(one.shape, dtype=bool)
            for box in re.findall(r"\[[^]]*\]", problem.ranges):
                missing[tuple(slice(int(a), int(b)) for a, b in re.findall(r"(\d+):(\d+)", box))] = True
            asked = np.zeros(one.shape, dtype=bool)
            asked[_slices(one.box)] = True
            is_absent = not any(held for held in remaining.values() if any(t.name == one.name for t, _ in held))
            assert (missing == (asked if is_absent else asked & ~is_saved[one.name])).all()


def _slices(box: Sequence[tuple[int, int]]) -> tuple[slice, ...]:
    return tuple(slice(start, stop) for start, stop in box)


# ---------------------------------------------------------------------------------------------- choice of source


def part(
    name: str, shape: tuple[int, ...], *ranges: tuple[int, int], dtype: str = "F32", kind: str = "stable"
) -> tuple[str, TensorEntry]:
    """A registered part of a tensor, and the name it is stored under."""
    lengths = tuple(stop - start for start, stop in ranges)
    nbytes = int(np.prod(lengths, dtype=np.int64)) * ITEMSIZES[dtype]
    entry = TensorEntry(name, dtype, lengths, nbytes, kind, shape, ranges)  # type: ignore[arg-type]
    return f"{name}@{','.join(f'{a}:{b}' for a, b in ranges)}", entry


def local_entry(name: str, *shape: int, dtype: str = "F32") -> tuple[str, TensorEntry]:
    """A tensor without ranges."""
    return name, TensorEntry(name, dtype, shape, int(np.prod(shape, dtype=np.int64)) * ITEMSIZES[dtype])


def want(name: str, *shape: int, box: tuple[tuple[int, int], ...] | None = None, dtype: str = "F32") -> ReadRequest:
    return ReadRequest(name, dtype, shape, full_box(shape) if box is None else box, ITEMSIZES[dtype])


def sources(plans: Sequence[ReadPlan]) -> list[list[int]]:
    return [[read.source.rank for read in plan.reads] for plan in plans]


def test_neighbouring_parts_are_read_from_one_shard() -> None:
    rows = [part("w", (8, 4), (start, start + 2), (0, 4)) for start in range(0, 8, 2)]
    saved = SavedSet.of({0: rows, 1: rows, 2: rows[:2]})
    (ranks,) = sources(plan_reads(saved, [want("w", 8, 4)], rank=7))
    assert ranks == [1] * 4
    (ranks,) = sources(plan_reads(saved, [want("w", 8, 4)], rank=2))
    assert ranks[:2] == [2, 2]
    assert ranks[2] == ranks[3], "what the rank's own shard lacks comes from one other"


def test_replicas_share_the_load() -> None:
    names = [f"t{n}" for n in range(12)]
    saved = SavedSet.of({rank: [part(name, (100,), (0, 100)) for name in names] for rank in range(4)})
    load: dict[int, int] = {}
    for reader in range(10, 18):
        plan_reads(saved, [want(name, 100) for name in names], rank=reader, load=load)
    assert set(load.values()) == {8 * 12 * 400 // 4}
    firsts = {sources(plan_reads(saved, [want("t0", 100)], rank=reader))[0][0] for reader in range(10, 18)}
    assert firsts == {0, 1, 2, 3}, "independent readers do not all begin at one shard"
    assert sources(plan_reads(saved, [want("t3", 100)], rank=2)) == [[2]]


def test_a_range_that_overlaps_a_full_copy_is_read_once() -> None:
    saved = SavedSet.of({0: [part("w", (6, 4), (0, 6), (0, 4))], 1: [part("w", (6, 4), (2, 4), (0, 4))]})
    (plan,) = plan_reads(saved, [want("w", 6, 4)], rank=0)
    assert sources([plan]) == [[0]]
    (plan,) = plan_reads(saved, [want("w", 6, 4)], rank=1)
    assert [(read.source.rank, read.box) for read in plan.reads] == [
        (0, ((0, 2), (0, 4))),
        (1, ((2, 4), (0, 4))),
        (0, ((4, 6), (0, 4))),
    ]


def test_contiguous_bytes_are_read_in_one_run() -> None:
    cases = [
        (part("w", (8, 4), (0, 8), (0, 4)), want("w", 8, 4, box=((2, 6), (0, 4))), [(32, 0, 64)]),
        (part("w", (8, 4), (0, 8), (0, 4)), want("w", 8, 4, box=((2, 4), (1, 3))), [(36, 0, 8), (52, 8, 8)]),
        (part("w", (2, 3, 4), (0, 2), (0, 3), (0, 4)), want("w", 2, 3, 4, box=((0, 2), (1, 3), (0, 4))),
         [(16, 0, 32), (64, 32, 32)]),
        (part("w", (4, 4), (3, 15)), want("w", 4, 4, box=((1, 3), (0, 4))), [(4, 0, 32)]),
        (part("w", (), (0, 1)), want("w"), [(0, 0, 4)]),
        (part("w", ()), want("w"), [(0, 0, 4)]),
    ]  # fmt: skip
    for saved, wanted, expected in cases:
        (plan,) = plan_reads(SavedSet.of({0: [saved]}), [wanted])
        assert [run for read in plan.reads for run in byte_runs(read, wanted)] == expected


def test_the_right_sources_are_found_among_thousands_of_parts() -> None:
    rows = 4096
    saved = SavedSet.of({rank: [part("w", (rows, 64), (rank, rank + 1), (0, 64))] for rank in range(rows)})
    (plan,) = plan_reads(saved, [want("w", rows, 64, box=((1000, 1003), (5, 6)))])
    assert sources([plan]) == [[1000, 1001, 1002]]
    (plan,) = plan_reads(saved, [want("w", rows, 64)])
    assert sources([plan]) == [list(range(rows))]


# ---------------------------------------------------------------------------------------------- names


def test_a_tensor_can_be_read_by_its_alias() -> None:
    name, entry = part("wte", (4, 2), (0, 4), (0, 2))
    tied = TensorEntry(entry.name, "F32", entry.shape, entry.nbytes, "stable", (4, 2), entry.ranges, ("head",))
    saved = SavedSet.of({0: [(name, tied)], 1: [part("norm", (2,), (0, 2))]})
    assert saved.names() == ("head", "norm", "wte")
    assert sources(plan_reads(saved, [want("head", 4, 2), want("wte", 4, 2)])) == [[0], [0]]


def without_stage(name: str) -> str:
    return ".".join(word for word in name.split(".") if not word.startswith("stage"))


def staged(equal: bool, *, exact: bool = False) -> SavedSet:
    """Two pipeline stages that both count their layers from 0."""
    return SavedSet.of(
        {k: [part(f"model.stage{k}.layer0", (4,), (0, 4)), part(f"model.stage{k}.only{k}", (2,), (0, 2))]
         for k in range(2)},
        lambda a, b, box: equal,
        base=without_stage,
        exact=exact,
    )  # fmt: skip


def test_a_tensor_is_found_in_another_stage_unless_its_name_is_ambiguous() -> None:
    moved = [want("model.stage0.only0", 2), want("model.stage0.only1", 2)]
    assert sources(plan_reads(staged(False), moved, rank=9)) == [[0], [1]]
    with pytest.raises(LayoutError, match=r"model\.stage0\.layer0, model\.stage1\.layer0 of ranks 0, 1") as caught:
        plan_reads(staged(False), [want("model.stage1.layer0", 4)], rank=1)
    assert "attach(names=...)" in caught.value.hint
    assert (caught.value.tensor, caught.value.rank) == ("model.stage1.layer0", 1)
    # Tied embeddings: both stages have the same bytes.
    assert sources(plan_reads(staged(True), [want("model.stage1.layer0", 4)], rank=0)) == [[0]]
    # With an unchanged number of stages, the exact name takes precedence.
    assert sources(plan_reads(staged(False, exact=True), [want("model.stage1.layer0", 4)], rank=0)) == [[1]]
    assert sources(plan_reads(staged(False, exact=True), [want("model.stage1.only0", 2)], rank=1)) == [[0]]


def test_local_tensors_need_one_holder_or_equal_bytes() -> None:
    def same(a: SavedTensor, b: SavedTensor, box: object) -> bool:
        return a.entry.name == "step"

    both = [local_entry("step"), local_entry("rng", 3)]
    saved = SavedSet.of({0: both, 1: [*both, local_entry("last", 2)], 2: both}, same)
    assert sources(plan_reads(saved, [want("step"), want("last", 2)], rank=2)) == [[2], [1]]
    with pytest.raises(LayoutError, match=r"'rng' \[0:3\] of rank 5: the rank-local copies of ranks 0, 1, 2 differ"):
        plan_reads(saved, [want("rng", 3)], rank=5)
    as_saved = ReadRequest("rng", "F32", (3,), ((0, 3),), 4, from_rank=1)
    assert sources(plan_reads(saved, [as_saved], rank=5)) == [[1]]
    unknown = SavedSet.of({0: [local_entry("a", 2)], 1: [local_entry("a", 2)]})
    assert "could not be compared, so no other rank can load it" in str(find_reads(unknown, [want("a", 2)])[1][0])


def test_volatile_replicas_are_readable_only_if_their_bytes_are_equal() -> None:
    mean = part("bn.mean", (3,), (0, 3), kind="volatile")
    for equal in (True, False):
        saved = SavedSet.of({0: [mean], 1: [mean]}, lambda a, b, box, equal=equal: equal)  # type: ignore[misc]
        plans, problems = find_reads(saved, [want("bn.mean", 3)], rank=1)
        assert sources(plans) == ([[1]] if equal else [])
        assert [str(problem) for problem in problems] == (
            [] if equal else ["tensor 'bn.mean' [0:3] of rank 1: the replicas of ranks 0 and 1 differ"]
        )


# ---------------------------------------------------------------------------------------------- refusals


def test_one_error_lists_every_unreadable_range() -> None:
    saved = SavedSet.of(
        {
            0: [part("w", (8, 4), (0, 3), (0, 4)), part("flat", (4, 4), (0, 5)), part("mixed", (2,), (0, 2))],
            1: [part("w", (8, 4), (5, 8), (0, 4)), part("flat", (4, 4), (9, 16)), local_entry("mixed", 2)],
            2: [part("u", (2,), (0, 1)), part("odd", (2,), (0, 2))],
            3: [part("u", (3,), (1, 3)), part("odd", (2,), (0, 2), dtype="F64")],
        }
    )
    wanted = [
        want("w", 8, 4, box=((0, 8), (1, 3))),
        want("flat", 4, 4),
        want("nowhere", 5, box=((2, 5),)),
        want("u", 2),
        want("odd", 2),
        want("mixed", 2),
        want("w", 8, 4, box=((0, 1), (0, 1)), dtype="F64"),
        want("w", 8, 5, box=((0, 1), (0, 5))),
        want("w", 8, 4, box=((4, 4), (0, 4))),
        want("nowhere", 5, box=((2, 2),)),
        want("w", 8, 4, box=((5, 7), (0, 4))),
    ]
    plans, problems = find_reads(saved, wanted, rank=6)
    assert [plan.request for plan in plans] == wanted[-3:], "nothing is needed for no element"
    assert [str(problem) for problem in problems] == [
        "tensor 'w' [3:5, 1:3] of rank 6: no rank saved this range",
        "tensor 'flat' [1:2, 1:4], [2:3, 0:1] of rank 6: no rank saved this range",
        "tensor 'nowhere' [2:5] of rank 6: not found in the checkpoint",
        "tensor 'u' [0:2] of rank 6: dtype or shape mismatch: rank 2 saved F32 [2], rank 3 saved F32 [3]",
        "tensor 'odd' [0:2] of rank 6: dtype or shape mismatch: rank 2 saved F32 [2], rank 3 saved F64 [2]",
        "tensor 'mixed' [0:2] of rank 6: saved with ranges by rank 0 but without ranges by rank 1",
        "tensor 'w' [0:1, 0:1] of rank 6: it was saved as F32 [8, 4] but is loaded as F64 [8, 4]",
        "tensor 'w' [0:1, 0:5] of rank 6: it was saved as F32 [8, 4] but is loaded as F32 [8, 5]",
    ]
    with pytest.raises(LayoutError) as caught:
        plan_reads(saved, wanted, rank=6)
    assert all(str(problem) in str(caught.value) for problem in problems)
    assert (caught.value.tensor, caught.value.rank, caught.value.ranges) == ("w", 6, "[3:5, 1:3]")


def test_a_long_list_of_problems_is_truncated() -> None:
    with pytest.raises(LayoutError, match=r"'t19' .*; and 30 more\.$") as caught:
        plan_reads(SavedSet.of({0: []}), [want(f"t{n:02}", 4) for n in range(50)], rank=0)
    assert "t20" not in str(caught.value)
    with pytest.raises(LayoutError, match="not found in the checkpoint"):
        SavedSet.of({}).find("w")


def test_elements_of_another_size_are_refused() -> None:
    odd = TensorEntry("q", "F4_X3", (3,), 4, "stable", (3,), ((0, 3),))
    saved = SavedSet.of({0: [("q", odd)]})
    assert saved.find("q").itemsize == 0
    with pytest.raises(LayoutError, match="a fractional number of bytes per element but is loaded with 1"):
        plan_reads(saved, [ReadRequest("q", "F4_X3", (3,), ((0, 3),), 1)])


def test_requests_for_a_flat_range_cover_it_in_order() -> None:
    tensor = tensor_of("w", "F32", (3, 4), 1)
    cuts = [0, 3, 9, 12]
    for start, stop in pairwise(cuts):
        wanted = ReadRequest.of("w", "F32", (3, 4), ((start, stop),), 4)
        assert b"".join(tensor.cut(one.box).tobytes() for one in wanted) == tensor.data.tobytes()[4 * start : 4 * stop]
    assert ReadRequest.of("w", "F32", (3, 4), None, 4)[0].box == ((0, 3), (0, 4))
    assert ReadRequest.of("w", "F32", (3, 4), ((2, 2), (0, 4)), 4) == ()
