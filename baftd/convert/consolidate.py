"""Whole tensors out of the parts that ranks saved: which piece goes where. Pure.

A tensor saved with ranges is put together from them; equal ranges saved by several ranks are replicas and taken once
if their digests agree. Nothing else is assumed: a tensor without ranges is its rank's own, and where several ranks
have one of that name, each is kept as `rank<r>.<name>`. So are parts that do not fit together, with a note.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from math import prod

from baftd.checkpoint.planning.tensor_index import (
    Problem,
    SavedSet,
    SavedTensor,
    WholeTensor,
    boxes_of,
    element_size,
    is_flat,
)
from baftd.checkpoint.serialization.header import ParsedImage
from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, Placement, TensorEntry
from baftd.checkpoint.sharding.ranges import Box, tiling_problem, volume, whole
from baftd.errors import UsageError

__all__ = ["Merged", "Merger", "Piece", "alone"]


@dataclass(frozen=True)
class Piece:
    """A saved tensor (or range of one), and the part of the whole that it is."""

    rank: int
    offset: int
    """Of its bytes in the image of `rank`."""
    entry: TensorEntry
    box: Box
    """Position in the global tensor."""
    start: int = 0
    """Row-major index in `entry` of the box's first element. Nonzero only if a flat range spans several boxes."""


@dataclass(frozen=True)
class Merged:
    """A tensor of the merged set."""

    name: str
    dtype: str
    """Logical: a tag of safetensors, or a foreign name."""
    shape: tuple[int, ...]
    itemsize: int
    pieces: tuple[Piece, ...]

    @property
    def nbytes(self) -> int:
        """Of the whole tensor."""
        return prod(self.shape) * self.itemsize

    @property
    def grid(self) -> tuple[int, ...]:
        """The shape that the boxes of the pieces refer to."""
        return self.shape

    @property
    def native(self) -> bool:
        """Whether every safetensors reader knows the type; others are written as flat U8."""
        return self.dtype in NATIVE_DTYPES


