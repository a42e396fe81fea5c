"""An index of saved tensors by name: which boxes of each tensor were saved, and by which ranks. Does no I/O.

Entries with the same name and ranges are replicas, whichever rank saved them. A tensor saved without ranges is
rank-local. It can be loaded only if a single rank saved it, or if all ranks saved the same bytes.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import prod
from operator import attrgetter
from typing import Protocol

import numpy as np
import numpy.typing as npt
from msgspec import Struct

from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, TensorEntry
from baftd.checkpoint.sharding.ranges import (
    Box,
    flat_boxes,
    format_box,
    full_box,
    intersection,
    split_row_major,
    volume,
)
from baftd.errors import LayoutError
from baftd.text.display import join_limited

__all__ = [
    "GlobalTensor",
    "Problem",
    "SameBytes",
    "SavedPart",
    "SavedSet",
    "SavedTensor",
    "boxes_of",
    "element_size",
    "is_flat",
    "to_layout_error",
]

MAX_LISTED_PROBLEMS = 20
"""Maximum number of problems listed in one error. The rest are only counted."""
VECTORIZE_MIN_PARTS = 16
"""Number of parts from which overlap queries use numpy."""
OVERLAP_SAMPLE = 4096
"""Number of elements that `sample_overlaps` compares in each overlap."""
_EMPTY_BOX = ((0, 0),)
DIFFERING_REPLICAS_HINT = (
    "State that differs between replicas can only return to the ranks that saved it, so resume with the saved layout. "
    "To change the layout, first average that state across the replicas and save a step, or start a new job from "
    "exported weights."
)


@dataclass(frozen=True)
class SavedTensor:
    """A tensor, or a range of one, in the shard of the rank that saved it. `entry` comes from the shard header."""

    rank: int
    stored_name: str
    entry: TensorEntry
    digests: bytes | None = field(default=None, repr=False, compare=False)
    """Its chunk digests, if they are at hand."""


class TensorGroup(Protocol):
    """Saved tensors that differ only in their rank and ranges, and are created on demand."""

    @property
    def names(self) -> Collection[str]:
        """The name and the aliases."""

    def tensors(self, rank: int | None = None) -> Sequence[SavedTensor]:
        """Return all tensors, or those that `rank` saved."""

    def candidates(self, box: Box | None) -> Sequence[SavedTensor]:
        """Return at least one tensor, and all that may overlap `box`. Some byte-identical replicas may be omitted."""


SameBytes = Callable[[SavedTensor, SavedTensor, Box], bool]
"""Returns whether two saved tensors have identical bytes in a box, in global coordinates, that both contain."""


class Problem(Struct, frozen=True):
    """The reason why a tensor cannot be loaded. `ranges` is formatted text, or empty for the entire tensor."""

    tensor: str
    rank: int | None
    ranges: str
    why: str
    hint: str = ""

    def __str__(self) -> str:
        where = f" {self.ranges}" if self.ranges else ""
        rank = "" if self.rank is None else f" of rank {self.rank}"
        return f"tensor {self.tensor!r}{where}{rank}: {self.why}"


def to_layout_error(
    problems: Sequence[Problem], what: str = "cannot load the checkpoint into this layout"
) -> LayoutError:
    """Combine `problems` into one error for the caller to raise."""
    named = "; ".join(map(str, problems[:MAX_LISTED_PROBLEMS]))
    more = f"; and {len(problems) - MAX_LISTED_PROBLEMS} more" if len(problems) > MAX_LISTED_PROBLEMS else ""
    first = problems[0]
    hint = next((problem.hint for problem in problems if problem.hint), "")
    return LayoutError(f"{what}: {named}{more}.", hint=hint, tensor=first.tensor, rank=first.rank, ranges=first.ranges)


class SavedPart(Struct, frozen=True):
    """A box of a tensor and the saved tensors that contain it, ordered by rank."""

    box: Box
    holders: tuple[SavedTensor, ...]

    def saved_by(self, rank: int | None) -> SavedTensor | None:
        """Return the first holder that `rank` saved, if any."""
        index = bisect_left(self.holders, rank or 0, key=attrgetter("rank"))
        return self.holders[index] if index < len(self.holders) and self.holders[index].rank == rank else None


@dataclass(frozen=True)
class GlobalTensor:
    """All saved parts of one tensor.

    `itemsize` is the number of bytes per element, or 0 if that is not a whole number or there are no elements.
    """

    name: str
    dtype: str
    shape: tuple[int, ...]
    itemsize: int
    parts: tuple[SavedPart, ...]
    _bounds: tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]] | None = field(default=None, repr=False, compare=False)

    def near(self, box: Box) -> Sequence[SavedPart]:
        """Return the parts that may overlap `box`. The result is exact only for tensors with many parts."""
        if self._bounds is None:
            return self.parts
        low = np.array([start for start, _ in box], dtype=np.int64)
        high = np.array([stop for _, stop in box], dtype=np.int64)
        axis, order, starts, reach = self._sweep
        rows = order[reach.searchsorted(low[axis], "right") : starts.searchsorted(high[axis])]
        hit = ((self._bounds[0][rows] < high) & (self._bounds[1][rows] > low)).all(axis=1)
        return [self.parts[i] for i in sorted(rows[hit].tolist())]

    @cached_property
    def _sweep(self) -> tuple[int, npt.NDArray[np.intp], npt.NDArray[np.int64], npt.NDArray[np.int64]]:
        """The most finely split axis, the order of the parts along it, their starts, and the furthest stop so far."""
        assert self._bounds is not None
        starts, stops = self._bounds
        axis = max(range(len(self.shape)), key=lambda axis: len(set(starts[:, axis].tolist())))
        order = np.argsort(starts[:, axis], kind="stable")
        return axis, order, starts[order, axis], np.maximum.accumulate(stops[order, axis])


@dataclass
class SavedSet:
    """The tensors of all ranks of a checkpoint, indexed by name.

    Attributes:
        base: Normalizes names so that the saved and the new layout can be matched. An adapter uses it to strip the
            pipeline stage number.
        exact: Prefer the identical name when several saved names share a base name. This is correct only if the new
            layout has as many pipeline stages as the saved one and numbers layers per stage.
    """

    same_bytes: SameBytes | None
    base: Callable[[str], str]
    exact: bool = False
    compare_stable: bool = False
    """Compare the replicas of stable tensors too. By default only volatile replicas are compared."""
    sample_overlaps: bool = field(default=False, kw_only=True)
    """Compare a sample of replicas that nodes have deduplicated into different parts, whose digests prove nothing."""
    differing: set[str] = field(default_factory=set, init=False)
    """The base names for which `look_up` has found replicas that differ."""
    _by_base: dict[str, list[tuple[str, SavedTensor]]] = field(default_factory=dict, repr=False)
    _exact_names: set[str] = field(default_factory=set, repr=False)
    _found: dict[tuple[str, int | None, Box | None], GlobalTensor | Problem] = field(default_factory=dict, repr=False)
    _groups: dict[str, list[tuple[str, TensorGroup]]] = field(default_factory=dict, init=False, repr=False)
    """The tensors that are created on demand. A base name is either here or in `_by_base`."""

    @classmethod
    def of(
        cls,
        saved: Mapping[int, Iterable[tuple[str, TensorEntry]]],
        same_bytes: SameBytes | None = None,
        *,
        base: Callable[[str], str] = str,
        exact: bool = False,
        compare_stable: bool = False,
        sample_overlaps: bool = False,
    ) -> SavedSet:
        """Build the index from each rank's (stored name, entry) pairs. Aliases are indexed like primary names.

        Without `same_bytes`, a rank-local tensor can be loaded only if no other rank saved one with the same name.
        """
        found = cls(same_bytes, base, exact, compare_stable, sample_overlaps=sample_overlaps)
        for rank in sorted(saved):
            for stored_name, entry in saved[rank]:
                tensor = SavedTensor(rank, stored_name, entry)
                for name in (entry.name, *entry.aliases):
                    found._by_base.setdefault(base(name), []).append((name, tensor))
                    found._exact_names.add(name)
        return found

    def add_groups(self, groups: Iterable[TensorGroup]) -> None:
        """Index tensors of new names. Only those in the box of a `look_up` are then created and compared."""
        for group in groups:
            for name in group.names:
                self._groups.setdefault(self.base(name), []).append((name, group))
                self._exact_names.add(name)

    def select_replicas(self, names: Iterable[str], rank: int) -> None:
        """Keep one replica of each range of these tensors, so that the replicas may differ. Ranks take them in turn."""
        for base in set(map(self.base, names)).intersection(self.names()):
            replicas: dict[object, list[tuple[str, SavedTensor]]] = {}
            for name, tensor in self._saved(base):
                replicas.setdefault((name, tensor.entry.ranges), []).append((name, tensor))
            self._groups.pop(base, None)
            self._by_base[base] = [group[rank % len(group)] for group in replicas.values()]
        self._found.clear()

    def names(self) -> tuple[str, ...]:
        """Return the sorted base names of all tensors."""
        return tuple(sorted((*self._by_base, *self._groups)))

    def holders(self, name: str) -> tuple[SavedTensor, ...]:
        """Return everything saved under `name`, ordered by rank. The result is empty for an unknown name."""
        return tuple(tensor for _, tensor in self._saved(self.base(name)))

    def find(self, name: str, from_rank: int | None = None) -> GlobalTensor:
        """Return the saved parts of a tensor, optionally only those saved by `from_rank`.

        Raises:
            LayoutError: No rank saved the tensor, ranks disagree about it, or rank-local copies differ.
        """
        found = self.look_up(name, from_rank)
        if isinstance(found, Problem):
            raise to_layout_error([found])
        return found

    def look_up(self, name: str, from_rank: int | None = None, *, box: Box | None = None) -> GlobalTensor | Problem:
        """Look up a tensor like `find`, but return a `Problem` instead of raising.

        With `box`, the parts elsewhere may be omitted. Their replicas are then compared only by those who read them.
        """
        base = self.base(name)
        is_exact = self.exact and name in self._exact_names
        groups = self._groups.get(base, []) if from_rank is None else []
        if is_exact:
            groups = [(saved_name, group) for saved_name, group in groups if saved_name == name]
        if len({saved_name for saved_name, _ in groups}) != 1:  # several names must be identical in all their parts
            box = None
        key = (name if is_exact else base, from_rank, box)
        if key not in self._found:
            candidates = ((saved_name, tensor) for saved_name, group in groups for tensor in group.candidates(box))
            saved = _by_rank(candidates) if groups else self._saved(base, from_rank)
            self._found[key] = self._describe(name, saved, from_rank, box)
        return self._found[key]

    def look_up_type(self, name: str) -> GlobalTensor | Problem:
        """Look up a tensor for its dtype and shape. Parts may be omitted."""
        return self.look_up(name, box=_EMPTY_BOX)

    def _saved(self, base: str, rank: int | None = None) -> list[tuple[str, SavedTensor]]:
        """Return everything that was saved under a base name, or that `rank` has saved, ordered by rank."""
        if base in self._groups:
            return _by_rank((name, tensor) for name, group in self._groups[base] for tensor in group.tensors(rank))
        return [(name, tensor) for name, tensor in self._by_base.get(base, ()) if rank in (None, tensor.rank)]

    def _describe(
        self, name: str, saved: Sequence[tuple[str, SavedTensor]], from_rank: int | None, box: Box | None
    ) -> GlobalTensor | Problem:
        if not saved:
            reason = "not found in the checkpoint" if from_rank is None else f"not saved by rank {from_rank}"
            return Problem(name, None, "", reason)
        groups: dict[str, list[SavedTensor]] = {}
        for exact, tensor in saved:
            groups.setdefault(exact, []).append(tensor)
        if self.exact and name in groups:
            groups = {name: groups[name]}
        found: GlobalTensor | None = None
        for tensors in groups.values():
            one = self._combine(name, tensors, box)
            if isinstance(one, Problem):
                return one
            if found is None:
                found = one
                continue
            both = self._merge_if_identical(found, one)
            if both is None:
                ranks = _format_ranks(tensor for _, tensor in saved)
                return Problem(
                    name,
                    None,
                    "",
                    f"the name is ambiguous: it matches {', '.join(sorted(groups)[:4])} of {ranks}, which differ",
                    "Use tensor names that are unique across pipeline stages: attach(names=...).",
                )
            found = both
        assert found is not None
        return found

    def _combine(self, name: str, tensors: Sequence[SavedTensor], wanted: Box | None) -> GlobalTensor | Problem:
        """Combine the tensors that were saved under one exact name."""
        first = tensors[0].entry
        sharded = [tensor for tensor in tensors if tensor.entry.ranges is not None]
        local = [tensor for tensor in tensors if tensor.entry.ranges is None]
        if sharded and local:
            reason = f"saved with ranges by {_format_ranks(sharded)} but without ranges by {_format_ranks(local)}"
            return Problem(name, None, "", reason)
        shape = first.shape if local else first.global_shape or ()
        for tensor in tensors:
            entry = tensor.entry
            entry_shape = entry.shape if local else entry.global_shape
            if (entry.dtype, entry_shape) != (first.dtype, shape):
                reason = (
                    f"dtype or shape mismatch: rank {tensors[0].rank} saved {first.dtype} {list(shape)}, rank "
                    f"{tensor.rank} saved {entry.dtype} {list(entry_shape or ())}"
                )
                return Problem(name, None, "", reason)
            if (
                local
                and tensor is not tensors[0]
                and not self._equal(tensors[0], tensor, full_box(shape), unknown=False)
            ):
                differ = "differ" if self.same_bytes is not None else "could not be compared"
                reason = f"the rank-local copies of {_format_ranks(local)} {differ}, so no other rank can load it"
                return Problem(name, None, "", reason)
        parts: dict[Box, list[SavedTensor]] = {}
        for tensor in tensors:
            for box in _entry_boxes(tensor.entry):
                parts.setdefault(box, []).append(tensor)
        found = _build_global_tensor(name, first.dtype, shape, element_size([each.entry for each in tensors]), parts)
        for one, other, box in self._replicas_to_compare(found, wanted) if sharded else ():
            if not self._equal(one, other, box, unknown=True):
                self.differing.add(self.base(name))
                reason = f"the replicas of ranks {one.rank} and {other.rank} differ"
                return Problem(name, None, format_box(box), reason, DIFFERING_REPLICAS_HINT)
        return found

    def _replicas_to_compare(
        self, tensor: GlobalTensor, wanted: Box | None
    ) -> Iterator[tuple[SavedTensor, SavedTensor, Box]]:
        for part in tensor.parts:
            for other in part.holders[1:]:
                if self.compare_stable or other.entry.kind == "volatile":
                    yield part.holders[0], other, part.box
        if self.sample_overlaps and tensor.itemsize and _is_saved_twice(tensor, wanted):
            for part in tensor.parts:
                for peer in tensor.near(part.box):
                    if part.box < peer.box and (box := intersection(part.box, peer.box)) is not None:
                        yield part.holders[0], peer.holders[0], next(split_row_major(box, OVERLAP_SAMPLE))

    def _merge_if_identical(self, a: GlobalTensor, b: GlobalTensor) -> GlobalTensor | None:
        """Merge two tensors that share a base name, or return None unless all their parts are identical."""
        if (a.dtype, a.shape) != (b.dtype, b.shape) or {p.box for p in a.parts} != {p.box for p in b.parts}:
            return None
        others = {part.box: part.holders for part in b.parts}
        for part in a.parts:
            if not self._equal(part.holders[0], others[part.box][0], part.box, unknown=False):
                return None
        parts = {part.box: [*part.holders, *others[part.box]] for part in a.parts}
        return _build_global_tensor(a.name, a.dtype, a.shape, a.itemsize or b.itemsize, parts)

    def _equal(self, a: SavedTensor, b: SavedTensor, box: Box, *, unknown: bool) -> bool:
        if a == b:
            return True
        return unknown if self.same_bytes is None else self.same_bytes(a, b, box)


def _is_saved_twice(tensor: GlobalTensor, box: Box | None) -> bool:
    """Return True if the parts have more elements in `box`, by default the whole tensor, than `box` has."""
    if box is None:
        return sum(volume(part.box) for part in tensor.parts) > prod(tensor.shape)
    if len(box) != len(tensor.shape):
        return False
    overlaps = (intersection(part.box, box) for part in tensor.parts)
    return sum(volume(overlap) for overlap in overlaps if overlap is not None) > volume(box)


def _by_rank(saved: Iterable[tuple[str, SavedTensor]]) -> list[tuple[str, SavedTensor]]:
    return sorted(saved, key=lambda pair: pair[1].rank)


def _build_global_tensor(
    name: str, dtype: str, shape: tuple[int, ...], itemsize: int, parts: Mapping[Box, Iterable[SavedTensor]]
) -> GlobalTensor:
    ordered = tuple(
        SavedPart(box, tuple(sorted(parts[box], key=lambda tensor: (tensor.rank, tensor.stored_name))))
        for box in sorted(parts)
    )
    bounds = None
    if len(ordered) >= VECTORIZE_MIN_PARTS and shape:
        table = np.array([part.box for part in ordered], dtype=np.int64).reshape(len(ordered), len(shape), 2)
        bounds = table[:, :, 0], table[:, :, 1]
    return GlobalTensor(name, dtype, shape, itemsize, ordered, bounds)


def element_size(entries: Sequence[TensorEntry]) -> int:
    """Return the bytes per element of a tensor's entries, or 0 if that is unknown or not a whole number."""
    size = NATIVE_DTYPES.get(entries[0].dtype)
    if size is not None:
        return size
    sizes = {divmod(entry.nbytes, prod(entry.shape)) for entry in entries if prod(entry.shape)}
    if len(sizes) != 1:
        return 0
    size, rest = sizes.pop()
    return 0 if rest else size


def boxes_of(shape: tuple[int, ...], ranges: Sequence[tuple[int, int]]) -> tuple[Box, ...]:
    """Convert the ranges of a `TensorEntry` to non-empty boxes, in storage order.

    `ranges` has either one range per dimension or a single range over the flattened tensor.
    """
    if is_flat(shape, ranges):
        return flat_boxes(shape, *ranges[0])
    box = tuple(ranges)
    return (box,) if volume(box) else ()


def is_flat(shape: Sequence[int], ranges: Sequence[tuple[int, int]]) -> bool:
    """Return whether the ranges of a `TensorEntry` are a single range over the flattened tensor."""
    return len(ranges) != len(shape)


def _entry_boxes(entry: TensorEntry) -> tuple[Box, ...]:
    if entry.ranges is None or entry.global_shape is None:
        return boxes_of(entry.shape, full_box(entry.shape))
    return boxes_of(entry.global_shape, entry.ranges)


def _format_ranks(tensors: Iterable[SavedTensor]) -> str:
    ranks = sorted({tensor.rank for tensor in tensors})
    some = join_limited([str(rank) for rank in ranks])
    return f"rank {some}" if len(ranks) == 1 else f"ranks {some}"
