"""Plan how to assemble global tensors from the parts that ranks saved. Does no I/O.

A tensor saved with ranges is assembled from them. Equal ranges from several ranks are replicas, and are used once if
their digests match. A tensor without ranges is rank-local: if several ranks have one with the same name, each is
exported as `rank<r>.<name>`. Parts that do not form a global tensor are exported the same way, with a note.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod

from baftd.checkpoint.planning.tensor_index import (
    GlobalTensor,
    Problem,
    SavedSet,
    SavedTensor,
    boxes_of,
    element_size,
    is_flat,
)
from baftd.checkpoint.serialization.header import ShardHeader
from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, TensorEntry, TensorPlacement
from baftd.checkpoint.sharding.overlap import tiling_problem
from baftd.checkpoint.sharding.ranges import Box, full_box, volume
from baftd.errors import UsageError

__all__ = ["ConsolidatedTensor", "Consolidator", "TensorPiece", "as_local_tensor"]


@dataclass(frozen=True)
class TensorPiece:
    """A saved tensor, or part of one, and its position in the global tensor."""

    rank: int
    offset: int
    """Byte offset of `entry` in the shard of `rank`."""
    entry: TensorEntry
    box: Box
    """Position in the global tensor."""
    start: int = 0
    """Row-major index in `entry` of the box's first element. Nonzero only if a flat range spans several boxes."""
    data: bytes | None = None
    """The elements, if they are part of the auxiliary state. `offset` is then unused."""


@dataclass(frozen=True)
class ConsolidatedTensor:
    """A tensor to export, and the saved pieces that it consists of."""

    name: str
    dtype: str
    """A safetensors dtype tag, or the name of a dtype that safetensors lacks."""
    shape: tuple[int, ...]
    itemsize: int
    pieces: tuple[TensorPiece, ...]

    @property
    def nbytes(self) -> int:
        """Size of the tensor in bytes."""
        return prod(self.shape) * self.itemsize

    @property
    def native(self) -> bool:
        """Whether safetensors supports the dtype. Other dtypes are written as flat U8."""
        return self.dtype in NATIVE_DTYPES


