"""Describe how one tensor is sharded across ranks.

`ShardingPattern` is the geometry: a shape, and parts that consist of boxes. `ShardingSpec` assigns the parts to ranks.
`TensorLayout` adds a name and a dtype. A model has thousands of tensors but few patterns, so overlaps and cells are
computed once per pattern, and ten thousand tensors on thousands of ranks take little memory.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain
from math import prod
from typing import cast

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.serialization.shard import MAX_BYTES, MAX_NAME, NATIVE_DTYPES, TensorKind
from baftd.checkpoint.sharding.overlap import BoxSet
from baftd.checkpoint.sharding.ranges import Box, Cell, format_box, format_boxes, full_box, is_out_of_bounds, volume
from baftd.errors import LayoutError

__all__ = ["RankPosition", "RankSet", "ShardingPattern", "ShardingSpec", "TensorLayout"]

DTYPE = re.compile(r"[A-Za-z][A-Za-z0-9_.]{0,63}")


def _is_valid_unicode(name: str) -> bool:
    """Return True if the name can be encoded as UTF-8."""
    return name.isascii() or not any("\ud800" <= character <= "\udfff" for character in name)


@dataclass(frozen=True)
class RankPosition:
    """A rank's position in the job. Unknown values are empty.

    Attributes:
        stages: Its pipeline stages. There are several with interleaved or bidirectional schedules.
        coordinates: Its coordinate on each named mesh axis.
        node: The node that it runs on.
    """

    rank: int
    stages: tuple[int, ...] = ()
    coordinates: Mapping[str, int] = field(default_factory=dict)
    node: str = ""

    def problem(self) -> str:
        """Return the reason why the position is invalid, or an empty string."""
        stages, coordinates = (0, *self.stages), (0, *self.coordinates.values())
        if min(stages) < 0 or max(stages) > MAX_BYTES or len(set(self.stages)) < len(self.stages):
            return f"stages must be distinct and non-negative, got {self.stages}"
        if min(coordinates) < 0 or max(coordinates) >= MAX_BYTES:
            return f"coordinates must be non-negative, got {dict(self.coordinates)}"
        for text in (*self.coordinates, self.node):
            if len(text) > MAX_NAME or not _is_valid_unicode(text):
                return f"names must be valid Unicode of at most {MAX_NAME} characters"
        return ""


class RankSet(tuple[int, ...]):
    """Many ranks in ascending order. Specs share one instance, and using it as a key does not visit each rank."""

    @staticmethod
    def of(ranks: Iterable[int]) -> tuple[int, ...]:
        """Sort the ranks. A few of them are cheaper as a plain tuple."""
        if isinstance(ranks, RankSet):
            return ranks
        ordered = sorted(map(int, ranks))
        return RankSet(ordered) if len(ordered) > 32 else tuple(ordered)

    def __hash__(self) -> int:
        return self._hash

    @cached_property
    def _hash(self) -> int:
        return super().__hash__()

    @cached_property
    def array(self) -> npt.NDArray[np.int64]:
        """The ranks as an array."""
        return np.array(self, dtype=np.int64)


def _concatenate(rank_sets: Sequence[tuple[int, ...]]) -> npt.NDArray[np.int64]:
    if rank_sets and all(isinstance(ranks, RankSet) for ranks in rank_sets):
        return np.concatenate([cast("RankSet", ranks).array for ranks in rank_sets])
    return np.fromiter(chain.from_iterable(rank_sets), np.int64)


@dataclass(frozen=True)
class ShardingPattern:
    """A tensor shape and the distinct parts of it that ranks hold.

    Attributes:
        parts: The nonempty boxes of each part, in storage order. A part may have none.
        crossing: True if boxes may overlap partially, as when one tensor is sharded in two different ways.
    """

    shape: tuple[int, ...]
    parts: tuple[tuple[Box, ...], ...]
    crossing: bool = False

    def __hash__(self) -> int:
        return self._hash

    @cached_property
    def _hash(self) -> int:
        return hash((self.shape, self.parts, self.crossing))

    @cached_property
    def elements(self) -> tuple[int, ...]:
        """The number of elements in each part."""
        return tuple(sum(map(volume, boxes)) for boxes in self.parts)

    @cached_property
    def _parts_by_box(self) -> dict[Box, tuple[int, ...]]:
        """The distinct boxes in sorted order, with the parts that contain each."""
        owners: dict[Box, list[int]] = {}
        for index, boxes in enumerate(self.parts):
            for box in boxes:
                owners.setdefault(box, []).append(index)
        return {box: tuple(owners[box]) for box in sorted(owners)}

    @cached_property
    def _box_set(self) -> BoxSet:
        return BoxSet(list(self._parts_by_box), len(self.shape))

    @cached_property
    def cells(self) -> tuple[Cell, ...]:
        """The disjoint cells that cover the tensor, sorted by box. Their `holders` are part indices."""
        if not self._parts_by_box:
            return ()
        return self._box_set.cells(list(self._parts_by_box.values()))

    def problem(self) -> _PatternProblem | None:
        """Return the first out-of-bounds range, forbidden overlap or hole, or None if the pattern is valid."""
        for box, parts in self._parts_by_box.items():
            if is_out_of_bounds(box, self.shape):
                return _PatternProblem("outside", parts[:1], (box,))
        if not self._parts_by_box:
            return None if not prod(self.shape) else _PatternProblem("hole", (), (), full_box(self.shape))
        self_overlap = self._find_self_overlap()
        if self_overlap is not None:
            return self_overlap
        boxes = self._box_set.boxes
        crossing = None if self.crossing else self._box_set.first_crossing
        if crossing is not None:
            first, second = (boxes[index] for index in crossing)
            return _PatternProblem(
                "overlap", (self._parts_by_box[first][0], self._parts_by_box[second][0]), (first, second)
            )
        hole = self._box_set.find_hole(self.shape)
        if hole is None:
            return None
        nearest = min(boxes, key=lambda box: (_distance(box, hole), box))
        return _PatternProblem("hole", (self._parts_by_box[nearest][0],), (nearest,), hole)

    def _find_self_overlap(self) -> _PatternProblem | None:
        """Find two overlapping boxes within one part, whose ranks would hold the same elements twice."""
        for index, boxes in enumerate(self.parts):
            if len(set(boxes)) < len(boxes):
                box = next(box for box, count in Counter(boxes).items() if count > 1)
                return _PatternProblem("twice", (index, index), (box, box))
        distinct, owners = self._box_set.boxes, list(self._parts_by_box.values())
        for first, second in zip(*(column.tolist() for column in self._box_set.overlaps), strict=True):
            both = set(owners[first]).intersection(owners[second])
            if both:
                return _PatternProblem("twice", (min(both), min(both)), (distinct[first], distinct[second]))
        return None


@dataclass(frozen=True)
class _PatternProblem:
    kind: str
    parts: tuple[int, ...]
    boxes: tuple[Box, ...]
    hole: Box = ()


def _distance(box: Box, other: Box) -> int:
    """Return the gap between two boxes in elements, summed over all dimensions."""
    return sum(max(0, r - q, p - s) for (p, q), (r, s) in zip(box, other, strict=True))


@dataclass(frozen=True)
class ShardingSpec:
    """Assigns the parts of a pattern to ranks. Create it with `ShardingSpec.of` or `ShardingSpec.of_groups`.

    `ranks[i]` lists the holders of part i in ascending order. No rank holds two parts, and parts are sorted by their
    first rank.
    """

    pattern: ShardingPattern
    ranks: tuple[tuple[int, ...], ...]

    def __hash__(self) -> int:
        return self._hash

    @cached_property
    def _hash(self) -> int:
        return hash((self.pattern, self.ranks))

    @staticmethod
    def of(shape: Sequence[int], held: Mapping[int, Sequence[Box]], *, crossing: bool = False) -> ShardingSpec:
        """Build a spec from each rank's boxes in storage order. A rank with an empty shard has no boxes."""
        groups: dict[tuple[Box, ...], list[int]] = {}
        for rank, boxes in held.items():
            groups.setdefault(tuple(boxes), []).append(rank)
        return ShardingSpec.of_groups(shape, groups.items(), crossing=crossing)

    @staticmethod
    def of_groups(
        shape: Sequence[int], groups: Iterable[tuple[Sequence[Box], Iterable[int]]], *, crossing: bool = False
    ) -> ShardingSpec:
        """Build a spec from (boxes in storage order, ranks that hold them) pairs, without iterating over every rank.

        Raises:
            ValueError: A rank appears twice.
        """
        ranks_of: dict[tuple[Box, ...], list[Iterable[int]]] = {}
        for boxes, ranks in groups:
            nonempty = tuple(
                tuple((int(start), int(stop)) for start, stop in box) for box in boxes if _should_keep(box)
            )
            ranks_of.setdefault(nonempty, []).append(ranks)
        merged = ((RankSet.of(sets[0] if len(sets) == 1 else chain(*sets)), boxes) for boxes, sets in ranks_of.items())
        parts = sorted(part for part in merged if part[0])
        pattern = ShardingPattern(tuple(map(int, shape)), tuple(boxes for _, boxes in parts), crossing)
        spec = ShardingSpec(pattern, tuple(ranks for ranks, _ in parts))
        all_ranks = _concatenate(spec.ranks)
        if len(all_ranks) > 1:
            ordered = np.sort(all_ranks, kind="stable")  # merges the sorted runs
            duplicates = ordered[1:][ordered[1:] == ordered[:-1]]
            if len(duplicates):
                raise ValueError(f"rank {int(duplicates[0])} is listed twice as a holder")
        return spec

    @staticmethod
    def own(shape: Sequence[int], rank: int) -> ShardingSpec:
        """Return the spec of a tensor that one rank holds in full."""
        return ShardingSpec.of_groups(shape, [((full_box(shape),), (rank,))])

    @property
    def shape(self) -> tuple[int, ...]:
        """The global shape."""
        return self.pattern.shape

    @cached_property
    def held(self) -> Mapping[int, tuple[Box, ...]]:
        """The boxes of each rank in storage order, sorted by rank."""
        pairs = [(rank, boxes) for ranks, boxes in zip(self.ranks, self.pattern.parts, strict=True) for rank in ranks]
        return dict(sorted(pairs))

    @cached_property
    def cells(self) -> tuple[Cell, ...]:
        """The disjoint cells that cover the tensor, sorted by box.

        Each is contained in one box of each of its holders.
        """
        merged_holders: dict[tuple[int, ...], tuple[int, ...]] = {}
        cells = []
        for box, parts in self.pattern.cells:
            if parts not in merged_holders:
                ranks = [self.ranks[part] for part in parts]
                merged_holders[parts] = ranks[0] if len(ranks) == 1 else RankSet.of(chain(*ranks))
            cells.append(Cell(box, merged_holders[parts]))
        return tuple(cells)

    def check(self, name: str, world: int) -> None:
        """Raise `LayoutError`, naming the tensor, rank and range, unless the spec is valid.

        Ranges must be in bounds and cover the tensor. Unless `crossing` is set, overlapping ranges must be equal or
        nested.
        """
        for ranks in self.ranks:
            if ranks[0] < 0 or ranks[-1] >= world:
                rank = ranks[0] if ranks[0] < 0 else ranks[-1]
                raise LayoutError(
                    f"tensor {name!r}: rank {rank} is listed as a holder, but there are only {world} ranks.",
                    tensor=name,
                    rank=rank,
                    ranges=format_boxes(self.held[rank]),
                )
        if not self.ranks:
            raise LayoutError(f"tensor {name!r} of shape {self.shape} is held by no rank.", tensor=name)
        try:
            problem = self.pattern.problem()
        except LayoutError as error:
            rank = self.ranks[0][0]
            message = f"tensor {name!r}, held by rank {rank} and others: {error.message}"
            raise LayoutError(message, tensor=name, rank=rank, ranges=error.ranges) from None
        if problem is not None:
            raise self._error(name, problem)

    def _error(self, name: str, problem: _PatternProblem) -> LayoutError:
        ranks = [self.ranks[part][0] for part in problem.parts]
        ranges = [format_box(box) for box in problem.boxes]
        if problem.kind == "outside":
            return LayoutError(
                f"tensor {name!r}: rank {ranks[0]} holds {ranges[0]}, which is out of bounds for shape {self.shape}.",
                tensor=name,
                rank=ranks[0],
                ranges=ranges[0],
            )
        if problem.kind == "twice":
            return LayoutError(
                f"tensor {name!r}: rank {ranks[0]} holds {ranges[0]} and {ranges[1]}, which share elements.",
                tensor=name,
                rank=ranks[0],
                ranges=" and ".join(ranges),
            )
        if problem.kind == "overlap":
            return LayoutError(
                f"tensor {name!r} of shape {self.shape}: rank {ranks[0]} holds {ranges[0]} and rank {ranks[1]} holds "
                f"{ranges[1]}; they overlap, and neither contains the other.",
                hint="Ranges of one tensor must be equal, nested or disjoint. Pass crossing=True if it is sharded "
                "in two ways.",
                tensor=name,
                rank=ranks[1],
                ranges=" and ".join(ranges),
            )
        hole = format_box(problem.hole)
        rank = ranks[0] if ranks else self.ranks[0][0]
        nearest = (
            f"the nearest range is {ranges[0]} of rank {rank}" if ranks else f"rank {rank} holds nothing of it either"
        )
        return LayoutError(
            f"tensor {name!r} of shape {self.shape}: no rank holds {hole}; {nearest}.",
            tensor=name,
            rank=rank,
            ranges=hole,
        )


