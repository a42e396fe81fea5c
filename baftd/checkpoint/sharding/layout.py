"""The framework-neutral layout of a job: each tensor's shape and dtype, and the ranges of it that each rank holds.

The only assumption is that ranks holding equal ranges of a stable tensor are replicas. Stages may have different
numbers of replicas or run on two devices (Chimera, DualPipe). Optimizers may be sharded in any way: by tensor, by rows,
by flat ranges, unevenly or not at all. Experts may differ between ranks, and a tied embedding is simply held by both
the first and the last stage. A tensor without sharding information is local to its rank.

Equality and the digest of a layout do not depend on the order in which it was built.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from math import prod
from operator import is_

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, BytesLike, TensorEntry, TensorKind, digest
from baftd.checkpoint.sharding.codec import pack, unpack
from baftd.checkpoint.sharding.ranges import Box, flat_boxes, format_box, format_boxes
from baftd.checkpoint.sharding.tensor_layout import RankPosition, ShardingPattern, ShardingSpec, TensorLayout
from baftd.errors import FormatError, LayoutError

__all__ = ["Box", "Layout", "LayoutBuilder", "RankPosition", "ShardingPattern", "ShardingSpec", "TensorLayout"]


class LayoutBuilder:
    """Builds a `Layout` for `world` ranks. The order of calls does not matter."""

    def __init__(self, world: int) -> None:
        if not 1 <= world <= MAX_WORLD:
            raise LayoutError(f"invalid world size: expected 1 to {MAX_WORLD} ranks, got {world}.")
        self.world = world
        self._places: dict[int, RankPosition] = {}
        self._tensors: dict[tuple[str, int], TensorLayout] = {}
        self._holdings: dict[ShardingSpec, ShardingSpec] = {}
        self._patterns: dict[ShardingPattern, ShardingPattern] = {}
        self._rank_sets: dict[tuple[int, ...], tuple[int, ...]] = {}
        self._local_specs: dict[tuple[tuple[int, ...], int], ShardingSpec] = {}

    def place(self, place: RankPosition) -> None:
        """Set a rank's position. Raise `LayoutError` if it is invalid, out of range or already set."""
        if not 0 <= place.rank < self.world:
            raise LayoutError(f"rank {place.rank} is out of range for a world size of {self.world}.", rank=place.rank)
        if place.rank in self._places:
            raise LayoutError(f"the position of rank {place.rank} is given twice.", rank=place.rank)
        problem = place.problem()
        if problem:
            raise LayoutError(f"invalid position for rank {place.rank}: {problem}.", rank=place.rank)
        self._places[place.rank] = place

    def add(
        self,
        name: str,
        dtype: str,
        shape: Sequence[int],
        held: Mapping[int, Sequence[Box]] | ShardingSpec,
        *,
        itemsize: int | None = None,
        kind: TensorKind = "stable",
        crossing: bool = False,
        aliases: Iterable[str] = (),
    ) -> None:
        """Add a sharded or replicated tensor. Coverage is checked later, by `build`.

        Args:
            held: The boxes that each rank holds, in storage order (none for an empty shard). A `ShardingSpec` describes
                many ranks at once and can be shared by many tensors.
            itemsize: The bytes per element, for dtypes that safetensors does not define.
            crossing: Allow ranges to overlap partially.

        Raises:
            LayoutError: The tensor is invalid or was already added.
        """
        if not isinstance(held, ShardingSpec):
            try:
                held = ShardingSpec.of(shape, held, crossing=crossing)
            except (ValueError, OverflowError) as error:
                raise LayoutError(f"tensor {name!r}: {error}.", tensor=name) from error
        elif held.shape != tuple(shape):
            raise LayoutError(
                f"tensor {name!r} has shape {tuple(shape)}, but its sharding spec has shape {held.shape}.", tensor=name
            )
        self._put(name, dtype, itemsize, kind, held, None, aliases)

    def add_local(
        self,
        name: str,
        dtype: str,
        shape: Sequence[int],
        rank: int,
        *,
        itemsize: int | None = None,
        kind: TensorKind = "stable",
        aliases: Iterable[str] = (),
    ) -> None:
        """Add a tensor that is local to `rank`. Tensors with the same name on other ranks are unrelated."""
        key = (tuple(shape), rank)
        if key not in self._local_specs:
            self._local_specs[key] = ShardingSpec.own(shape, rank)
        self._put(name, dtype, itemsize, kind, self._local_specs[key], rank, aliases)

    def _put(
        self,
        name: str,
        dtype: str,
        itemsize: int | None,
        kind: TensorKind,
        holding: ShardingSpec,
        owner: int | None,
        aliases: Iterable[str],
    ) -> None:
        size = NATIVE_DTYPES.get(dtype, itemsize)
        if size is None or (itemsize is not None and itemsize != size):
            if size is None:
                known = f"expected one of {', '.join(NATIVE_DTYPES)}, or an itemsize for any other dtype"
                raise LayoutError(f"tensor {name!r} has unknown dtype {dtype!r}: {known}.", tensor=name)
            raise LayoutError(
                f"tensor {name!r} has the wrong itemsize for {dtype}: expected {size} bytes, got {itemsize}.",
                tensor=name,
            )
        others = tuple(sorted(set(aliases)))
        tensor = TensorLayout(name, dtype, size, kind, self._intern(holding), owner, others)
        problem = tensor.problem()
        if problem:
            raise LayoutError(f"invalid tensor {name!r}: {problem}.", tensor=name, rank=owner)
        key = (name, -1 if owner is None else owner)
        if key in self._tensors:
            where = "" if owner is None else f" by rank {owner}"
            raise LayoutError(f"tensor {name!r} is declared twice{where}.", tensor=name, rank=owner)
        self._tensors[key] = tensor

    def add_tensor(self, tensor: TensorLayout) -> None:
        """Add a tensor from another layout. Raise `LayoutError` as `add` does."""
        self._put(tensor.name, tensor.dtype, tensor.itemsize, tensor.kind, tensor.holding, tensor.owner, tensor.aliases)

    def _intern(self, holding: ShardingSpec) -> ShardingSpec:
        """Return the shared instance that is equal to this spec. Equal patterns and rank sets are shared as well."""
        known = self._holdings.get(holding)
        if known is None:
            pattern = self._patterns.setdefault(holding.pattern, holding.pattern)
            ranks = tuple(self._rank_sets.setdefault(each, each) for each in holding.ranks)
            is_shared = pattern is holding.pattern and all(map(is_, ranks, holding.ranks))
            known = self._holdings[holding] = holding if is_shared else ShardingSpec(pattern, ranks)
        return known

    def build(self) -> Layout:
        """Validate and return the layout.

        Raises:
            LayoutError: Ranges are out of bounds, overlap without being equal or nested, or leave a hole; a rank does
                not exist; or a rank lacks a coordinate that others have. The error names the tensor, rank and range.
        """
        tensors = tuple(self._tensors[key] for key in sorted(self._tensors))
        checked: set[int] = set()
        for tensor in tensors:
            if id(tensor.holding) not in checked:
                checked.add(id(tensor.holding))
                tensor.holding.check(tensor.name, self.world)
        layout = Layout(self.world, tuple(self._places[rank] for rank in sorted(self._places)), tensors)
        self._check_coordinates(layout)
        return layout

    def _check_coordinates(self, layout: Layout) -> None:
        axes = sorted({axis for place in layout.places for axis in place.coordinates})
        if not axes:
            return
        for rank in range(self.world):
            place = self._places.get(rank)
            missing = axes if place is None else [axis for axis in axes if axis not in place.coordinates]
            if not missing:
                continue
            tensor = next((tensor for tensor in layout.tensors if rank in tensor.held), None)
            held = "" if tensor is None else format_boxes(tensor.held[rank])
            what = "nothing" if tensor is None else f"{held} of tensor {tensor.name!r}"
            raise LayoutError(
                f"rank {rank} has no coordinate {' and '.join(map(repr, missing))} on the mesh; it holds {what}.",
                hint=f"Other ranks have {', '.join(axes)}. Give coordinates for all ranks or for none.",
                tensor="" if tensor is None else tensor.name,
                rank=rank,
                ranges=held,
            )


