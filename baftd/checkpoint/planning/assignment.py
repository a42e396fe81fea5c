"""Assign each byte to the rank that saves it, splitting replicated ranges so that all copy windows fill evenly.

Bytes with a single holder (rank-local tensors, shards of a sharded optimizer) and volatile tensors are always saved by
their rank and form its base load. All ranges with the same holders form a *replica class*. `balance` computes exactly
how many bytes of each class each holder saves, equalizing load over capacity from the most loaded rank down. Tensors
are then assigned, largest first, to the rank with the largest remaining quota, and split between rows if they exceed
it.

A rank's capacity is the bytes that it can copy in its windows per step. The most loaded rank exceeds the fractional
optimum by at most 1/64, or by one element per class if that is more. Splits fall within a row only if a single row is
too large for this bound. Loads count only tensors, not the auxiliary state that every rank saves for itself.

Tensors can be exempt from splitting (`unsplit`: one rank saves each whole range) or from deduplication (`no_dedup`:
every holder saves its range).

Classes and nodes that differ only in their ranks are solved once, and a rank's ranges are listed on demand, so the
cost does not grow with tensors times ranks.

The result is deterministic across machines, so nodes exchange its digest instead of the assignment.
"""

from __future__ import annotations

import hashlib
import heapq
import json
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from math import prod
from typing import TYPE_CHECKING, Literal, NamedTuple, TypeAlias, TypeVar

import numpy as np

from baftd.checkpoint.planning.balance import balance_loads
from baftd.checkpoint.planning.node_dedup import choose_savers
from baftd.checkpoint.sharding.ranges import Box, Cell, flat_boxes, format_box, full_box, volume
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.checkpoint.sharding.tensor_layout import ShardingSpec

__all__ = [
    "Assignment",
    "AssignmentMode",
    "CellPiece",
    "CoverageGap",
    "HeldRanges",
    "ReplicaClass",
    "SavedRange",
    "assign_deduplicated",
    "assign_per_node",
    "assign_to_all_holders",
    "first_gap",
    "header_name_bytes",
]

AssignmentMode: TypeAlias = Literal["divided", "node", "all"]

_T = TypeVar("_T")

SLACK = 64
"""A rank may exceed its exact quota by 1 / SLACK of its load, so that splits can fall between rows."""


class SavedRange(NamedTuple):
    """A range that a rank saves. `tensor` indexes `Layout.tensors`, and `box` is in global coordinates."""

    tensor: int
    box: Box


class CellPiece(NamedTuple):
    """Elements `[start, stop)`, in row-major order, of a cell with several holders.

    `cell` indexes the tensor's cells.
    """

    tensor: int
    cell: int
    start: int
    stop: int


@dataclass(frozen=True)
class ReplicaClass:
    """All ranges with the same holders. A rank's unique data forms a class with a single holder.

    Attributes:
        nbytes: The size of one replica.
        taken: The bytes that each holder saves. Holders that save nothing are omitted.
    """

    holders: tuple[int, ...]
    nbytes: int
    taken: Mapping[int, int]


class HeldRanges(NamedTuple):
    """Ranges of one or more tensors that each of `ranks` holds.

    Attributes:
        nbytes: Their total size on one rank.
        whole: True if they are complete tensors.
        replicated: True if equal ranges have equal contents on all of the ranks.
    """

    ranks: tuple[int, ...]
    nbytes: int
    whole: bool
    replicated: bool


class _TensorGroup(NamedTuple):
    """Tensors with the same sharding, as ascending indices into `Layout.tensors`."""

    holding: ShardingSpec
    itemsize: int
    replicated: bool
    tensors: tuple[int, ...]
    name_bytes: int
    """The total size of their names in a shard header."""
    unsplit: bool = False
    """True if their cells must not be split."""


