"""Build a `Layout`, the boxes of every tensor on every rank, from a layout file (`declaration.py`)."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from math import prod
from typing import Literal, TypeAlias

from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder, RankPosition, ShardingSpec
from baftd.checkpoint.sharding.mesh import Mesh
from baftd.checkpoint.sharding.ranges import Box, format_box, full_box, is_out_of_bounds, volume
from baftd.errors import LayoutError, UsageError
from baftd.formats.declaration import Declaration, OptimizerRule, Split, TensorRule, parse_declaration
from baftd.formats.megatron import flat_parts

__all__ = ["declared_layout", "layout_from_declaration"]

_MAX_TENSORS = 2_000_000

_Coordinates: TypeAlias = "Mapping[str, int]"
_Groups: TypeAlias = "list[tuple[tuple[Box, ...], tuple[int, ...]]]"
"""Pairs of boxes, in storage order, and the ranks that hold them."""


def layout_from_declaration(text: str, source: str, form: Literal["toml", "json"]) -> Layout:
    """Parse a layout file and build its layout. `source` is the file name for error messages.

    Raises:
        UsageError: The file is malformed.
        LayoutError: The ranges do not form a valid layout. Both errors name the file and the tensor.
    """
    return declared_layout(parse_declaration(text, source, form))


def declared_layout(declaration: Declaration) -> Layout:
    """Build the layout. Raise LayoutError (with the tensor and rank) or UsageError; both name the file."""
    return _RuleExpander(declaration).layout()


@contextmanager
def _prefix_errors(source: str) -> Iterator[None]:
    """Add the file name to a LayoutError from `baftd.checkpoint`, which does not know the file."""
    try:
        yield
    except LayoutError as error:
        raise LayoutError(
            f"{source}: {error.message}",
            hint=error.hint,
            tensor=error.tensor,
            rank=error.rank,
            ranges=error.ranges,
        ) from None


class _RuleExpander:
    """Expands the tensor rules of one layout file into a layout."""

    def __init__(self, declaration: Declaration) -> None:
        self._declaration = declaration
        self._world = declaration.world
        self._axes = dict(declaration.axes)
        with _prefix_errors(declaration.source):
            mesh = Mesh(declaration.axes)
            self._coordinates: list[dict[str, int]] = [
                mesh.coordinates(rank) if declaration.axes else {} for rank in range(self._world)
            ]
            self._builder = LayoutBuilder(self._world)

    def layout(self) -> Layout:
        with _prefix_errors(self._declaration.source):
            for rank in range(self._world):
                self._builder.place(self._place(rank))
        count = sum(prod(rule.each.values()) for rule in self._declaration.tensors)
        if count > _MAX_TENSORS:
            raise UsageError(f"{self._declaration.source}: too many tensors: {count}, and the limit is {_MAX_TENSORS}.")
        for rule in self._declaration.tensors:
            self._add(rule)
        with _prefix_errors(self._declaration.source):
            return self._builder.build()

    def _place(self, rank: int) -> RankPosition:
        stages, at = self._declaration.stages, self._coordinates[rank]
        if isinstance(stages, str):
            held: tuple[int, ...] = (at[stages],) if stages else ()
        else:
            held = stages.get(rank, ())
        per_node = self._declaration.ranks_per_node
        node = ""
        if per_node:  # Zero-pad so that names sort numerically.
            node = f"node-{rank // per_node:0{len(str((self._world - 1) // per_node))}}"
        return RankPosition(rank, stages=held, coordinates=at, node=node)

    def _add(self, rule: TensorRule) -> None:
        """Add all tensors of one rule. Tensors at the same mesh coordinates share one `ShardingSpec`."""
        optimizer = self._declaration.optimizers[rule.optimizer] if rule.optimizer else OptimizerRule(())
        cache: dict[tuple[tuple[str, int], ...], tuple[_Groups, ShardingSpec, ShardingSpec]] = {}
        for name, at in _instances(rule, self._axes):
            key = tuple(sorted(at.items()))
            if key not in cache:
                groups = self._groups(rule, at)
                held = self._holding(rule, groups)
                sharded = groups if rule.private else self._shard_optimizer_state(rule, groups, optimizer)
                cache[key] = groups, held, held if sharded is groups else self._holding(rule, sharded)
            groups, held, shared = cache[key]
            with _prefix_errors(self._declaration.source):
                self._put(rule, name, rule.dtype, groups, held)
                for state, dtype in optimizer.states:
                    self._put(rule, f"{name}.{state}", dtype, groups, shared)

    def _holding(self, rule: TensorRule, groups: _Groups) -> ShardingSpec:
        with _prefix_errors(self._declaration.source):
            return ShardingSpec.of_groups(rule.shape, groups)

    def _put(self, rule: TensorRule, name: str, dtype: str, groups: _Groups, held: ShardingSpec) -> None:
        if not rule.private:
            self._builder.add(name, dtype, rule.shape, held, itemsize=rule.itemsize, kind=rule.kind)
            return
        for _, ranks in groups:
            for rank in ranks:
                self._builder.add_local(name, dtype, rule.shape, rank, itemsize=rule.itemsize, kind=rule.kind)

    def _groups(self, rule: TensorRule, at: _Coordinates) -> _Groups:
        """Return the boxes and their ranks for the tensors of `rule` at mesh coordinates `at`."""
        if rule.ranks is not None:
            return [(_ranges(rule, rank, texts), (rank,)) for rank, texts in rule.ranks.items()]
        split_axes = [axis for split in rule.split.values() for axis in split.axes]
        ranks_by_index: dict[tuple[int, ...], list[int]] = {}
        for rank, coordinates in enumerate(self._coordinates):
            if all(coordinates[axis] in indices for axis, indices in rule.only.items()) and all(
                coordinates[axis] == index for axis, index in at.items()
            ):
                ranks_by_index.setdefault(tuple(coordinates[axis] for axis in split_axes), []).append(rank)
        groups: _Groups = []
        for indices, ranks in ranks_by_index.items():
            box = _box(rule, dict(zip(split_axes, indices, strict=True)), self._axes)
            groups.append(((box,), tuple(ranks)))
        return groups

    def _shard_optimizer_state(self, rule: TensorRule, groups: _Groups, optimizer: OptimizerRule) -> _Groups:
        """Shard optimizer state among ranks that hold the same boxes and differ only in the `divided` axes."""
        if not optimizer.divided:
            return groups
        kept = [axis for axis in self._axes if axis not in optimizer.divided]
        replica_groups: dict[tuple[tuple[Box, ...], tuple[int, ...]], list[int]] = {}
        for boxes, ranks in groups:
            for rank in ranks:
                position = tuple(self._coordinates[rank][axis] for axis in kept)
                replica_groups.setdefault((boxes, position), []).append(rank)
        sharded: _Groups = []
        for (boxes, _), replicas in replica_groups.items():
            if optimizer.by == "rows" and (len(boxes) != 1 or not rule.shape):
                held = f"{len(boxes)} ranges" if rule.shape else "a scalar"
                raise LayoutError(
                    f"{rule.where}: rank {replicas[0]} holds {held}, which cannot be sharded by rows.",
                    hint='Set by = "flat" for its optimizer.',
                    tensor=rule.name,
                    rank=replicas[0],
                )
            row = prod(stop - start for start, stop in boxes[0][1:]) if optimizer.by == "rows" else 1
            units = sum(map(volume, boxes)) // max(row, 1)
            part = -(-units // len(replicas))
            for number, rank in enumerate(sorted(replicas)):
                low, high = (min(units, part * position) * row for position in (number, number + 1))
                sharded.append((flat_parts(boxes, low, high), (rank,)))
        return sharded


def _instances(rule: TensorRule, axes: Mapping[str, int]) -> Iterator[tuple[str, dict[str, int]]]:
    """Yield the name and mesh coordinates of every tensor of a rule."""
    keys = list(rule.each)
    for numbers in product(*(range(rule.each[key]) for key in keys)):
        at = dict(zip(keys, numbers, strict=True))
        name = re.sub(r"\{([^{}]*)\}", lambda match, at=at: str(at[match[1]]), rule.name)  # type: ignore[misc]
        yield name, {axis: at[key] // (rule.each[key] // axes[axis]) for key, axis in rule.along.items()}


def _box(rule: TensorRule, at: _Coordinates, axes: Mapping[str, int]) -> Box:
    """Return the part of a tensor that the ranks at mesh coordinates `at` hold."""
    box = list(full_box(rule.shape))
    for dimension, split in rule.split.items():
        number, parts = 0, 1
        for axis in split.axes:
            number, parts = number * axes[axis] + at[axis], parts * axes[axis]
        box[dimension] = _span(rule.shape[dimension], split, number, parts)
    return tuple(box)


def _span(size: int, split: Split, number: int, parts: int) -> tuple[int, int]:
    if split.sizes:
        start = sum(split.sizes[:number])
        return start, start + split.sizes[number]
    part = -(-size // parts)
    return min(size, number * part), min(size, (number + 1) * part)


def _ranges(rule: TensorRule, rank: int, texts: Sequence[str]) -> tuple[Box, ...]:
    """Parse and validate a rank's explicit ranges."""
    boxes = []
    for text in texts:
        box = _parse_box(text, rule.shape)
        if box is None or is_out_of_bounds(box, rule.shape):
            raise LayoutError(
                f"{rule.where}: rank {rank} has {text!r}, which is not a valid range of shape {list(rule.shape)}.",
                hint=f"Give one START:STOP per dimension, such as {format_box(full_box(rule.shape))}.",
                tensor=rule.name,
                rank=rank,
                ranges=text,
            )
        boxes.append(box)
    return tuple(boxes)


def _parse_box(text: str, shape: Sequence[int]) -> Box | None:
    """Parse a box such as "0:4, :" or "[0:4, 2:8]". Return None if it is malformed."""
    inner = text.strip()
    if inner.startswith("[") and inner.endswith("]"):
        inner = inner[1:-1].strip()
    parts = inner.split(",") if inner else []
    if len(parts) != len(shape):
        return None
    spans = []
    for part, size in zip(parts, shape, strict=True):
        match = re.fullmatch(r"\s*([0-9]{0,16})\s*:\s*([0-9]{0,16})\s*", part)
        if match is None:
            return None
        spans.append((int(match[1] or 0), int(match[2] or size)))
    return tuple(spans)