@dataclass
class Merger:
    """Merges the images of one checkpoint. `digests_of(rank, placement)`: those of its chunks, joined."""

    images: Mapping[int, ParsedImage]
    digests_of: Callable[[int, Placement], bytes]
    notes: list[str] = field(default_factory=list)
    """What a person should know about the result, one sentence each."""
    aliases: dict[str, str] = field(default_factory=dict)
    """Other names of tied tensors, and the name that each is stored under."""

    def merge(self) -> list[Merged]:
        """All tensors by name. Raises `UsageError` when two would have one name."""
        found: list[Merged] = []
        for name, saved in sorted(self.saved.items()):
            found += self._one(name, saved)
        self._check_names(found)
        return found

    @cached_property
    def saved(self) -> Mapping[str, list[tuple[int, Placement]]]:
        """What ranks have saved under each name, by rank."""
        by_name: dict[str, list[tuple[int, Placement]]] = defaultdict(list)
        for rank in sorted(self.images):
            for placement in self.images[rank].placements:
                by_name[placement.entry.name].append((rank, placement))
        return by_name

    def whole(self, name: str) -> Merged | str:
        """The one tensor of a name, its pieces as boxes of its shape; or why there is none, in words.

        What ranks have saved as their own is one tensor if all have the same bytes.
        """
        return self._whole(name, self.saved.get(name, []))

    def own(self, rank: int, entry: TensorEntry) -> Merged | None:
        """What a rank has saved as `entry`, by itself; None where it has not: replicas saved it."""
        for owner, placement in self.saved.get(entry.name, []):
            if owner == rank and placement.entry.ranges == entry.ranges:
                return alone(entry.name, rank, placement)
        return None

    def _one(self, name: str, saved: list[tuple[int, Placement]]) -> list[Merged]:
        ranged = [one for one in saved if one[1].entry.ranges is not None]
        own = [one for one in saved if one[1].entry.ranges is None]
        found: list[Merged] = []
        if ranged:
            whole = self._whole(name, ranged)
            if isinstance(whole, Merged):
                found.append(whole)
                self._alias(whole.name, (placement.entry for _, placement in ranged))
            else:
                self.notes.append(f"{name}: {whole}; each rank's part is kept under its own name.")
                found += self._apart(name, ranged)
        if len(own) == 1 and not ranged:
            rank, placement = own[0]
            found.append(alone(name, rank, placement))
            self._alias(name, [placement.entry])
        elif own:
            found += self._apart(name, own)
        return found

    def _whole(self, name: str, saved: Sequence[tuple[int, Placement]]) -> Merged | str:
        """The tensor that the parts make, or why they make none."""
        placements = {(rank, placement.stored_name): placement for rank, placement in saved}
        found = self._look_up(name, placements)
        if isinstance(found, Problem):
            return found.why
        ranges = [placement.entry.ranges for _, placement in saved if placement.entry.ranges is not None]
        if not ranges:
            return alone(name, *saved[0])
        if found.parts and not found.itemsize:
            return f"elements of type {found.dtype} are not whole bytes"
        if len({is_flat(found.shape, one) for one in ranges}) > 1:
            return "some ranks saved ranges of it, others of its flattened form"
        problem = tiling_problem([part.box for part in found.parts], found.shape)
        if problem:
            return problem
        pieces = []
        for part in found.parts:
            holder = part.holders[0]
            boxes = boxes_of(found.shape, holder.entry.ranges or ())
            start = sum(map(volume, boxes[: boxes.index(part.box)]))
            offset = placements[holder.rank, holder.stored_name].offset
            pieces.append(Piece(holder.rank, offset, holder.entry, part.box, start))
        return Merged(name, found.dtype, found.shape, found.itemsize or 1, tuple(pieces))

    def _look_up(self, name: str, placements: Mapping[tuple[int, str], Placement]) -> WholeTensor | Problem:
        """Index `placements`, keyed by (rank, stored name), and compare all replicas by their chunk digests."""

        def content(tensor: SavedTensor) -> tuple[object, ...]:
            entry = tensor.entry
            digests = self.digests_of(tensor.rank, placements[tensor.rank, tensor.stored_name])
            return digests, entry.strides if entry.ranges is None else entry.ranges

        by_rank: dict[int, list[tuple[str, TensorEntry]]] = defaultdict(list)
        for (rank, stored_name), placement in placements.items():
            by_rank[rank].append((stored_name, placement.entry))
        return SavedSet.of(by_rank, lambda a, b, _: content(a) == content(b), compare_stable=True).look_up(name)

    def _apart(self, name: str, saved: Iterable[tuple[int, Placement]]) -> list[Merged]:
        found = []
        for rank, placement in saved:
            ranges = placement.entry.ranges
            suffix = "@" + ",".join(f"{start}:{stop}" for start, stop in ranges) if ranges is not None else ""
            found.append(alone(f"rank{rank}.{name}{suffix}", rank, placement))
        return found

    def _alias(self, name: str, entries: Iterable[TensorEntry]) -> None:
        for entry in entries:
            for alias in entry.aliases:
                self.aliases[alias] = name

    def _check_names(self, found: Sequence[Merged]) -> None:
        seen: set[str] = set()
        for one in found:
            if one.name in seen:
                raise UsageError(f"two tensors would be called {one.name!r} in the merged files")
            seen.add(one.name)
        for alias in seen & self.aliases.keys():
            del self.aliases[alias]


def alone(name: str, rank: int, placement: Placement) -> Merged:
    """What one rank has saved, as a tensor called `name`."""
    entry = placement.entry
    itemsize = element_size([entry])
    if not itemsize and 0 not in entry.shape:  # bytes without elements
        entry = TensorEntry(entry.name, entry.dtype, (placement.nbytes,), placement.nbytes, entry.kind)
    piece = Piece(rank, placement.offset, entry, whole(entry.shape))
    return Merged(name, entry.dtype, entry.shape, itemsize or 1, (piece,))