class _OnDemand(Mapping[int, _T]):
    """A value for each of some ranks, computed on first use."""

    def __init__(self, ranks: Iterable[int], compute: Callable[[int], _T]) -> None:
        self._ranks = dict.fromkeys(sorted(ranks))
        self._compute = cache(compute)

    def __getitem__(self, rank: int) -> _T:
        if rank not in self._ranks:
            raise KeyError(rank)
        return self._compute(rank)

    def __iter__(self) -> Iterator[int]:
        return iter(self._ranks)

    def __len__(self) -> int:
        return len(self._ranks)


@dataclass
class _Share:
    """What one rank saves of the ranges that it holds with others. The `cell` of a piece indexes those ranges."""

    nbytes: int = 0
    entries: int = 0
    name_bytes: int = 0
    pieces: list[CellPiece] = field(default_factory=list)


@dataclass(frozen=True, eq=False)
class Assignment:
    """The ranges of a layout that each rank saves. Create it with one of the `assign_` functions.

    Attributes:
        mode: "divided" if each replicated byte is saved by one rank, "node" if by one rank of each node that
            deduplicates, or "all" if every holder saves all that it holds.
        capacity: The capacity of each rank, or None if all ranks count as equal.
        loads: The bytes that each rank saves.
        entries: The number of ranges that each rank saves.
        name_bytes: The total size of those ranges' names in each rank's shard header.
        classes: The replica classes, sorted by holders.
    """

    layout: Layout
    mode: AssignmentMode
    capacity: tuple[int, ...] | None
    loads: tuple[int, ...]
    entries: tuple[int, ...]
    name_bytes: tuple[int, ...]
    classes: tuple[ReplicaClass, ...]
    optimum: float
    """The lowest possible peak `fill` among ranks with a window if elements were divisible, or 0 if no rank has one."""
    _groups: tuple[_TensorGroup, ...]
    _pieces: Mapping[int, tuple[CellPiece, ...]]
    _shared_in_node: Mapping[int, Collection[tuple[int, ...]]] = field(default_factory=dict)
    """For each rank, the holders of the ranges that it shares with others on a node that deduplicates."""
    _saved_for_node: Mapping[int, Sequence[SavedRange]] = field(default_factory=dict)
    """Those of these ranges that each rank saves."""

    def ranges_of(self, rank: int) -> tuple[SavedRange, ...]:
        """Return the ranges that a rank saves, sorted by tensor and box. The result is not cached."""
        ranges = list(self._saved_for_node.get(rank, ()))
        for holders in self._holders_with.get(rank, ()):
            for index, held in self._parts[holders]:
                group = self._groups[index]
                if group.replicated and holders in self._shared_in_node.get(rank, ()):
                    continue
                boxes = self._sole[index].get(rank, ()) if self.mode == "divided" and group.replicated else held
                ranges += [SavedRange(tensor, box) for box in boxes for tensor in group.tensors]
        for piece in self._pieces.get(rank, ()):
            cell = self.layout.tensors[piece.tensor].cells()[piece.cell]
            ranges += [SavedRange(piece.tensor, box) for box in _boxes(cell.box, piece.start, piece.stop)]
        return tuple(sorted(ranges))

    def held_ranges(self) -> Iterator[HeldRanges]:
        """Yield all ranges of the layout, regardless of which rank saves them, in a deterministic order."""
        for group in self._groups:
            pattern = group.holding.pattern
            size = volume(tuple((0, length) for length in pattern.shape))
            for ranks, elements in zip(group.holding.ranks, pattern.elements, strict=True):
                nbytes = elements * group.itemsize * len(group.tensors)
                yield HeldRanges(ranks, nbytes, elements == size, group.replicated)

    def bytes_of(self, rank: int) -> int:
        """Return the bytes that a rank saves."""
        return self.loads[rank]

    @property
    def total(self) -> int:
        """The bytes that all ranks save together."""
        return sum(self.loads)

    def fill(self, rank: int) -> float | None:
        """Return the rank's load over its capacity, or the plain load if there are no capacities.

        Return None for a rank that has a load but no window.
        """
        if self.capacity is None:
            return float(self.loads[rank])
        if not self.capacity[rank]:
            return None if self.loads[rank] else 0.0
        return self.loads[rank] / self.capacity[rank]

    @cached_property
    def peak(self) -> float:
        """The largest `fill` among ranks that have a window."""
        return max((fill for rank in range(len(self.loads)) if (fill := self.fill(rank)) is not None), default=0.0)

    @cached_property
    def most_loaded_rank(self) -> int:
        """The rank with the largest `fill`. A rank with a load but no window comes before all others."""
        ranks = range(len(self.loads))
        return max(ranks, key=lambda rank: (rank in self._no_window, self.fill(rank) or self.loads[rank], -rank))

    @property
    def windowless(self) -> tuple[int, ...]:
        """The ranks that have no window but must save data that no other rank can."""
        return tuple(sorted(self._no_window))

    @cached_property
    def digest(self) -> bytes:
        """A 16-byte ID of the assignment and its layout."""
        state = hashlib.blake2b(self.layout.digest(), digest_size=16, person=b"baft savers")
        state.update(self.mode.encode())
        for rank in sorted(self._pieces):
            state.update(np.array([(rank, 0, 0, 0), *self._pieces[rank]], dtype="<i8").tobytes())
        if self.mode == "node":
            state.update(np.array(self.loads, dtype="<i8").tobytes())
        return state.digest()

    @cached_property
    def held(self) -> tuple[tuple[int, int], ...]:
        """The number of ranges that each rank holds (saved or not), and the size of their names."""
        _, entries, names = _held_totals(self._groups, len(self.loads))
        return tuple(zip(entries, names, strict=True))

    @cached_property
    def _no_window(self) -> frozenset[int]:
        return frozenset(rank for rank in range(len(self.loads)) if self.fill(rank) is None)

    @cached_property
    def _parts(self) -> Mapping[tuple[int, ...], list[tuple[int, tuple[Box, ...]]]]:
        """For each set of ranks, the (group, boxes) that exactly these hold."""
        parts: dict[tuple[int, ...], list[tuple[int, tuple[Box, ...]]]] = defaultdict(list)
        for index, group in enumerate(self._groups):
            for ranks, boxes in zip(group.holding.ranks, group.holding.pattern.parts, strict=True):
                parts[ranks].append((index, boxes))
        return parts

    @cached_property
    def _holders_with(self) -> Mapping[int, list[tuple[int, ...]]]:
        """For each rank, the keys of `_parts` that include it."""
        by_rank: dict[int, list[tuple[int, ...]]] = defaultdict(list)
        for ranks in self._parts:
            for rank in ranks:
                by_rank[rank].append(ranks)
        return by_rank

    @cached_property
    def _sole(self) -> list[Mapping[int, list[Box]]]:
        """For each group, the boxes with a single holder, by rank."""
        return [_sole_boxes(group.holding.cells) if group.replicated else {} for group in self._groups]