@dataclass
class Consolidator:
    """Consolidates the shards of one checkpoint.

    `digests_of(rank, placement)` returns the concatenated chunk digests of a saved tensor.
    """

    shards: Mapping[int, ShardHeader]
    digests_of: Callable[[int, TensorPlacement], bytes]
    notes: list[str] = field(default_factory=list)
    """Remarks about the result for the user, one sentence each."""
    aliases: dict[str, str] = field(default_factory=dict)
    """Maps each alias of a tied tensor to the name that it is stored under."""

    def consolidate(self, names: Container[str] | None = None) -> list[ConsolidatedTensor]:
        """Return the tensors with these saved names, by default all, ordered by saved name.

        Raises `UsageError` if two would get the same name.
        """
        found: list[ConsolidatedTensor] = []
        for name, saved in sorted(self.saved.items()):
            if names is None or name in names:
                found += self._consolidate_name(name, saved)
        self._check_names(found)
        return found

    @cached_property
    def saved(self) -> Mapping[str, list[tuple[int, TensorPlacement]]]:
        """The (rank, placement) pairs saved under each name, ordered by rank."""
        by_name: dict[str, list[tuple[int, TensorPlacement]]] = defaultdict(list)
        for rank in sorted(self.shards):
            for placement in self.shards[rank].placements:
                by_name[placement.entry.name].append((rank, placement))
        return by_name

    def global_tensor(self, name: str) -> ConsolidatedTensor | str:
        """Return the global tensor for `name`, or the reason why it cannot be assembled.

        Rank-local tensors count as one tensor if all ranks saved the same bytes.
        """
        return self._assemble(name, self.saved.get(name, []))

    def first_replica(self, name: str) -> ConsolidatedTensor | str:
        """Like `global_tensor`, but use only the lowest rank's copy of each range."""
        first = {one.entry.ranges: (rank, one) for rank, one in reversed(self.saved.get(name, []))}
        return self._assemble(name, list(first.values()))

    def with_ranges(self, name: str, parts: Mapping[int, tuple[tuple[int, ...], Box]]) -> Consolidator:
        """Return a consolidator for one rank-local tensor, given its global shape and box on each rank."""
        saved = [
            (rank, replace(one, entry=replace(one.entry, global_shape=parts[rank][0], ranges=parts[rank][1])))
            for rank, one in self.saved[name]
        ]
        found = Consolidator(self.shards, self.digests_of)
        found.saved = {name: saved}
        return found

    def local_tensor(self, rank: int, entry: TensorEntry) -> ConsolidatedTensor | None:
        """Return `entry` as `rank` saved it, or None if it was deduplicated to other ranks."""
        for owner, placement in self.saved.get(entry.name, []):
            if owner == rank and placement.entry.ranges == entry.ranges:
                return as_local_tensor(entry.name, rank, placement)
        return None

    def _consolidate_name(self, name: str, saved: list[tuple[int, TensorPlacement]]) -> list[ConsolidatedTensor]:
        ranged = [one for one in saved if one[1].entry.ranges is not None]
        local = [one for one in saved if one[1].entry.ranges is None]
        found: list[ConsolidatedTensor] = []
        if ranged:
            assembled = self._assemble(name, ranged)
            if isinstance(assembled, ConsolidatedTensor):
                found.append(assembled)
                self._add_aliases(assembled.name, (placement.entry for _, placement in ranged))
            else:
                self.notes.append(f"{name}: {assembled}; each rank's part is exported under its own name.")
                found += self._keep_per_rank(name, ranged)
        if len(local) == 1 and not ranged:
            rank, placement = local[0]
            found.append(as_local_tensor(name, rank, placement))
            self._add_aliases(name, [placement.entry])
        elif local:
            found += self._keep_per_rank(name, local)
        return found

    def _assemble(self, name: str, saved: Sequence[tuple[int, TensorPlacement]]) -> ConsolidatedTensor | str:
        """Assemble a tensor from its saved parts, or return the reason why that is impossible."""
        placements = {(rank, placement.stored_name): placement for rank, placement in saved}
        found = self._look_up(name, placements)
        if isinstance(found, Problem):
            return found.why
        ranges = [placement.entry.ranges for _, placement in saved if placement.entry.ranges is not None]
        if not ranges:
            return as_local_tensor(name, *saved[0])
        if found.parts and not found.itemsize:
            return f"the element size of dtype {found.dtype} is not a whole number of bytes"
        if len({is_flat(found.shape, one) for one in ranges}) > 1:
            return "some ranks saved per-dimension ranges and others saved flattened ranges"
        problem = tiling_problem([part.box for part in found.parts], found.shape)
        if problem:
            return problem
        pieces = []
        for part in found.parts:
            holder = part.holders[0]
            boxes = boxes_of(found.shape, holder.entry.ranges or ())
            start = sum(map(volume, boxes[: boxes.index(part.box)]))
            offset = placements[holder.rank, holder.stored_name].offset
            pieces.append(TensorPiece(holder.rank, offset, holder.entry, part.box, start))
        return ConsolidatedTensor(name, found.dtype, found.shape, found.itemsize or 1, tuple(pieces))

    def _look_up(self, name: str, placements: Mapping[tuple[int, str], TensorPlacement]) -> GlobalTensor | Problem:
        """Index `placements`, keyed by (rank, stored name), and compare all replicas by their chunk digests."""

        def content(tensor: SavedTensor) -> tuple[object, ...]:
            entry = tensor.entry
            digests = self.digests_of(tensor.rank, placements[tensor.rank, tensor.stored_name])
            return digests, entry.strides if entry.ranges is None else entry.ranges

        by_rank: dict[int, list[tuple[str, TensorEntry]]] = defaultdict(list)
        for (rank, stored_name), placement in placements.items():
            by_rank[rank].append((stored_name, placement.entry))
        return SavedSet.of(by_rank, lambda a, b, _: content(a) == content(b), compare_stable=True).look_up(name)

    def _keep_per_rank(self, name: str, saved: Iterable[tuple[int, TensorPlacement]]) -> list[ConsolidatedTensor]:
        found = []
        for rank, placement in saved:
            ranges = placement.entry.ranges
            suffix = "@" + ",".join(f"{start}:{stop}" for start, stop in ranges) if ranges is not None else ""
            found.append(as_local_tensor(f"rank{rank}.{name}{suffix}", rank, placement))
        return found

    def _add_aliases(self, name: str, entries: Iterable[TensorEntry]) -> None:
        for entry in entries:
            for alias in entry.aliases:
                self.aliases[alias] = name

    def _check_names(self, found: Sequence[ConsolidatedTensor]) -> None:
        seen: set[str] = set()
        for one in found:
            if one.name in seen:
                raise UsageError(f"name collision: two exported tensors would be named {one.name!r}")
            seen.add(one.name)
        for alias in seen & self.aliases.keys():
            del self.aliases[alias]


def as_local_tensor(name: str, rank: int, placement: TensorPlacement) -> ConsolidatedTensor:
    """Wrap one rank's saved entry as a standalone tensor called `name`."""
    entry = placement.entry
    itemsize = element_size([entry])
    if not itemsize and 0 not in entry.shape:  # no whole element size: export raw bytes
        entry = TensorEntry(entry.name, entry.dtype, (placement.nbytes,), placement.nbytes, entry.kind)
    piece = TensorPiece(rank, placement.offset, entry, full_box(entry.shape))
    return ConsolidatedTensor(name, entry.dtype, entry.shape, itemsize or 1, (piece,))
