"""Find the overlaps and holes in a set of boxes, and split the boxes into disjoint cells.

Thousands of ranks produce too many boxes to compare pairwise, so they are swept along one dimension.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from math import prod
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.sharding.ranges import (
    Box,
    Cell,
    format_box,
    format_boxes,
    full_box,
    is_out_of_bounds,
    subtract,
    volume,
)
from baftd.errors import LayoutError

__all__ = ["MAX_OVERLAPS", "BoxSet", "tiling_problem"]

_Ints: TypeAlias = npt.NDArray[np.int64]

_PAIR_BATCH_SIZE = 1 << 20
"""The number of candidate pairs tested per batch, which bounds the memory used to find overlaps."""
MAX_OVERLAPS = 1 << 22
"""The maximum number of overlapping range pairs in one tensor. Nested sharding over thousands of ranks has
thousands.
"""


class BoxSet:
    """The distinct, nonempty boxes of one tensor. They must be sorted, and are referred to by index."""

    def __init__(self, boxes: Sequence[Box], dimensions: int) -> None:
        self.boxes = boxes
        corners = np.array(boxes, dtype=np.int64).reshape(len(boxes), dimensions, 2)
        self._low: _Ints = corners[:, :, 0]
        self._high: _Ints = corners[:, :, 1]

    @cached_property
    def volumes(self) -> list[int]:
        """The number of elements in each box."""
        sizes: list[int] = np.prod(self._high - self._low, axis=1, dtype=np.int64).tolist()
        return sizes

    @cached_property
    def overlaps(self) -> tuple[_Ints, _Ints]:
        """The sorted pairs of overlapping boxes as two index arrays, with the smaller index first.

        Raises:
            LayoutError: There are more than `MAX_OVERLAPS` pairs.
        """
        empty = np.empty(0, np.int64)
        firsts, seconds, total = [empty], [empty], 0
        for first, second in self._overlapping_pairs():
            total += len(first)
            if total > MAX_OVERLAPS:
                raise LayoutError(
                    f"{len(self.boxes)} ranges overlap one another in more than {MAX_OVERLAPS} pairs.",
                    ranges=format_boxes(self.boxes),
                )
            firsts.append(np.minimum(first, second))
            seconds.append(np.maximum(first, second))
        first, second = np.concatenate(firsts), np.concatenate(seconds)
        order = np.lexsort((second, first))
        return first[order], second[order]

    @property
    def overlap(self) -> tuple[int, int] | None:
        """One pair of overlapping boxes, or None if all are disjoint."""
        for first, second in self._overlapping_pairs():
            if len(first):
                return min(int(first[0]), int(second[0])), max(int(first[0]), int(second[0]))
        return None

    def _overlapping_pairs(self) -> Iterator[tuple[_Ints, _Ints]]:
        """Yield the overlapping pairs, one batch of candidates at a time."""
        for first, second in self._candidates():
            intersects = ((self._low[first] < self._high[second]) & (self._low[second] < self._high[first])).all(axis=1)
            yield first[intersects], second[intersects]

    def _is_grid(self) -> bool:
        """Return True if the boxes are the Cartesian product of disjoint intervals, in which case none overlap."""
        count, dimensions = self._low.shape
        combinations = 1
        for axis in range(dimensions):
            intervals = np.unique(np.stack((self._low[:, axis], self._high[:, axis]), axis=1), axis=0)
            if (intervals[1:, 0] < intervals[:-1, 1]).any():
                return False
            combinations *= len(intervals)
        return combinations == count

    @cached_property
    def first_crossing(self) -> tuple[int, int] | None:
        """The first pair of boxes that overlap without one containing the other."""
        first, second = self.overlaps
        if not len(first):
            return None
        crossing = np.flatnonzero(~(self._within(first, second) | self._within(second, first)))
        return (int(first[crossing[0]]), int(second[crossing[0]])) if len(crossing) else None

    def find_hole(self, shape: Sequence[int]) -> Box | None:
        """Return a range of a tensor of this shape that no box covers, or None if there is none."""
        if self._covered() >= prod(shape):
            return None
        holes = [full_box(shape)]
        passed: list[Box] = []  # these end before the remaining boxes start
        for box in self.boxes:
            passed += [hole for hole in holes if hole[0][1] <= box[0][0]]
            holes = [part for hole in holes if hole[0][1] > box[0][0] for part in subtract(hole, box)]
        return min(box for box, _ in _merge_adjacent([(hole, ()) for hole in passed + holes]))

    def cells(self, holders: Sequence[tuple[int, ...]]) -> tuple[Cell, ...]:
        """Split the boxes into sorted, disjoint cells. `holders[i]` lists the ranks of box i in ascending order."""
        cells = []
        for indices in self._components():
            if len(indices) == 1:
                cells.append(Cell(self.boxes[indices[0]], holders[indices[0]]))
                continue
            merged_holders: dict[tuple[int, ...], tuple[int, ...]] = {}
            for box, signature in _split_into_cells(self.boxes, indices):
                if signature not in merged_holders:
                    merged_holders[signature] = tuple(sorted({rank for index in signature for rank in holders[index]}))
                cells.append(Cell(box, merged_holders[signature]))
        cells.sort(key=lambda cell: cell.box)
        return tuple(cells)

    def _covered(self) -> int:
        """Return the number of elements covered by at least one box."""
        first, second = self.overlaps
        if not len(first):
            return sum(self.volumes)
        if self.first_crossing is None:
            inner = set(np.where(self._within(first, second), first, second).tolist())
            return sum(size for index, size in enumerate(self.volumes) if index not in inner)
        return sum(volume(cell.box) for cell in self.cells([()] * len(self.boxes)))

    def _within(self, inner: _Ints, outer: _Ints) -> npt.NDArray[np.bool_]:
        inside: npt.NDArray[np.bool_] = (
            (self._low[outer] <= self._low[inner]) & (self._high[inner] <= self._high[outer])
        ).all(axis=1)
        return inside

    def _candidates(self) -> Iterator[tuple[_Ints, _Ints]]:
        """Yield, in batches, the pairs that overlap along the dimension with the fewest overlaps."""
        count, dimensions = self._low.shape
        if count < 2 or not dimensions:
            return
        best: tuple[int, _Ints, _Ints] | None = None
        for axis in range(dimensions):
            order = np.argsort(self._low[:, axis], kind="stable")
            low = self._low[order, axis]
            # In this order, box k overlaps the later boxes that start before it ends.
            counts = np.searchsorted(low, self._high[order, axis], side="left") - np.arange(1, count + 1)
            total = int(counts.sum())
            if not total:
                return
            if best is None or total < best[0]:
                best = total, order, counts
        assert best is not None
        total, order, counts = best
        if total > _PAIR_BATCH_SIZE and self._is_grid():
            return
        ends = np.cumsum(counts)
        begin = 0
        while begin < count:
            done = int(ends[begin - 1]) if begin else 0
            end = max(begin + 1, int(np.searchsorted(ends, done + _PAIR_BATCH_SIZE, side="right")))
            part = counts[begin:end]
            first = np.repeat(np.arange(begin, end), part)
            second = np.arange(int(part.sum())) - np.repeat(np.cumsum(part) - part, part) + first + 1
            if len(first):
                yield order[first], order[second]
            begin = end

    def _components(self) -> list[list[int]]:
        """Return the connected components of the overlap graph as sorted lists of box indices."""
        parent = list(range(len(self.boxes)))

        def root(index: int) -> int:
            while parent[index] != index:
                parent[index] = parent[parent[index]]
                index = parent[index]
            return index

        first, second = self.overlaps
        for one, other in zip(first.tolist(), second.tolist(), strict=True):
            a, b = root(one), root(other)
            parent[max(a, b)] = min(a, b)
        grouped: dict[int, list[int]] = {}
        for index in range(len(self.boxes)):
            grouped.setdefault(root(index), []).append(index)
        return list(grouped.values())


def tiling_problem(boxes: Iterable[Box], shape: Sequence[int]) -> str:
    """Describe why `boxes` do not cover a tensor of `shape` exactly once. Return an empty string if they do.

    The cost is near-linear in the number of boxes for grids, and for other inputs that are tilings or close to one.
    """
    listed = list(boxes)
    for box in listed:
        if is_out_of_bounds(box, shape):
            return f"the range {format_box(box)} is outside of shape {tuple(shape)}"
    nonempty = sorted(box for box in listed if volume(box))
    for left, right in pairwise(nonempty):
        if left == right:
            return f"the range {format_box(left)} appears twice"
    box_set = BoxSet(nonempty, len(shape))
    pair = box_set.overlap
    if pair is not None:
        return f"the ranges {format_box(nonempty[pair[0]])} and {format_box(nonempty[pair[1]])} overlap"
    hole = box_set.find_hole(shape)
    return "" if hole is None else f"the range {format_box(hole)} is missing"


def _split_into_cells(boxes: Sequence[Box], indices: Sequence[int]) -> list[tuple[Box, tuple[int, ...]]]:
    """Cover the boxes at `indices` with disjoint boxes, each paired with the indices of the boxes that contain it.

    The region is bisected at its median interior corner until each box covers every part either fully or not at all.
    Neighbors that were split unnecessarily are then merged.
    """
    hull = tuple(
        (min(boxes[n][axis][0] for n in indices), max(boxes[n][axis][1] for n in indices))
        for axis in range(len(boxes[indices[0]]))
    )
    done: list[tuple[Box, tuple[int, ...]]] = []
    stack: list[tuple[Box, list[int]]] = [(hull, list(indices))]
    while stack:
        region, inside = stack.pop()
        corners: list[int] = []
        cut_axis = 0
        for axis, (start, stop) in enumerate(region):
            found = {corner for n in inside for corner in boxes[n][axis] if start < corner < stop}
            if len(found) > len(corners):
                corners, cut_axis = sorted(found), axis
        if not corners:
            done.append((region, tuple(inside)))
            continue
        median = corners[len(corners) // 2]
        start, stop = region[cut_axis]
        for part in ((start, median), (median, stop)):
            half = (*region[:cut_axis], part, *region[cut_axis + 1 :])
            left = [n for n in inside if boxes[n][cut_axis][0] < part[1] and part[0] < boxes[n][cut_axis][1]]
            if left:
                stack.append((half, left))
    return _merge_adjacent(done)


def _merge_adjacent(parts: list[tuple[Box, tuple[int, ...]]]) -> list[tuple[Box, tuple[int, ...]]]:
    """Merge boxes with the same signature that touch along one dimension and are equal in all others."""
    axis, unchanged, dimensions = 0, 0, len(parts[0][0])
    while unchanged < dimensions:
        rows: dict[tuple[tuple[int, ...], Box, Box], list[tuple[int, int]]] = {}
        for box, signature in parts:
            rows.setdefault((signature, box[:axis], box[axis + 1 :]), []).append(box[axis])
        joined: list[tuple[Box, tuple[int, ...]]] = []
        for (signature, before, after), intervals in rows.items():
            intervals.sort()
            start, stop = intervals[0]
            for low, high in [*intervals[1:], (-1, -1)]:
                if low == stop:
                    stop = high
                    continue
                joined.append(((*before, (start, stop), *after), signature))
                start, stop = low, high
        unchanged = unchanged + 1 if len(joined) == len(parts) else 1
        parts = joined
        axis = (axis + 1) % dimensions
    return parts