def assign_deduplicated(
    layout: Layout,
    capacity: Mapping[int, int] | None = None,
    *,
    unsplit: Collection[int] = (),
    no_dedup: Collection[int] = (),
) -> Assignment:
    """Split replicated ranges among their holders so that each byte is saved once.

    Args:
        capacity: The bytes that each rank can copy in its windows per step, or None if all are equal. A rank with 0 has
            no window, and saves only what no rank with a window holds.
        unsplit: Indices of tensors whose cells must not be split. A rank may then exceed its quota by one such cell.
        no_dedup: Indices of tensors that every holder saves in full.

    Raises:
        UsageError: A rank's capacity is missing or negative.
    """
    capacities = None if capacity is None else _validate_capacity(layout.world, capacity)
    groups = _group_tensors(layout, frozenset(unsplit), frozenset(no_dedup))
    loads, entries, names = _held_totals((group for group in groups if not group.replicated), layout.world)
    members: dict[tuple[int, ...], list[tuple[int, int, int]]] = defaultdict(list)  # holders -> (bytes, group, cell)
    for group_index, group in enumerate(groups):
        if not group.replicated:
            continue
        count = len(group.tensors)
        for index, (box, holders) in enumerate(group.holding.cells):
            nbytes = volume(box) * group.itemsize
            if len(holders) > 1:
                members[holders].append((nbytes, group_index, index))
            else:
                loads[holders[0]] += nbytes * count
                entries[holders[0]] += count
                names[holders[0]] += group.name_bytes
    classes = [ReplicaClass((rank,), nbytes, {rank: nbytes}) for rank, nbytes in enumerate(loads) if nbytes]
    weights = dict(enumerate(capacities)) if capacities is not None else dict.fromkeys(range(layout.world), 1)
    shared = sorted(members)
    sizes = [
        sum(nbytes * len(groups[group_index].tensors) for nbytes, group_index, _ in members[key]) for key in shared
    ]
    quotas = balance_loads(list(zip(shared, sizes, strict=True)), dict(enumerate(loads)), weights)
    quota = list(loads)
    classes_of = [0] * layout.world
    for parts in quotas:
        for rank, part in parts.items():
            quota[rank] += part
            classes_of[rank] += 1
    slack = [quota[rank] // (SLACK * max(1, classes_of[rank])) for rank in range(layout.world)]
    solve = cache(lambda cells, targets: _assign_cells(layout, groups, cells, targets))
    shares: dict[int, list[tuple[_Share, list[tuple[int, int, int]]]]] = defaultdict(list)
    for holders, size, parts in zip(shared, sizes, quotas, strict=True):
        ordered = sorted(members[holders], key=lambda member: (-member[0], member[1], member[2]))
        cells = tuple((group, _sides(groups[group].holding.cells[index].box)) for _, group, index in ordered)
        ranks = sorted(parts)
        assigned = {}
        for rank, share in zip(ranks, solve(cells, tuple((parts[one], slack[one]) for one in ranks)), strict=True):
            if share.pieces:
                shares[rank].append((share, ordered))
                assigned[rank] = share.nbytes
                loads[rank] += share.nbytes
                entries[rank] += share.entries
                names[rank] += share.name_bytes
        classes.append(ReplicaClass(holders, size, assigned))

    def pieces_of(rank: int) -> tuple[CellPiece, ...]:
        return tuple(
            CellPiece(tensor, ordered[cell][2], start, stop)
            for share, ordered in shares[rank]
            for tensor, cell, start, stop in share.pieces
        )

    fills = (quota[rank] / weights[rank] for rank in range(layout.world) if weights[rank])
    return Assignment(
        layout=layout,
        mode="divided",
        capacity=capacities,
        loads=tuple(loads),
        entries=tuple(entries),
        name_bytes=tuple(names),
        classes=tuple(sorted(classes, key=lambda replica_class: replica_class.holders)),
        optimum=max(fills, default=0.0),
        _groups=groups,
        _pieces=_OnDemand(shares, pieces_of),
    )


def assign_to_all_holders(layout: Layout, capacity: Mapping[int, int] | None = None) -> Assignment:
    """Assign every range to all of its holders. `capacity` only affects `Assignment.fill`."""
    capacities = None if capacity is None else _validate_capacity(layout.world, capacity)
    groups = _group_tensors(layout)
    loads, entries, names = _held_totals(groups, layout.world)
    unique, _, _ = _held_totals((group for group in groups if not group.replicated), layout.world)
    sizes: dict[tuple[int, ...], int] = defaultdict(int)
    for group in groups:
        if not group.replicated:
            continue
        for box, holders in group.holding.cells:
            sizes[holders] += volume(box) * group.itemsize * len(group.tensors)
    for rank, nbytes in enumerate(unique):
        if nbytes:
            sizes[rank,] += nbytes
    assignment = Assignment(
        layout=layout,
        mode="all",
        capacity=capacities,
        loads=tuple(loads),
        entries=tuple(entries),
        name_bytes=tuple(names),
        classes=tuple(ReplicaClass(key, sizes[key], dict.fromkeys(key, sizes[key])) for key in sorted(sizes)),
        optimum=0.0,
        _groups=groups,
        _pieces={},
    )
    object.__setattr__(assignment, "optimum", assignment.peak)  # No bytes can be moved between ranks.
    return assignment


def assign_per_node(
    layout: Layout, node_of_rank: Mapping[int, str], nodes: Collection[str], capacity: Mapping[int, int] | None = None
) -> Assignment:
    """Predict the result of `plan_node_dedup` on each of `nodes`. The ranks of other nodes save all that they hold.

    `capacity` only affects `Assignment.fill`.
    """
    full = assign_to_all_holders(layout, capacity)
    groups = full._groups
    loads, entries, names = list(full.loads), list(full.entries), list(full.name_bytes)
    sizes: dict[tuple[int, ...], int] = defaultdict(int)
    taken: dict[tuple[int, ...], dict[int, int]] = defaultdict(lambda: defaultdict(int))
    shared: dict[int, set[tuple[int, ...]]] = defaultdict(set)
    sharing: dict[str, dict[tuple[int, ...], list[int]]] = defaultdict(dict)  # node -> all holders -> local ones
    for holders, parts in full._parts.items():
        replicated = _totals((groups[index], boxes) for index, boxes in parts if groups[index].replicated)
        volatile = _totals((groups[index], boxes) for index, boxes in parts)[0] - replicated[0]
        sizes[holders] += replicated[0]
        by_node: dict[str, list[int]] = defaultdict(list)
        for rank in holders:
            by_node[node_of_rank[rank]].append(rank)
            if volatile:
                sizes[rank,] += volatile
                taken[rank,][rank] += volatile
        for node, local in by_node.items() if replicated[0] else ():
            if len(local) == 1 or node not in nodes:
                for rank in local:
                    taken[holders][rank] += replicated[0]
                continue
            sharing[node][holders] = local
            for rank in local:
                shared[rank].add(holders)
                loads[rank] -= replicated[0]
                entries[rank] -= replicated[1]
                names[rank] -= replicated[2]

    solve_ranges = cache(lambda ranges, savers, base: _assign_whole(layout, groups, ranges, savers, base))

    @cache
    def solve(
        sets: tuple[tuple[int, ...], ...], savers: tuple[tuple[int, ...], ...], base: tuple[int, ...]
    ) -> tuple[list[Box], dict[tuple[int, int], _Share]]:
        ranges = sorted(
            (index, box, number)
            for number, holders in enumerate(sets)
            for index, boxes in full._parts[holders]
            if groups[index].replicated
            for box in boxes
        )
        shapes = tuple((index, volume(box), number) for index, box, number in ranges)
        return [box for _, box, _ in ranges], solve_ranges(shapes, savers, base)

    shares: dict[int, list[tuple[_Share, list[Box]]]] = defaultdict(list)
    for local_of in sharing.values():
        ranks = sorted({rank for local in local_of.values() for rank in local})
        position = {rank: number for number, rank in enumerate(ranks)}
        sets = tuple(local_of)
        savers = tuple(tuple(position[rank] for rank in local) for local in local_of.values())
        node_boxes, solution = solve(sets, savers, tuple(loads[rank] for rank in ranks))
        for (number, saver), share in solution.items():
            rank = ranks[saver]
            shares[rank].append((share, node_boxes))
            taken[sets[number]][rank] += share.nbytes
            loads[rank] += share.nbytes
            entries[rank] += share.entries
            names[rank] += share.name_bytes

    def saved_by(rank: int) -> list[SavedRange]:
        return [SavedRange(piece.tensor, boxes[piece.cell]) for share, boxes in shares[rank] for piece in share.pieces]

    assignment = Assignment(
        layout=layout,
        mode="node",
        capacity=full.capacity,
        loads=tuple(loads),
        entries=tuple(entries),
        name_bytes=tuple(names),
        classes=tuple(ReplicaClass(key, sizes[key], dict(taken[key])) for key in sorted(sizes) if sizes[key]),
        optimum=0.0,
        _groups=full._groups,
        _pieces={},
        _shared_in_node=shared,
        _saved_for_node=_OnDemand(shares, saved_by),
    )
    object.__setattr__(assignment, "optimum", assignment.peak)  # The plan ignores the capacities.
    return assignment


@dataclass(frozen=True)
class CoverageGap:
    """A range that an assignment does not save exactly once. `rank` is the rank assigned to it, if any."""

    tensor: str
    ranges: str
    rank: int | None
    description: str

    def __str__(self) -> str:
        return f"tensor {self.tensor!r}: {self.description}"


def first_gap(layout: Layout, assignment: Assignment) -> CoverageGap | None:
    """Return the first place where an assignment fails to cover a layout, or None.

    With deduplication, each element of a replicated tensor must be saved by exactly one rank that holds it. A valid
    layout's cells are disjoint and cover its tensors, and a cell with one holder is always saved by it, so only the
    pieces of cells with several holders are checked.

    Raises:
        UsageError: The assignment was made for another layout.
    """
    if assignment.layout is not layout and assignment.layout.digest() != layout.digest():
        raise UsageError("the assignment was made for a different layout.")
    if assignment.mode != "divided":
        return None
    assigned: dict[tuple[int, int], list[tuple[int, int, int]]] = defaultdict(list)
    for rank, pieces in assignment._pieces.items():
        for piece in pieces:
            assigned[piece.tensor, piece.cell].append((piece.start, piece.stop, rank))
    for group in assignment._groups:
        if not group.replicated:
            continue
        for index, cell in enumerate(group.holding.cells):
            if len(cell.holders) == 1:
                continue
            size = volume(cell.box)
            for tensor in group.tensors:
                gap = _cell_gap(layout.tensors[tensor].name, cell, size, assigned.pop((tensor, index), []))
                if gap is not None:
                    return gap
    for (tensor, _), extra in assigned.items():
        rank = extra[0][2]
        return CoverageGap(
            layout.tensors[tensor].name, "", rank, f"rank {rank} is assigned a range that is not deduplicated"
        )
    return None


def _cell_gap(name: str, cell: Cell, size: int, pieces: list[tuple[int, int, int]]) -> CoverageGap | None:
    """Return the first place where the pieces do not cover a cell exactly once, or None."""
    covered = 0
    for start, stop, rank in [*sorted(pieces), (size, size + 1, None)]:
        if rank is not None and rank not in cell.holders:
            ranges = format_box(cell.box)
            return CoverageGap(name, ranges, rank, f"rank {rank} is assigned part of {ranges}, which it does not hold")
        if rank is not None and not 0 <= start < stop <= size:
            return CoverageGap(
                name,
                format_box(cell.box),
                rank,
                f"rank {rank} is assigned the invalid elements {start}:{stop} of {format_box(cell.box)}",
            )
        if start != covered:
            problem = "is not saved by any rank" if start > covered else "is saved twice"
            ranges = ", ".join(map(format_box, _boxes(cell.box, *sorted((start, covered)))))
            return CoverageGap(name, ranges, rank, f"{ranges} {problem}")
        covered = stop
    return None


def header_name_bytes(name: str) -> int:
    """Return the bytes that a name takes in a shard's JSON header.

    The name appears twice, once within a nested JSON string, and everything except printable ASCII is escaped.
    """
    if name.isascii() and name.isprintable() and '"' not in name and "\\" not in name:
        return 2 * len(name)
    once = json.dumps(name)[1:-1]
    return len(once) + len(json.dumps(once)) - 2


def _validate_capacity(world: int, capacity: Mapping[int, int]) -> tuple[int, ...]:
    for rank in range(world):
        if rank not in capacity:
            raise UsageError(f"the capacity of rank {rank} is missing.", hint=f"Give one for each of {world} ranks.")
        if capacity[rank] < 0:
            raise UsageError(
                f"invalid capacity for rank {rank}: expected at least 0 bytes per step (0 means no window), got "
                f"{capacity[rank]}."
            )
    return tuple(capacity[rank] for rank in range(world))


def _group_tensors(
    layout: Layout, unsplit: frozenset[int] = frozenset(), no_dedup: frozenset[int] = frozenset()
) -> tuple[_TensorGroup, ...]:
    """Group the tensors by sharding, itemsize and deduplication options."""
    groups: dict[tuple[int, int, bool, bool], list[int]] = defaultdict(list)
    for holding, indices in layout.by_holding:
        for index in indices:
            tensor = layout.tensors[index]
            replicated = tensor.replicated and index not in no_dedup
            groups[id(holding), tensor.itemsize, replicated, index in unsplit].append(index)
    return tuple(
        _TensorGroup(
            layout.tensors[indices[0]].holding,
            itemsize,
            replicated,
            tuple(indices),
            sum(header_name_bytes(layout.tensors[index].name) for index in indices),
            is_unsplit,
        )
        for (_, itemsize, replicated, is_unsplit), indices in groups.items()
    )


def _totals(parts: Iterable[tuple[_TensorGroup, Sequence[Box]]]) -> tuple[int, int, int]:
    """Return the bytes, the number of ranges and the size of their names, for these boxes of each group's tensors."""
    nbytes = entries = names = 0
    for group, boxes in parts:
        nbytes += sum(map(volume, boxes)) * group.itemsize * len(group.tensors)
        entries += len(boxes) * len(group.tensors)
        names += len(boxes) * group.name_bytes
    return nbytes, entries, names


def _held_totals(groups: Iterable[_TensorGroup], world: int) -> tuple[list[int], list[int], list[int]]:
    """Return the `_totals` of what each rank holds of the groups."""
    by_holders: dict[tuple[int, ...], list[int]] = defaultdict(lambda: [0, 0, 0])
    for group in groups:
        count, pattern = len(group.tensors), group.holding.pattern
        for ranks, boxes, elements in zip(group.holding.ranks, pattern.parts, pattern.elements, strict=True):
            totals = by_holders[ranks]
            totals[0] += elements * group.itemsize * count
            totals[1] += len(boxes) * count
            totals[2] += len(boxes) * group.name_bytes
    loads, entries, names = ([0] * world for _ in range(3))
    for ranks, (nbytes, ranges, name_bytes) in by_holders.items():
        for rank in ranks:
            loads[rank] += nbytes
            entries[rank] += ranges
            names[rank] += name_bytes
    return loads, entries, names


def _sole_boxes(cells: Sequence[Cell]) -> Mapping[int, list[Box]]:
    by_rank: dict[int, list[Box]] = defaultdict(list)
    for box, holders in cells:
        if len(holders) == 1:
            by_rank[holders[0]].append(box)
    return by_rank


def _assign_whole(
    layout: Layout,
    groups: Sequence[_TensorGroup],
    ranges: Sequence[tuple[int, int, int]],
    savers: Sequence[Sequence[int]],
    base: Sequence[int],
) -> dict[tuple[int, int], _Share]:
    """Assign the shared ranges of one node without splitting them, as `plan_node_dedup` does.

    Args:
        ranges: (group index, elements, index into `savers`) for each range, sorted by group and box.
        savers: Sets of the node's ranks, as indices into `base`.
        base: The bytes that each rank saves anyway.

    Returns:
        The shares by (index into `savers`, index into `base`).
    """
    items = sorted(
        (-elements * groups[group].itemsize, tensor, index)
        for index, (group, elements, _) in enumerate(ranges)
        for tensor in groups[group].tensors
    )
    chosen = choose_savers(((-size, savers[ranges[index][2]]) for size, _, index in items), dict(enumerate(base)))
    shares: dict[tuple[int, int], _Share] = defaultdict(_Share)
    for (size, tensor, index), saver in zip(items, chosen, strict=True):
        _, elements, number = ranges[index]
        share = shares[number, saver]
        share.pieces.append(CellPiece(tensor, index, 0, elements))
        share.nbytes -= size
        share.entries += 1
        share.name_bytes += header_name_bytes(layout.tensors[tensor].name)
    return shares


def _assign_cells(
    layout: Layout,
    groups: Sequence[_TensorGroup],
    cells: Sequence[tuple[int, tuple[int, ...]]],
    targets: Sequence[tuple[int, int]],
) -> list[_Share]:
    """Assign the cells of one class, largest first, each to the rank with the largest remaining quota.

    The remaining quotas always sum to the unassigned bytes, so some rank can always accept more. A rank exceeds its
    quota at most once, by its slack or by one element.

    Args:
        cells: (group index, shape) for each cell, largest first.
        targets: (quota, slack) in bytes for each rank, in ascending order of rank.

    Returns:
        The share of each rank.
    """
    heap = [(-quota, saver) for saver, (quota, _) in enumerate(targets)]
    heapq.heapify(heap)
    shares = [_Share() for _ in targets]
    for index, (group_index, shape) in enumerate(cells):
        group = groups[group_index]
        size, itemsize = prod(shape), group.itemsize
        for tensor in group.tensors:
            offset = 0
            while offset < size:
                remaining, saver = -heap[0][0], heap[0][1]
                slack = targets[saver][1]
                if group.unsplit or (size - offset) * itemsize <= remaining + slack:
                    end = size
                else:
                    unit = _split_unit(full_box(shape), slack // itemsize)
                    end = (offset + remaining // itemsize) // unit * unit
                    if end <= offset:
                        end = min(size, offset - offset % unit + unit)
                pieces = shares[saver].pieces
                if offset and pieces and pieces[-1][:2] == (tensor, index) and pieces[-1].stop == offset:
                    pieces[-1] = pieces[-1]._replace(stop=end)
                else:
                    pieces.append(CellPiece(tensor, index, offset, end))
                added = (end - offset) * itemsize
                shares[saver].nbytes += added
                if added < remaining:
                    heapq.heapreplace(heap, (added - remaining, saver))
                else:
                    heapq.heappop(heap)
                offset = end
    for share in shares:
        for tensor, index, start, stop in share.pieces:
            shape = cells[index][1]
            # A piece that begins or ends within a row is several boxes.
            boxes = 1 if stop - start == prod(shape) else len(flat_boxes(shape, start, stop))
            share.entries += boxes
            share.name_bytes += boxes * header_name_bytes(layout.tensors[tensor].name)
    return shares


def _sides(box: Box) -> tuple[int, ...]:
    return tuple(stop - start for start, stop in box)


def _split_unit(box: Box, limit: int) -> int:
    """Return the granularity, in elements, at which to split a box.

    It is the largest power-of-two number of rows with at most `limit` elements. If one row is too large, rows of the
    next dimension are used. The minimum is one element.
    """
    inner = prod(stop - start for start, stop in box)
    for start, stop in box:
        inner //= stop - start
        if inner <= limit:
            return int(inner << ((limit // inner).bit_length() - 1))
    return 1


def _boxes(box: Box, start: int, stop: int) -> list[Box]:
    """Convert elements `[start, stop)` of a box, in row-major order, to boxes in global coordinates."""
    if stop - start == volume(box):
        return [box]
    local = flat_boxes(_sides(box), start, stop)
    return [tuple((low + a, low + b) for (a, b), (low, _) in zip(part, box, strict=True)) for part in local]