class Layout:
    """The tensor ranges that each rank of a job holds.

    Create it with `LayoutBuilder.build`, `Layout.of_entries` or `Layout.decode`.

    Attributes:
        world: The number of ranks.
        places: The known rank positions, sorted by rank.
        tensors: The tensors, sorted by name and then owner. Other modules refer to tensors by their index here.
    """

    def __init__(self, world: int, places: tuple[RankPosition, ...], tensors: tuple[TensorLayout, ...]) -> None:
        self.world = world
        self.places = places
        self.tensors = tensors

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Layout) and self.digest() == other.digest()

    def __hash__(self) -> int:
        return hash(self.digest())

    @cached_property
    def _indices(self) -> dict[tuple[str, int | None], int]:
        return {(tensor.name, tensor.owner): index for index, tensor in enumerate(self.tensors)}

    @cached_property
    def _positions(self) -> dict[int, RankPosition]:
        return {place.rank: place for place in self.places}

    def index(self, name: str, owner: int | None = None) -> int:
        """Return the index of a tensor. Raise `LayoutError` if there is no such tensor."""
        index = self._indices.get((name, owner))
        if index is None:
            suffix = "" if owner is None else f" local to rank {owner}"
            raise LayoutError(f"the layout has no tensor {name!r}{suffix}.", tensor=name, rank=owner)
        return index

    def tensor(self, name: str, owner: int | None = None) -> TensorLayout:
        """Return the sharded tensor with this name or, if `owner` is given, that rank's local tensor."""
        return self.tensors[self.index(name, owner)]

    def place(self, rank: int) -> RankPosition | None:
        """Return a rank's position, or None if it is unknown."""
        return self._positions.get(rank)

    @cached_property
    def by_holding(self) -> tuple[tuple[ShardingSpec, tuple[int, ...]], ...]:
        """Each distinct sharding spec with the indices of its tensors, in order of first use.

        Results that depend only on the sharding, and not on names, can be computed once per spec.
        """
        grouped: dict[int, tuple[ShardingSpec, list[int]]] = {}
        for number, tensor in enumerate(self.tensors):
            grouped.setdefault(id(tensor.holding), (tensor.holding, []))[1].append(number)
        return tuple((holding, tuple(numbers)) for holding, numbers in grouped.values())

    @cached_property
    def bytes_by_rank(self) -> npt.NDArray[np.int64]:
        """The bytes that each rank holds, including replicas, as an array of length `world`."""
        by_holders: dict[tuple[int, ...], int] = defaultdict(int)
        for holding, numbers in self.by_holding:
            weight = sum(self.tensors[number].itemsize for number in numbers)
            for ranks, elements in zip(holding.ranks, holding.pattern.elements, strict=True):
                by_holders[ranks] += elements * weight
        total = [0] * self.world
        for ranks, nbytes in by_holders.items():
            for rank in ranks:
                total[rank] += nbytes
        if max(total) >> 63:
            raise LayoutError(f"a rank holds {max(total):,} bytes, but the limit is 8 EiB.", hint="Check the shapes.")
        return np.array(total, dtype=np.int64)

    def bytes_of(self, rank: int) -> int:
        """Return the bytes that a rank holds."""
        return int(self.bytes_by_rank[rank])

    @cached_property
    def held_bytes(self) -> int:
        """The total bytes on all ranks, which is the size of a checkpoint without deduplication."""
        return sum(map(int, self.bytes_by_rank))

    @cached_property
    def unique_bytes(self) -> int:
        """The size after deduplication: each stable element once, and volatile elements once per holder."""
        total = 0
        for holding, numbers in self.by_holding:
            once = prod(holding.shape)
            all_ = sum(len(ranks) * size for ranks, size in zip(holding.ranks, holding.pattern.elements, strict=True))
            for number in numbers:
                tensor = self.tensors[number]
                total += tensor.itemsize * (once if tensor.replicated else all_)
        return total

    def encode(self) -> bytes:
        """Encode the layout (see `codec`). Equal layouts have equal encodings."""
        return self._encoded

    @cached_property
    def _encoded(self) -> bytes:
        return pack(self.world, self.places, self.tensors)

    @cached_property
    def _digest(self) -> bytes:
        return digest(self._encoded)

    def digest(self) -> bytes:
        """Return the 16-byte xxh3-128 digest of the encoded layout."""
        return self._digest

    @staticmethod
    def decode(data: BytesLike) -> Layout:
        """Decode the result of `encode`. Raise `FormatError` unless it is a complete and consistent layout."""
        world, places, tensors = unpack(data)
        try:
            builder = LayoutBuilder(world)
            for place in places:
                builder.place(place)
            for tensor in tensors:
                builder.add_tensor(tensor)
            return builder.build()
        except LayoutError as error:
            raise FormatError(f"the encoded layout is inconsistent: {error.message}") from error

    @staticmethod
    def of_entries(
        entries: Mapping[int, Iterable[TensorEntry]], places: Iterable[RankPosition] = (), *, world: int | None = None
    ) -> Layout:
        """Build a layout from the entries that each rank registered.

        A tensor without ranges is local to its rank. Entries with the same name on one rank are that tensor's ranges in
        storage order. Flat ranges are converted to boxes. A tensor is volatile if any rank marks it so.

        Args:
            world: The world size, needed if some ranks have no entries.

        Raises:
            LayoutError: Ranks disagree about a tensor's dtype or shape, or `LayoutBuilder.build` fails.
        """
        builder = LayoutBuilder(max(entries, default=0) + 1 if world is None else world)
        for place in places:
            builder.place(place)
        sharded: dict[str, _ShardedTensorEntries] = {}
        for rank in sorted(entries):
            for entry in entries[rank]:
                itemsize = _itemsize(entry)
                if entry.ranges is None or entry.global_shape is None or itemsize == 0:
                    _add_local(builder, entry, rank, itemsize)
                    continue
                known = sharded.get(entry.name)
                if known is None:
                    known = sharded[entry.name] = _ShardedTensorEntries(entry, rank)
                known.add(entry, rank, itemsize)
        for name, merged in sharded.items():
            builder.add(
                name,
                merged.first.dtype,
                merged.first.global_shape or (),
                merged.held,
                itemsize=merged.itemsize or 1,
                kind=merged.kind,
                aliases=merged.aliases,
            )
        return builder.build()