def _should_keep(box: Box) -> bool:
    """Return True unless the box is empty. Invalid boxes are kept so that `ShardingPattern.problem` reports them."""
    return all(start != stop for start, stop in box)


@dataclass(frozen=True)
class TensorLayout:
    """A tensor and its sharding.

    Attributes:
        itemsize: The bytes per element.
        kind: "stable" or "volatile", as in `TensorEntry`.
        holding: The sharding spec, which is shared with all tensors that are sharded the same way.
        owner: The rank of a rank-local tensor, which has no sharding information. None for a tensor with ranges.
        aliases: Other names for the same storage (tied tensors).
    """

    name: str
    dtype: str
    itemsize: int
    kind: TensorKind
    holding: ShardingSpec
    owner: int | None = None
    aliases: tuple[str, ...] = ()

    @property
    def shape(self) -> tuple[int, ...]:
        """The global shape."""
        return self.holding.pattern.shape

    @property
    def held(self) -> Mapping[int, tuple[Box, ...]]:
        """The boxes of each rank in storage order. The mapping is shared and must not be modified."""
        return self.holding.held

    @property
    def nbytes(self) -> int:
        """The size of the global tensor in bytes."""
        return prod(self.shape) * self.itemsize

    @property
    def replicated(self) -> bool:
        """True if ranks that hold the same range are replicas, so that one of them can save it for all.

        This holds only for stable tensors. Volatile ones, such as batch-norm statistics, may differ and are saved by
        every holder.
        """
        return self.kind == "stable" and self.owner is None

    def cells(self) -> tuple[Cell, ...]:
        """Return the disjoint cells that cover the tensor, with the ranks that hold each."""
        return self.holding.cells

    def problem(self) -> str:
        """Return the reason why the name, dtype or size is invalid, or an empty string."""
        for name in (self.name, *self.aliases):
            if not 0 < len(name) <= MAX_NAME or not _is_valid_unicode(name):
                return f"its name must be valid Unicode of 1 to {MAX_NAME} characters"
        if self.dtype not in NATIVE_DTYPES and not DTYPE.fullmatch(self.dtype):
            return f"dtype {self.dtype!r} is not a valid dtype name"
        if self.kind not in ("stable", "volatile"):
            return f"kind {self.kind!r} is neither 'stable' nor 'volatile'"
        if not 1 <= self.itemsize <= MAX_BYTES:
            return f"itemsize {self.itemsize} is out of range"
        sizes = (0, *self.shape)
        if min(sizes) < 0 or max(sizes) > MAX_BYTES or self.nbytes > MAX_BYTES:
            return f"shape {self.shape} of {self.dtype} is out of range"
        return ""
