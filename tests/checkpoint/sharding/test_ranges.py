"""Boxes, flat ranges and cells, compared with element-by-element counts."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Mapping, Sequence

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.sharding.overlap import BoxSet, tiling_problem
from baftd.checkpoint.sharding.ranges import (
    Box,
    Cell,
    contains,
    flat_boxes,
    format_box,
    format_boxes,
    full_box,
    intersection,
    is_out_of_bounds,
    split_row_major,
    subtract,
    volume,
)

shapes = st.lists(st.integers(0, 6), max_size=3).map(tuple)


@st.composite
def boxes_in(draw: st.DrawFn, shape: tuple[int, ...]) -> Box:
    return tuple(tuple(sorted((draw(st.integers(0, size)), draw(st.integers(0, size))))) for size in shape)


@st.composite
def shape_and_boxes(draw: st.DrawFn, limit: int = 8) -> tuple[tuple[int, ...], list[Box]]:
    shape = draw(shapes)
    return shape, draw(st.lists(boxes_in(shape), max_size=limit))


def slices(box: Box) -> tuple[slice, ...]:
    return tuple(slice(start, stop) for start, stop in box)


def marked(shape: Sequence[int], box: Box) -> np.ndarray:
    mask = np.zeros(shape, dtype=bool)
    mask[slices(box)] = True
    return mask


def coverage(shape: Sequence[int], boxes: Sequence[Box]) -> np.ndarray:
    return sum((marked(shape, box).astype(int) for box in boxes), np.zeros(shape, dtype=int))


def refine(held: Mapping[int, Sequence[Box]]) -> tuple[Cell, ...]:
    """Return the disjoint cells that cover the ranks' boxes, each with its holders, sorted by box."""
    ranks_of: dict[Box, list[int]] = {}
    for rank in sorted(held):
        for box in held[rank]:
            if volume(box):
                ranks_of.setdefault(box, []).append(rank)
    boxes = sorted(ranks_of)
    if not boxes:
        return ()
    return BoxSet(boxes, len(boxes[0])).cells([tuple(ranks_of[box]) for box in boxes])


@settings(max_examples=80, deadline=None)
@given(drawn=shape_and_boxes(limit=2))
def test_box_operations_match_element_masks(drawn: tuple[tuple[int, ...], list[Box]]) -> None:
    shape, boxes = drawn
    a, b = (*boxes, full_box(shape), full_box(shape))[:2]
    mask_a, mask_b = marked(shape, a), marked(shape, b)
    assert volume(a) == mask_a.sum()
    shared = intersection(a, b)
    assert (shared is None) == (not (mask_a & mask_b).any())
    if shared is not None:
        assert (marked(shape, shared) == (mask_a & mask_b)).all()
    assert (coverage(shape, subtract(a, b)) == (mask_a & ~mask_b)).all()
    assert all(volume(part) for part in subtract(a, b))
    assert contains(a, b) == (not (mask_b & ~mask_a).any())


@settings(max_examples=80, deadline=None)
@given(data=st.data(), shape=shapes)
def test_flat_ranges_are_boxes_in_order(data: st.DataObject, shape: tuple[int, ...]) -> None:
    count = math.prod(shape)
    start, stop = sorted((data.draw(st.integers(0, count)), data.draw(st.integers(0, count))))
    boxes = flat_boxes(shape, start, stop)
    numbers = np.arange(count).reshape(shape)
    found = [int(n) for box in boxes for n in numbers[slices(box)].ravel()]
    assert found == list(range(start, stop)), "the elements of the range, in its order"
    assert len(boxes) <= max(1, 2 * len(shape) - 1)


@pytest.mark.parametrize(("start", "stop"), [(-1, 3), (3, 2), (0, 13)])
def test_an_out_of_bounds_flat_range_is_refused(start: int, stop: int) -> None:
    with pytest.raises(ValueError, match=r"out of bounds for a tensor of shape \(3, 4\)"):
        flat_boxes((3, 4), start, stop)


