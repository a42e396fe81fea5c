"""MindSpore's slicing rule: which block of a tensor each device of a stage holds.

The devices of a stage are numbered from 0 and arranged as `dev_matrix`, with the last dimension varying fastest. Each
`tensor_map` entry lists the matrix dimensions, counted from the right and outermost first, that shard one tensor
dimension. Slices are replicated over the unused matrix dimensions. Optimizer sharding (`opt_weight_shard_size`) splits
dimension 0 of a slice again over its replicas in rank order: adjacent ranks hold adjacent pieces, and the pattern
repeats if there are fewer pieces than replicas.

A manually split embedding has slices with unequal row counts (`split_shape`).

Sources: `OperatorInfo::CreateGroupForOptShard`, `TensorLayout::GenerateOptShardSliceShape` and `_load_tensor_by_layout`
of MindSpore 2.10. `tests/data/mindspore` has slices that MindSpore itself produced.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod
from typing import TYPE_CHECKING, NoReturn

from baftd.checkpoint.sharding.ranges import format_box
from baftd.errors import LayoutError
from baftd.formats.mindspore_strategy import TensorStrategy

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from baftd.checkpoint.sharding.ranges import Box

__all__ = ["Cut", "coordinates", "cuts_of_tensors"]


@dataclass(frozen=True)
class Cut:
    """The sharding of a tensor over the devices of a stage. `TensorStrategy` describes the fields.

    `shape` is the global shape, or None if it is unknown.
    """

    dev_matrix: tuple[int, ...]
    tensor_map: tuple[tuple[int, ...], ...]
    shape: tuple[int, ...] | None = None
    split_shape: tuple[int, ...] = ()
    field: int = 0
    shard_size: int = 0
    shard_step: int | None = None

    @property
    def devices(self) -> int:
        """Return the number of devices in the stage."""
        return prod(self.dev_matrix)

    @property
    def parts(self) -> tuple[int, ...]:
        """Return the number of slices along each dimension, before optimizer sharding."""
        return tuple(prod(self.dev_matrix[-1 - axis] for axis in axes) for axes in self.tensor_map)

    @property
    def replica_axes(self) -> tuple[int, ...]:
        """Return the `dev_matrix` dimensions, counted from the left, over which slices are replicated."""
        used = {len(self.dev_matrix) - 1 - axis for axes in self.tensor_map for axis in axes}
        return tuple(axis for axis in range(len(self.dev_matrix)) if axis not in used)

    @property
    def replicas(self) -> int:
        """Return the number of devices that hold each slice, before optimizer sharding."""
        return prod(self.dev_matrix[axis] for axis in self.replica_axes)

    @property
    def shards(self) -> int:
        """Return the number of pieces into which optimizer sharding splits dimension 0 of a slice."""
        return self.replicas if self.shard_size == -1 else max(1, self.shard_size)

    def whole_of(self, part: Sequence[int]) -> tuple[int, ...] | None:
        """Infer the global shape from a device's local shape `part`. Return None if that is not possible."""
        if self.field:
            return None
        if self.split_shape:
            others = self.parts[1:]
            fits = len(part) == len(others) + 1
            return (sum(self.split_shape), *(a * b for a, b in zip(part[1:], others, strict=True))) if fits else None
        parts = list(self.parts)
        if self.split_shape:
            rest = tuple(size * count for size, count in zip(part[1:], parts[1:], strict=False))
            return (sum(self.split_shape), *rest) if len(part) == len(parts) else None
        if parts:
            parts[0] *= self.shards
        if len(part) == len(parts):
            return tuple(size * count for size, count in zip(part, parts, strict=True))
        if self.shape is None or len(self.shape) != len(parts):
            return None
        # The tensor has split dimensions (see `in_shape`). Merge those whose local sizes multiply to `size`.
        pieces = [size // count for size, count in zip(self.shape, parts, strict=True)]
        global_shape: list[int] = []
        at = 0
        for size in part:
            first = at
            while at < len(pieces) and (at == first or prod(pieces[first:at]) != size):
                at += 1
            global_shape.append(prod(self.shape[first:at]))
        return tuple(global_shape) if at == len(pieces) else None

    def of_part(self, part: Sequence[int], device: int) -> Cut | None:
        """Return this sharding with the global shape inferred from `device`'s local shape, or None on a mismatch."""
        global_shape = self.whole_of(part)
        cut = self.in_shape(global_shape) if global_shape is not None else None
        if cut is None or cut.problem():
            return None
        held = tuple(stop - start for start, stop in cut.box(device, tensor="", rank=device))
        return cut if held == tuple(part) else None

    def in_shape(self, shape: tuple[int, ...]) -> Cut | None:
        """Return this sharding for a tensor of global `shape`, or None if the shape is incompatible.

        When two `dev_matrix` dimensions shard one tensor dimension, MindSpore splits that dimension in two (16 rows
        become 2 x 8) and describes the tensor in the split shape. This method merges them again. All but the last of
        the split dimensions must have local size 1, or the slice would not be a single block.
        """
        if self.shape is None or self.shape == shape:
            return replace(self, shape=shape) if len(shape) == len(self.tensor_map) else None
        if len(self.shape) != len(self.tensor_map) or self.split_shape or self.shard_size:
            return None
        parts = self.parts
        joined: list[tuple[int, ...]] = []
        at = 0
        for size in shape:
            axes: tuple[int, ...] = ()
            left = size
            while at < len(parts):
                if not self.shape[at] or left % self.shape[at]:
                    return None
                last = left == self.shape[at]
                if not last and self.shape[at] != parts[at]:
                    return None
                axes += self.tensor_map[at]
                left //= self.shape[at]
                at += 1
                if last:
                    break
            if left != 1:
                return None
            joined.append(axes)
        if any(size != 1 for size in self.shape[at:]):
            return None
        return replace(self, shape=shape, tensor_map=tuple(joined))

    def with_rows(self, rows: tuple[int, ...]) -> Cut:
        """Return this sharding with dimension 0 split into slices of `rows` rows.

        For such a tensor each rank reports a different global size, computed as if all slices were as large as its own.
        The true size is the sum.
        """
        return replace(self, split_shape=rows, shape=self.shape and (sum(rows), *self.shape[1:]))

    def box(self, device: int, *, tensor: str, rank: int, source: str = "") -> Box:
        """Return the block that a device holds. `tensor`, `rank` and the file name `source` are used in errors.

        Raises:
            LayoutError: `problem` reports that the sharding is invalid.
        """
        return next(self._boxes((device,), tensor, rank, source))

    def _boxes(self, devices: Iterable[int], tensor: str, rank: int, source: str) -> Iterator[Box]:
        problem = self.problem()
        if problem:
            self._fail(problem, tensor, rank, source)
        lengths = [size // parts for size, parts in zip(self._global_shape(), self.parts, strict=True)]
        starts = list(accumulate(self.split_shape, initial=0))
        shards, replica_axes = self.shards, self.replica_axes
        for device in devices:
            at = coordinates(self.dev_matrix, device)
            box = []
            for dimension, length in enumerate(lengths):
                index = self._index(dimension, at)
                is_manual = dimension == 0 and self.split_shape
                box.append((starts[index], starts[index + 1]) if is_manual else (index * length, (index + 1) * length))
            if shards > 1:
                replica = 0
                for axis in replica_axes:
                    replica = replica * self.dev_matrix[axis] + at[axis]
                rows = lengths[0] // shards
                start = box[0][0] + replica % shards * rows
                box[0] = (start, start + rows)
            yield tuple(box)

    def strategy(self, name: str) -> TensorStrategy:
        """Return this sharding as the strategy file entry for parameter `name`."""
        offsets = tuple(accumulate(self.split_shape, initial=0))[:-1]
        step = self.shard_step
        if step is None:
            step = self._step() if self.shards > 1 else 0
        return TensorStrategy(
            name=name,
            dev_matrix=self.dev_matrix,
            tensor_map=self.tensor_map,
            split_shape=self.split_shape,
            indices_offset=offsets,
            field=self.field,
            shard_step=step,
            shard_size=self.shard_size,
            shape=self.shape,
        )

    def index(self, dimension: int, device: int) -> int:
        """Return which slice of a dimension a device holds, before optimizer sharding."""
        return self._index(dimension, coordinates(self.dev_matrix, device))

    def boxes(self, *, tensor: str, rank: int, source: str = "") -> tuple[Box, ...]:
        """Return the block of each device in the stage that starts at `rank`. Raise LayoutError like `box`."""
        return tuple(self._boxes(range(self.devices), tensor, rank, source))

    def problem(self) -> str:
        """Return why this sharding is invalid, or an empty string if it is valid."""
        if self.shape is None:
            return "its global shape is unknown"
        if len(self.shape) != len(self.tensor_map):
            return f"tensor_map {_format_tensor_map(self.tensor_map)} does not match its shape {self.shape}"
        if self.field:
            return f"it is sharded within each of {self.field} fields, which is not supported"
        for dimension, (size, parts) in enumerate(zip(self.shape, self.parts, strict=True)):
            if dimension == 0 and self.split_shape:
                if len(self.split_shape) != parts:
                    return f"{len(self.split_shape)} row slices are given for {parts} devices"
                if sum(self.split_shape) != size:
                    return f"its row slices total {sum(self.split_shape)} rows, but its shape has {size}"
            elif size % parts:
                return f"dimension {dimension} of its shape {self.shape} cannot be split into {parts} equal parts"
        return self._shard_problem()

    def _index(self, dimension: int, at: tuple[int, ...]) -> int:
        index = 0
        for axis in self.tensor_map[dimension]:
            index = index * self.dev_matrix[-1 - axis] + at[-1 - axis]
        return index

    def _shard_problem(self) -> str:
        """Return why the optimizer sharding is invalid, or an empty string if it is valid."""
        shape = self._global_shape()
        if self.shards == 1:
            return ""
        if self.replicas % self.shards:
            return f"{self.replicas} replicas cannot be sharded by {self.shards} (opt_weight_shard_size)"
        if not shape:
            return "optimizer sharding cannot split a scalar"
        if self.split_shape:
            return "a manual row split combined with optimizer sharding is not supported"
        rows = shape[0] // self.parts[0]
        if rows % self.shards:
            return f"{rows} rows of a slice cannot be sharded by {self.shards} (opt_weight_shard_size)"
        if self.shard_step is not None:
            step = self._step()
            if step != self.shard_step:
                return f"its replicas are {step} ranks apart, but opt_weight_shard_step is {self.shard_step}"
        return ""

    def _step(self) -> int:
        """Return the rank distance between adjacent pieces as MindSpore computes it: the mean, rounded down."""
        if self.replicas == 1:
            return 0
        strides = [prod(self.dev_matrix[axis + 1 :]) for axis in range(len(self.dev_matrix))]
        span = sum((self.dev_matrix[axis] - 1) * strides[axis] for axis in self.replica_axes)
        return span // (self.replicas - 1)

    def _global_shape(self) -> tuple[int, ...]:
        assert self.shape is not None
        return self.shape

    def _fail(self, problem: str, tensor: str, rank: int, source: str) -> NoReturn:
        ranges = "" if self.shape is None else format_box(tuple((0, size) for size in self.shape))
        extent = f" {ranges}" if ranges else ""
        where = f"{source}: " if source else ""
        message = f"{where}tensor {tensor!r}{extent} cannot be sharded for rank {rank}"
        raise LayoutError(
            f"{message} over dev_matrix {list(self.dev_matrix)}: {problem}.", tensor=tensor, rank=rank, ranges=ranges
        )


def cuts_of_tensors(tensors: Iterable[TensorStrategy]) -> dict[str, Cut]:
    """Return the shardings of one stage by parameter name.

    The file records a manual split only for the embedding itself. It is copied to the embedding's optimizer moments
    (names with a prefix such as "adam_m."), which are sharded in the same way.
    """
    cuts = {
        tensor.name: Cut(
            dev_matrix=tensor.dev_matrix,
            tensor_map=tensor.tensor_map,
            shape=tensor.shape,
            split_shape=tensor.split_shape,
            field=tensor.field,
            shard_size=tensor.shard_size,
            shard_step=tensor.shard_step,
        )
        for tensor in tensors
    }
    related = {name: [name] for name, cut in cuts.items() if cut.split_shape}
    for other in cuts if related else ():
        for suffix in (other[at + 1 :] for at, character in enumerate(other) if character == "."):
            related.get(suffix, []).append(other)
    for name, others in related.items():
        manual = cuts[name]
        for other in others:
            cut = cuts[other]
            same_layout = (cut.dev_matrix, cut.tensor_map) == (manual.dev_matrix, manual.tensor_map)
            if other == name or (same_layout and not cut.split_shape):
                cuts[other] = cut.with_rows(manual.split_shape)
    return cuts


def coordinates(dev_matrix: Sequence[int], device: int) -> tuple[int, ...]:
    """Return a device's coordinates in `dev_matrix`, from left to right."""
    indices = []
    for size in reversed(dev_matrix):
        device, index = divmod(device, size)
        indices.append(index)
    return tuple(reversed(indices))


def _format_tensor_map(tensor_map: tuple[tuple[int, ...], ...]) -> str:
    """Format a tensor map in MindSpore's notation."""
    return str([list(axes) if len(axes) > 1 else axes[0] if axes else -1 for axes in tensor_map])