class _ShardedTensorEntries:
    """Accumulates the entries that ranks registered for one sharded tensor."""

    def __init__(self, first: TensorEntry, rank: int) -> None:
        self.first = first
        self.itemsize: int | None = None
        self.kind: TensorKind = "stable"
        self.held: dict[int, list[Box]] = {}
        self.aliases: set[str] = set()
        self._rank = rank
        self._shape = first.global_shape or ()

    def add(self, entry: TensorEntry, rank: int, itemsize: int | None) -> None:
        """Add a range. `itemsize` is None for an empty range of a dtype with unknown size."""
        first, ranges = self.first, entry.ranges or ()
        if (entry.dtype, entry.global_shape) != (first.dtype, first.global_shape):
            raise LayoutError(
                f"tensor {entry.name!r}: rank {rank} has {format_box(ranges)} of {entry.dtype} {entry.global_shape}, "
                f"rank {self._rank} declared {first.dtype} {first.global_shape}.",
                tensor=entry.name,
                rank=rank,
                ranges=format_box(ranges),
            )
        if itemsize is not None and self.itemsize not in (None, itemsize):
            raise LayoutError(
                f"tensor {entry.name!r}: elements of {format_box(ranges)} on rank {rank} have {itemsize} bytes, but "
                f"{self.itemsize} on other ranks.",
                tensor=entry.name,
                rank=rank,
                ranges=format_box(ranges),
            )
        self.itemsize = self.itemsize if itemsize is None else itemsize
        if entry.kind == "volatile":
            self.kind = "volatile"
        self.aliases.update(entry.aliases)
        boxes = self.held.setdefault(rank, [])
        if len(ranges) == len(self._shape):
            boxes.append(ranges)
            return
        try:
            boxes.extend(flat_boxes(self._shape, *ranges[0]))
        except (IndexError, ValueError) as error:
            raise LayoutError(
                f"tensor {entry.name!r}: range {format_box(ranges)} of rank {rank} "
                f"is out of bounds for shape {self._shape}.",
                tensor=entry.name,
                rank=rank,
                ranges=format_box(ranges),
            ) from error


def _itemsize(entry: TensorEntry) -> int | None:
    """Return the bytes per element: 0 if that is not an integer, or None if an empty tensor leaves it unknown."""
    if entry.dtype in NATIVE_DTYPES:
        return NATIVE_DTYPES[entry.dtype]
    elements = prod(entry.shape)
    if not elements:
        return None
    return 0 if entry.nbytes % elements else entry.nbytes // elements


def _add_local(builder: LayoutBuilder, entry: TensorEntry, rank: int, itemsize: int | None) -> None:
    """Add a rank-local tensor. One with sub-byte elements is added as raw bytes, since it cannot be sliced."""
    name = entry.name
    if entry.ranges is not None:
        name += "@" + ",".join(f"{start}:{stop}" for start, stop in entry.ranges)
    shape, size = (entry.shape, itemsize or 1) if itemsize != 0 else ((entry.nbytes,), 1)
    builder.add_local(name, entry.dtype, shape, rank, itemsize=size, kind=entry.kind, aliases=entry.aliases)