@settings(max_examples=100, deadline=None)
@given(drawn=shape_and_boxes(limit=1), limit=st.integers(1, 60))
def test_a_row_major_split_keeps_element_order_and_the_size_limit(
    drawn: tuple[tuple[int, ...], list[Box]], limit: int
) -> None:
    shape, boxes = drawn
    numbers = np.arange(math.prod(shape)).reshape(shape)
    for box in boxes:
        parts = list(split_row_major(box, limit))
        assert all(0 < volume(part) <= limit for part in parts)
        together = [number for part in parts for number in numbers[slices(part)].reshape(-1)]
        assert together == list(numbers[slices(box)].reshape(-1))


@settings(max_examples=100, deadline=None)
@given(drawn=shape_and_boxes(limit=5))
def test_a_tiling_is_valid_exactly_when_it_covers_each_element_once(drawn: tuple[tuple[int, ...], list[Box]]) -> None:
    shape, boxes = drawn
    problem = tiling_problem(boxes, shape)
    assert (problem == "") == bool((coverage(shape, boxes) == 1).all()), problem


@st.composite
def tilings(draw: st.DrawFn) -> tuple[tuple[int, ...], list[Box]]:
    """Draw a tiling by repeatedly splitting a box in two."""
    shape = tuple(draw(st.lists(st.integers(1, 8), min_size=1, max_size=3)))
    boxes = [full_box(shape)]
    for _ in range(draw(st.integers(0, 7))):
        box = boxes.pop(draw(st.integers(0, len(boxes) - 1)))
        axis = draw(st.integers(0, len(shape) - 1))
        at = draw(st.integers(*box[axis]))
        boxes += [(*box[:axis], part, *box[axis + 1 :]) for part in ((box[axis][0], at), (at, box[axis][1]))]
    return shape, draw(st.permutations(boxes))


@settings(max_examples=100, deadline=None)
@given(tiling=tilings(), data=st.data())
def test_a_missing_duplicate_or_oversized_box_is_reported(
    tiling: tuple[tuple[int, ...], list[Box]], data: st.DataObject
) -> None:
    shape, boxes = tiling
    assert tiling_problem(boxes, shape) == ""
    one = data.draw(st.sampled_from([box for box in boxes if volume(box)]))
    lost = [box for box in boxes if box != one]
    assert tiling_problem(lost, shape).endswith("is missing")
    assert tiling_problem([*boxes, one], shape) == f"the range {format_box(one)} appears twice"
    axis = data.draw(st.integers(0, len(shape) - 1))
    start, stop = one[axis]
    large = (*one[:axis], (start, stop + 1), *one[axis + 1 :])
    assert ("outside" if stop == shape[axis] else "overlap") in tiling_problem([*lost, large], shape)


@settings(max_examples=100, deadline=None)
@given(drawn=shape_and_boxes(), data=st.data())
def test_cells_are_disjoint_complete_and_name_every_holder(
    drawn: tuple[tuple[int, ...], list[Box]], data: st.DataObject
) -> None:
    shape, boxes = drawn
    held: dict[int, list[Box]] = {}
    for box in boxes:  # each rank's own boxes are disjoint
        rank = data.draw(st.integers(0, 9))
        if all(intersection(box, other) is None for other in held.get(rank, [])):
            held.setdefault(rank, []).append(box)
    cells = refine(held)
    assert (coverage(shape, [cell.box for cell in cells]) <= 1).all()
    for rank, own in held.items():
        rank_cells = [cell.box for cell in cells if rank in cell.holders]
        assert (coverage(shape, rank_cells) == coverage(shape, own)).all()
        assert all(any(contains(box, cell) for box in own) for cell in rank_cells), "a cell lies within one box"
    assert all(list(cell.holders) == sorted(set(cell.holders)) for cell in cells)
    assert list(cells) == sorted(cells)
    shuffled = dict(data.draw(st.permutations(list(held.items()))))
    assert refine(shuffled) == cells


def test_disjoint_or_identical_boxes_are_not_split() -> None:
    rows = [((start, start + 3), (0, 8)) for start in range(0, 12, 3)]
    assert [cell.box for cell in refine({r: [box] for r, box in enumerate(rows)})] == rows
    assert refine({0: [rows[0]], 5: [rows[0]], 3: [rows[1]]}) == ((rows[0], (0, 5)), (rows[1], (3,)))


