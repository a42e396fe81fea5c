"""Deduplication: every range is saved by a rank that holds it, as a contiguous slice."""

from __future__ import annotations

from dataclasses import replace
from math import prod

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.planning.dedup import plan_dedup
from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, TensorEntry
from baftd.checkpoint.sharding.ranges import Box, full_box, volume
from baftd.checkpoint.sharding.slicing import EntrySlice, slice_entry
from baftd.errors import LayoutError, UsageError


def entry(name: str, shape: tuple[int, ...], box: Box | None = None, dtype: str = "F32", **more: object) -> TensorEntry:
    """An entry for a range of a tensor (None: all of it)."""
    ranges = full_box(shape) if box is None else box
    part = tuple(stop - start for start, stop in ranges)
    nbytes = NATIVE_DTYPES[dtype] * prod(part)
    return TensorEntry(name, dtype, part, nbytes, global_shape=shape, ranges=ranges, **more)  # type: ignore[arg-type]


def local_entry(name: str, shape: tuple[int, ...]) -> TensorEntry:
    """An entry of a tensor that belongs to its rank alone."""
    return TensorEntry(name, "F32", shape, 4 * prod(shape))


def count_savers(
    registered: dict[int, list[TensorEntry]], unsplittable: dict[int, list[int]] | None = None
) -> dict[str, np.ndarray]:
    """Return, by tensor name, how many ranks save each element. Also check each slice."""
    dedup = plan_dedup(registered, unsplittable or {})
    count: dict[str, np.ndarray] = {}
    for rank, slices in enumerate(dedup.slices):
        saved = 0
        for piece in slices:
            held = registered[rank][piece.entry]
            part, offset = slice_entry(held, piece.ranges)
            saved += part.nbytes
            if held.ranges is None or held.global_shape is None or part.ranges is None:
                assert part is held
                continue
            # Number the elements to check that the bytes at `offset` are those of the slice.
            numbered = np.arange(prod(held.global_shape)).reshape(held.global_shape)
            mine = numbered[tuple(slice(*pair) for pair in held.ranges)].reshape(-1)
            size = held.nbytes // prod(held.shape)
            run = mine[offset // size : (offset + part.nbytes) // size]
            assert run.tolist() == numbered[tuple(slice(*pair) for pair in part.ranges)].reshape(-1).tolist()
            global_count = count.setdefault(held.name, np.zeros(held.global_shape, dtype=int))
            global_count[tuple(slice(*pair) for pair in part.ranges)] += 1
        assert saved == dedup.nbytes[rank]
    return count


@given(
    world=st.integers(1, 5),
    shapes=st.lists(st.lists(st.integers(1, 9), max_size=3).map(tuple), min_size=1, max_size=5),
    grid=st.integers(1, 3),
    marks=st.lists(st.sampled_from(["", "alias", "device", "volatile", "sharded"]), min_size=5, max_size=5),
)
@settings(max_examples=80, deadline=None)
def test_every_element_has_one_saver(world: int, shapes: list[tuple[int, ...]], grid: int, marks: list[str]) -> None:
    registered: dict[int, list[TensorEntry]] = {rank: [local_entry("step", (3,))] for rank in range(world)}
    unsplittable: dict[int, list[int]] = {rank: [] for rank in range(world)}
    for i, shape in enumerate(shapes):
        for rank in range(world):
            box = full_box(shape)
            if marks[i] == "sharded" and shape:
                part, parts = rank % grid, min(grid, world)
                bounds = [shape[0] * k // parts for k in range(parts + 1)]
                box = ((bounds[part % parts], bounds[part % parts + 1]), *box[1:])
            more = {"alias": {"aliases": (f"other{i}",)}, "volatile": {"kind": "volatile"}}.get(marks[i], {})
            if marks[i] == "device":
                unsplittable[rank].append(len(registered[rank]))
            registered[rank].append(entry(f"t{i}", shape, box, **more))
    count = count_savers(registered, unsplittable)
    for i, shape in enumerate(shapes):
        assert count[f"t{i}"].shape == shape
        assert (count[f"t{i}"] == (world if marks[i] == "volatile" else 1)).all()


def test_one_large_replicated_tensor_is_split_evenly_and_deterministically() -> None:
    registered = {rank: [entry("w", (1000, 64)), entry("b", (64,)), local_entry("n", ())] for rank in range(4)}
    dedup = plan_dedup(registered, {})
    assert max(dedup.nbytes) <= 1.05 * 64_064
    assert all(EntrySlice(2, None) in slices for slices in dedup.slices)
    assert dedup.plan == plan_dedup(registered, {}).plan
    assert dedup.plan != plan_dedup(registered, {0: [0]}).plan


@pytest.mark.parametrize(
    "held",
    [
        {0: [((0, 8), (0, 4))], 1: [((0, 4), (0, 4))]},  # nested
        {0: [((0, 4), (0, 4)), ((4, 8), (0, 4))], 1: [((0, 8), (0, 4))]},
        {0: [((0, 32),)], 1: [((0, 8), (0, 4))]},  # flattened
    ],
)
def test_a_tensor_with_mismatched_ranges_is_saved_by_all_holders(held: dict[int, list[Box]]) -> None:
    registered = {
        rank: [
            TensorEntry("w", "F32", tuple(b - a for a, b in box), 4 * volume(box), global_shape=(8, 4), ranges=box)
            for box in boxes
        ]
        for rank, boxes in held.items()
    }
    dedup = plan_dedup(registered, {})
    assert [[piece.entry for piece in slices] for slices in dedup.slices] == [
        list(range(len(held[rank]))) for rank in held
    ]
    assert all(piece.ranges is None for slices in dedup.slices for piece in slices)


def test_a_name_that_is_both_global_and_local_is_saved_by_all_holders() -> None:
    registered = {0: [entry("w", (8, 4))], 1: [entry("w", (8, 4))], 2: [local_entry("w", (5,))]}
    assert plan_dedup(registered, {}).slices == ((EntrySlice(0, None),),) * 3


def test_a_strided_tensor_is_saved_unsplit_by_one_rank() -> None:
    transposed = replace(entry("w", (8, 4)), strides=(1, 8))
    dedup = plan_dedup({0: [transposed], 1: [transposed]}, {})
    assert sorted(dedup.slices) == [(), (EntrySlice(0, None),)]


def test_conflicting_shapes_are_refused_with_the_tensor_name() -> None:
    with pytest.raises(LayoutError, match="'w'"):
        plan_dedup({0: [entry("w", (8,))], 1: [entry("w", (9,))]}, {})


def test_only_contiguous_ranges_within_an_entry_can_be_sliced() -> None:
    held = entry("w", (4, 6))
    part, offset = slice_entry(held, ((1, 2), (2, 5)))
    assert (part.shape, offset) == ((1, 3), (6 + 2) * 4)
    for ranges, message in (
        (((0, 2), (0, 3)), "not contiguous"),
        (((0, 5), (0, 6)), "cannot slice"),
        (((0, 2),), "cannot slice"),
    ):
        with pytest.raises(UsageError, match=message):
            slice_entry(held, ranges)
    with pytest.raises(UsageError, match="cannot slice"):
        slice_entry(local_entry("x", (4,)), ((0, 2),))


def test_several_replicated_tensors_are_spread_evenly() -> None:
    registered = {rank: [entry(f"w{n}", (300, 100)) for n in range(4)] for rank in range(3)}
    even = plan_dedup(registered, {})
    assert max(even.nbytes) - min(even.nbytes) <= max(even.nbytes) // 32
