"""Save assignments: exact coverage, optimality against maximum flow, determinism and edge cases."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from math import prod

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.assignment import (
    Assignment,
    CellPiece,
    SavedRange,
    assign_deduplicated,
    assign_to_all_holders,
    first_gap,
    header_name_bytes,
)
from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder, ShardingSpec
from baftd.checkpoint.sharding.overlap import tiling_problem
from baftd.checkpoint.sharding.ranges import Box, contains, volume
from baftd.errors import UsageError
from tests.checkpoint import random_layouts
from tests.checkpoint.random_layouts import build_layout

ITEMSIZE = {"BF16": 2, "F32": 4}


@st.composite
def layouts(draw: st.DrawFn, rows: tuple[int, int] = (1, 40), columns: tuple[int, int] = (1, 9)) -> Layout:
    """Draw tensors sharded unevenly along their first dimension, with each part on arbitrary ranks.

    Some are also held in full by other ranks, some are volatile and some are rank-local.
    """
    world = draw(st.integers(1, 6))
    ranks = st.sets(st.integers(0, world - 1), min_size=1)
    builder = LayoutBuilder(world)
    for number in range(draw(st.integers(1, 7))):
        dtype = draw(st.sampled_from(sorted(ITEMSIZE)))
        shape = (draw(st.integers(*rows)), draw(st.integers(*columns)))[: draw(st.integers(1, 2))]
        if draw(st.integers(0, 9)) == 0:
            builder.add_local(f"own{number}", dtype, shape, draw(st.integers(0, world - 1)))
            continue
        cuts = sorted({0, shape[0], *draw(st.lists(st.integers(0, shape[0]), max_size=3))})
        held: dict[int, list[Box]] = {}
        for start, stop in pairwise(cuts):
            for rank in draw(ranks):
                held.setdefault(rank, []).append(((start, stop), *((0, size) for size in shape[1:])))
        for rank in draw(st.sets(st.integers(0, world - 1), max_size=2)):
            held[rank] = [tuple((0, size) for size in shape)]
        kind = "volatile" if draw(st.integers(0, 9)) == 0 else "stable"
        builder.add(f"t{number}", dtype, shape, held, kind=kind)  # type: ignore[arg-type]
    return builder.build()


def capacities(world: int) -> st.SearchStrategy[dict[int, int]]:
    one = st.sampled_from([0, 1000, 1000, 1000, 3000, 7919])
    return st.lists(one, min_size=world, max_size=world).map(lambda some: dict(enumerate(some)))


def check_cover(layout: Layout, assignment: Assignment) -> None:
    """Check that ranks save only ranges they hold: deduplicated tensors exactly once, the others on every holder."""
    assert coverage_problem(layout, assignment) == ""
    saved: dict[int, dict[int, list[Box]]] = {}
    for rank in range(layout.world):
        shares = assignment.ranges_of(rank)
        assert list(shares) == sorted(shares)
        for tensor, box in shares:
            saved.setdefault(tensor, {}).setdefault(rank, []).append(box)
            assert any(contains(held, box) for held in layout.tensors[tensor].held[rank])
        total = sum(volume(box) * layout.tensors[tensor].itemsize for tensor, box in shares)
        assert total == assignment.bytes_of(rank)
        # These two counts determine the size of the JSON header in the rank's slot.
        assert assignment.entries[rank] == len(shares)
        assert assignment.name_bytes[rank] == sum(
            header_name_bytes(layout.tensors[tensor].name) for tensor, _ in shares
        )
        held = [tensor for tensor in layout.tensors for _ in tensor.held.get(rank, ())]
        assert assignment.held[rank] == (len(held), sum(header_name_bytes(tensor.name) for tensor in held))
    for number, tensor in enumerate(layout.tensors):
        by_rank = saved.get(number, {})
        if assignment.mode == "divided" and tensor.replicated:
            assert tiling_problem([box for boxes in by_rank.values() for box in boxes], tensor.shape) == ""
        else:
            assert {rank: tuple(boxes) for rank, boxes in by_rank.items()} == {
                rank: tuple(sorted(boxes)) for rank, boxes in tensor.held.items() if boxes
            }


# ---------------------------------------------------------------- the reference: maximum flow and binary search


def jobs_fit(jobs: Sequence[tuple[Sequence[int], int]], free_space: Mapping[int, float]) -> bool:
    """Whether all jobs fit into the free space, by breadth-first augmenting paths on an adjacency matrix."""
    ranks = sorted(free_space)
    if min(free_space.values()) < 0:
        return False
    size = len(jobs) + len(ranks) + 2
    source, sink = size - 2, size - 1
    capacity = [[0.0] * size for _ in range(size)]
    for number, (holders, nbytes) in enumerate(jobs):
        capacity[source][number] = nbytes
        for rank in holders:
            capacity[number][len(jobs) + ranks.index(rank)] = float("inf")
    for at, rank in enumerate(ranks):
        capacity[len(jobs) + at][sink] = free_space[rank]
    sent = 0.0
    while True:
        predecessor: dict[int, int] = {source: source}
        queue = deque([source])
        while queue and sink not in predecessor:
            here = queue.popleft()
            for there in range(size):
                if there not in predecessor and capacity[here][there] > 1e-9:
                    predecessor[there] = here
                    queue.append(there)
        if sink not in predecessor:
            return sent >= sum(nbytes for _, nbytes in jobs) - 1e-3
        path = [sink]
        while path[-1] != source:
            path.append(predecessor[path[-1]])
        part = min(capacity[after][before] for before, after in pairwise(path))
        for before, after in pairwise(path):
            capacity[after][before] -= part
            capacity[before][after] += part
        sent += part


def lowest_fill(layout: Layout, capacity: Mapping[int, int]) -> float:
    """Return the smallest possible max(load / capacity) over ranks with a window, if data can be split anywhere.

    Ranges held only by ranks without a window are ignored.
    """
    load = dict.fromkeys((rank for rank in capacity if capacity[rank]), 0)
    jobs = []
    for tensor in layout.tensors:
        if not tensor.replicated:
            for rank, boxes in tensor.held.items():
                if rank in load:
                    load[rank] += sum(map(volume, boxes)) * tensor.itemsize
            continue
        for box, holders in tensor.cells():
            usable = [rank for rank in holders if rank in load]
            if usable:
                jobs.append((usable, volume(box) * tensor.itemsize))
    if not load:
        return 0.0
    low, high = 0.0, (sum(load.values()) + sum(nbytes for _, nbytes in jobs)) / min(capacity[rank] for rank in load)
    while high - low > 1e-6 * high:
        middle = (low + high) / 2
        if jobs_fit(jobs, {rank: middle * capacity[rank] - load[rank] for rank in load}):
            high = middle
        else:
            low = middle
    return high


# ---------------------------------------------------------------- properties


def coverage_problem(layout: Layout, assignment: Assignment) -> str:
    return str(first_gap(layout, assignment) or "")


@given(st.data())
@settings(max_examples=40, deadline=None)
def test_every_byte_is_saved_by_exactly_one_of_its_holders(data: st.DataObject) -> None:
    layout = data.draw(layouts())
    assignment = assign_deduplicated(layout, data.draw(st.one_of(st.none(), capacities(layout.world))))
    check_cover(layout, assignment)
    assert assignment.total == layout.unique_bytes
    assert sum(sum(one.taken.values()) for one in assignment.classes) == assignment.total


@given(st.data())
@settings(max_examples=60, deadline=None)
def test_any_layout_is_covered(data: st.DataObject) -> None:
    """Flattened, nested, crossing, empty and scalar ranges, too."""
    layout = build_layout(data.draw(random_layouts.layouts()))
    capacity = data.draw(st.one_of(st.none(), capacities(layout.world)))
    check_cover(layout, assign_deduplicated(layout, capacity))
    check_cover(layout, assign_to_all_holders(layout, capacity))


@given(layouts())
@settings(max_examples=20, deadline=None)
def test_without_deduplication_every_rank_saves_all_it_holds(layout: Layout) -> None:
    assignment = assign_to_all_holders(layout)
    check_cover(layout, assignment)
    assert assignment.loads == tuple(layout.bytes_of(rank) for rank in range(layout.world))
    deduplicated = {one.holders: one.nbytes for one in assign_deduplicated(layout).classes}
    assert {one.holders: one.nbytes for one in assignment.classes} == deduplicated


@given(st.data())
@settings(max_examples=50, deadline=None)
def test_loads_are_near_the_fractional_optimum(data: st.DataObject) -> None:
    """A load may exceed the optimum by 5 %, or by the rounding to whole elements if that is larger."""
    layout = data.draw(layouts())
    capacity = data.draw(capacities(layout.world))
    assignment = assign_deduplicated(layout, capacity)
    best = lowest_fill(layout, capacity)
    assert assignment.optimum == pytest.approx(best, rel=1e-3, abs=0.01)
    for rank in range(layout.world):
        if capacity[rank]:
            rounding = sum(4 for one in assignment.classes if rank in one.taken)
            assert assignment.bytes_of(rank) <= max(1.05 * best * capacity[rank], best * capacity[rank] + rounding)


@given(st.data())
@settings(max_examples=30, deadline=None)
def test_the_peak_is_within_five_percent_of_the_optimum_for_realistic_sizes(data: st.DataObject) -> None:
    layout = data.draw(layouts(rows=(100, 5000), columns=(30, 4096)))
    capacity = data.draw(capacities(layout.world))
    assert assign_deduplicated(layout, capacity).peak <= 1.05 * lowest_fill(layout, capacity)


@given(st.data())
@settings(max_examples=20, deadline=None)
def test_the_assignment_is_deterministic(data: st.DataObject) -> None:
    layout = data.draw(layouts())
    capacity = data.draw(capacities(layout.world))
    one, other = (
        assign_deduplicated(layout, capacity),
        assign_deduplicated(Layout.decode(layout.encode()), dict(reversed(capacity.items()))),
    )
    assert [one.ranges_of(rank) for rank in range(layout.world)] == [
        other.ranges_of(rank) for rank in range(layout.world)
    ]
    assert one.digest == other.digest
    assert one.digest != assign_to_all_holders(layout).digest


# ---------------------------------------------------------------- cases


def replicated(shape: tuple[int, ...], ranks: Sequence[int], world: int | None = None, count: int = 1) -> Layout:
    builder = LayoutBuilder(max(ranks) + 1 if world is None else world)
    holding = ShardingSpec.of_groups(shape, [((tuple((0, size) for size in shape),), tuple(ranks))])
    for number in range(count):
        builder.add(f"w{number}", "F32", shape, holding)
    return builder.build()


def test_tensors_are_not_split_if_the_loads_balance_without_it() -> None:
    layout = replicated((64, 64), range(4), count=8)
    assignment = assign_deduplicated(layout)
    assert assignment.loads == (2 * 64 * 64 * 4,) * 4
    assert all(box == ((0, 64), (0, 64)) for rank in range(4) for _, box in assignment.ranges_of(rank))


def test_a_tensor_is_split_at_row_boundaries() -> None:
    assignment = assign_deduplicated(replicated((4096, 1000), range(3)))
    shares = [share for rank in range(3) for share in assignment.ranges_of(rank)]
    assert len(shares) == 3
    assert all(box[1] == (0, 1000) for _, box in shares)
    assert assignment.peak <= 1.02 * assignment.optimum


def test_an_oversized_row_is_split() -> None:
    layout = replicated((2, 1_000_000), range(8))
    assignment = assign_deduplicated(layout)
    check_cover(layout, assignment)
    assert assignment.peak <= 1.02 * assignment.optimum
    layout = replicated((1, 3, 700), range(2))
    check_cover(layout, assign_deduplicated(layout))


def test_more_ranks_than_elements() -> None:
    layout = replicated((3,), range(5))
    assignment = assign_deduplicated(layout)
    check_cover(layout, assignment)
    assert sorted(assignment.loads) == [0, 0, 4, 4, 4]
    scalar = replicated((), range(5))
    check_cover(scalar, assign_deduplicated(scalar))
    assert assign_deduplicated(scalar).ranges_of(0) == (SavedRange(0, ()),)


def test_loads_follow_capacity_and_ranks_without_a_window_save_nothing() -> None:
    layout = replicated((4000,), range(4), world=6)
    assignment = assign_deduplicated(layout, {0: 0, 1: 100, 2: 100, 3: 200, 4: 0, 5: 5})
    assert assignment.loads[0] == assignment.loads[4] == assignment.loads[5] == 0
    assert assignment.loads[3] == pytest.approx(2 * assignment.loads[1], rel=0.05)
    assert assignment.windowless == ()
    assert assignment.fill(0) == 0.0
    assert assignment.fill(3) == assignment.loads[3] / 200


def test_holders_that_all_lack_a_window_share_evenly_and_are_reported() -> None:
    builder = LayoutBuilder(3)
    builder.add("w", "F32", (1000,), {0: [((0, 1000),)], 1: [((0, 1000),)]})
    builder.add_local("mine", "F32", (10,), 2)
    assignment = assign_deduplicated(builder.build(), {0: 0, 1: 0, 2: 100})
    assert assignment.loads == (2000, 2000, 40)
    assert assignment.windowless == (0, 1)
    assert assignment.fill(0) is None
    assert assignment.most_loaded_rank == 0
    assert assignment.peak == assignment.optimum == 0.4


def test_local_and_volatile_tensors_count_toward_the_load() -> None:
    """Rank 0 has a shard of its own and volatile buffers: the others take more of what is shared."""
    builder = LayoutBuilder(3)
    all_ranks = {rank: [((0, 3000),)] for rank in range(3)}
    builder.add("w", "F32", (3000,), all_ranks)
    builder.add_local("moments", "F32", (1000,), 0)
    builder.add("running_mean", "F32", (500,), {0: [((0, 500),)], 1: [((0, 500),)]}, kind="volatile")
    assignment = assign_deduplicated(builder.build())
    assert assignment.total == 4 * (3000 + 1000 + 1000)
    assert max(assignment.loads) <= 1.02 * assignment.total / 3
    assert (
        sum(1 for share in assignment.ranges_of(1) if assignment.layout.tensors[share.tensor].name == "running_mean")
        == 1
    )


def test_stages_with_different_replica_counts_and_a_tied_embedding() -> None:
    """Stage 0 on one rank, stage 1 on three; the embedding on both ends; a stage on two devices."""
    builder = LayoutBuilder(6)
    builder.add("embed", "F32", (900, 4), {rank: [((0, 900), (0, 4))] for rank in (0, 3)})
    builder.add("stage0", "F32", (1000, 4), {0: [((0, 1000), (0, 4))]})
    builder.add("stage1", "F32", (1500, 4), {rank: [((0, 1500), (0, 4))] for rank in (1, 2, 3)})
    builder.add("both", "F32", (1000, 4), {rank: [((0, 1000), (0, 4))] for rank in (4, 5)})
    layout = builder.build()
    assignment = assign_deduplicated(layout)
    check_cover(layout, assignment)
    assert assignment.loads[0] == 16_000  # the embedding goes to the other end: rank 0 is full
    assert assignment.peak <= 1.02 * assignment.optimum
    assert assignment.loads[4] == pytest.approx(assignment.loads[5], rel=0.02)


def test_experts_stay_with_their_ranks() -> None:
    builder = LayoutBuilder(4)
    for expert in range(4):
        ranks = (expert % 2, expert % 2 + 2)
        builder.add(f"expert{expert}", "F32", (64, 8), {rank: [((0, 64), (0, 8))] for rank in ranks})
    builder.add("router", "F32", (16, 8), {rank: [((0, 16), (0, 8))] for rank in range(4)})
    layout = builder.build()
    check_cover(layout, assign_deduplicated(layout))
    assert assign_deduplicated(layout).loads == (2176, 2176, 2176, 2176)


def test_empty_shards_and_tensors_cost_nothing() -> None:
    builder = LayoutBuilder(3)
    builder.add("w", "F32", (2, 8), {0: [((0, 1), (0, 8))], 1: [((1, 2), (0, 8))], 2: []})
    builder.add("empty", "F32", (0, 8), {0: [], 1: [], 2: []})
    layout = builder.build()
    assignment = assign_deduplicated(layout)
    check_cover(layout, assignment)
    assert assignment.ranges_of(2) == ()
    assert assignment.loads == (32, 32, 0)


def test_missing_and_negative_capacities_are_refused() -> None:
    layout = replicated((8,), range(3))
    with pytest.raises(UsageError, match="capacity of rank 1 is missing"):
        assign_deduplicated(layout, {0: 1, 2: 1})
    with pytest.raises(UsageError, match=r"invalid capacity for rank 2: .* got -5"):
        assign_deduplicated(layout, {0: 1, 1: 1, 2: -5})


def test_gaps_duplicates_and_invalid_pieces_are_reported() -> None:
    layout = replicated((40, 100), range(2), world=3)
    assignment = assign_deduplicated(layout)
    first, second = assignment._pieces[0][0], assignment._pieces[1][0]
    assert first == CellPiece(0, 0, 0, 2000)

    def problem(pieces: Mapping[int, tuple[CellPiece, ...]]) -> str:
        return coverage_problem(layout, replace(assignment, _pieces=pieces))

    assert problem({0: (first,)}) == "tensor 'w0': [20:40, 0:100] is not saved by any rank"
    assert problem({1: (second,)}) == "tensor 'w0': [0:20, 0:100] is not saved by any rank"
    assert problem({0: (first,), 1: (CellPiece(0, 0, 1000, 4000),)}) == "tensor 'w0': [10:20, 0:100] is saved twice"
    assert "rank 2 is assigned part of [0:40, 0:100], which it does not hold" in problem({0: (first,), 2: (second,)})
    assert "rank 1 is assigned the invalid elements 2000:4001" in problem(
        {0: (first,), 1: (CellPiece(0, 0, 2000, 4001),)}
    )
    assert "a range that is not deduplicated" in problem({0: (first, CellPiece(0, 1, 0, 1)), 1: (second,)})
    with pytest.raises(UsageError, match="made for a different layout"):
        coverage_problem(replicated((41, 100), range(2)), assignment)


def test_ten_thousand_tensors_on_a_thousand_ranks() -> None:
    """Each data-parallel group of 16 replicates its weights and shards its optimizer state."""
    world, shape = 1024, (4096, 64)
    builder = LayoutBuilder(world)
    for stage in range(8):
        groups = [range(stage * 128 + part * 16, stage * 128 + part * 16 + 16) for part in range(8)]
        cut = [((512 * part, 512 * part + 512), (0, 64)) for part in range(8)]
        model = ShardingSpec.of_groups(shape, [((cut[part],), groups[part]) for part in range(8)])
        rows = [((512 * part + 32 * n, 512 * part + 32 * n + 32), (0, 64)) for part in range(8) for n in range(16)]
        moments = ShardingSpec.of_groups(
            shape, [((rows[part * 16 + n],), (groups[part][n],)) for part in range(8) for n in range(16)]
        )
        for number in range(250):
            builder.add(f"stage{stage}.{number}", "BF16", shape, model)
            for moment in range(4):
                builder.add(f"optim.{moment}.stage{stage}.{number}", "F32", shape, moments)
    layout = builder.build()
    assert len(layout.tensors) == 10_000
    assignment = assign_deduplicated(layout)
    assert coverage_problem(layout, assignment) == ""
    assert assignment.total == layout.unique_bytes
    assert assignment.peak <= 1.02 * assignment.optimum
    assert (
        sum(volume(box) * layout.tensors[tensor].itemsize for tensor, box in assignment.ranges_of(77))
        == assignment.loads[77]
    )
    assert prod(shape) * 2000 * (2 + 16) == assignment.total