def test_nested_and_crossing_cells() -> None:
    halves = {0: [((0, 6),)], 1: [((6, 12),)]}
    thirds = {2: [((0, 4),)], 3: [((4, 8),)], 4: [((8, 12),)]}
    assert refine(halves | thirds) == (
        (((0, 4),), (0, 2)),
        (((4, 6),), (0, 3)),
        (((6, 8),), (1, 3)),
        (((8, 12),), (1, 4)),
    )
    assert refine({7: [((0, 12),)]} | halves) == ((((0, 6),), (0, 7)), (((6, 12),), (1, 7)))
    inner = refine({0: [((0, 3), (0, 3))], 1: [((1, 2), (1, 2))]})
    assert ((((1, 2), (1, 2)), (0, 1))) in inner
    assert sum(volume(cell.box) for cell in inner) == 9


def test_edge_cases_of_cells_tilings_bounds_and_formatting() -> None:
    assert refine({}) == ()
    assert refine({0: [()], 1: [()]}) == (((), (0, 1)),), "the element of a 0-dimensional tensor"
    assert refine({0: [((3, 3),)], 1: []}) == ()
    assert tiling_problem([()], ()) == ""
    assert tiling_problem([], ()) == "the range [] is missing"
    assert tiling_problem([], (0, 3)) == ""
    assert tiling_problem([((0, 0), (0, 3))], (0, 3)) == ""
    assert tiling_problem([((0, 4),)], (4, 4)) == "the range [0:4] is outside of shape (4, 4)"
    assert tiling_problem([((0, 3),), ((2, 4),)], (4,)) == "the ranges [0:3] and [2:4] overlap"
    assert is_out_of_bounds(((2, 1),), (4,))
    assert not is_out_of_bounds(((4, 4),), (4,))
    assert format_box(((0, 4), (2, 8))) == "[0:4, 2:8]"
    assert format_boxes([]) == "nothing"
    assert format_boxes([((0, 1),)] * 5) == "[0:1], [0:1], [0:1] and 2 more"


@settings(max_examples=100, deadline=None)
@given(drawn=shape_and_boxes(limit=7))
def test_a_box_set_finds_overlaps_crossings_and_holes(drawn: tuple[tuple[int, ...], list[Box]]) -> None:
    shape, boxes = drawn
    boxes = sorted({box for box in boxes if volume(box)})
    box_set = BoxSet(boxes, len(shape))
    pairs = list(itertools.combinations(range(len(boxes)), 2))
    overlapping = [(i, j) for i, j in pairs if intersection(boxes[i], boxes[j]) is not None]
    assert list(zip(*(column.tolist() for column in box_set.overlaps), strict=True)) == overlapping
    crossing = [(i, j) for i, j in overlapping if not contains(boxes[i], boxes[j]) and not contains(boxes[j], boxes[i])]
    assert box_set.first_crossing == (crossing[0] if crossing else None)
    hole = box_set.find_hole(shape)
    free = coverage(shape, boxes) == 0
    assert (hole is None) == (not free.any())
    assert hole is None or free[slices(hole)].all()


def test_thousands_of_boxes_are_checked_within_seconds() -> None:
    """A grid, flat ranges and a full tensor with its slices must all avoid pairwise comparison."""
    began = time.thread_time()
    grid = [((r, r + 1), (c, c + 4)) for r in range(64) for c in range(0, 256, 4)]
    assert tiling_problem(grid, (64, 256)) == ""
    ends = [0, *range(1007, 4_096_000, 1000), 4_096_000]
    flat = [box for start, stop in itertools.pairwise(ends) for box in flat_boxes((4096, 1000), start, stop)]
    assert len(flat) > 8000
    assert tiling_problem(flat, (4096, 1000)) == ""
    held = {k: [((k, k + 1),)] for k in range(4096)} | {5000: [((0, 4096),)]}
    cells = refine(held)
    assert len(cells) == 4096
    assert cells[17] == (((17, 18),), (17, 5000))
    assert time.thread_time() - began < 5, "comparing all pairs takes minutes of CPU time"
