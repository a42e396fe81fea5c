"""Build a `Layout`, the boxes of every tensor on every rank, from a layout file (`declaration.py`)."""

from __future__ import annotations

import re
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import accumulate, pairwise, product, starmap
from math import prod
from typing import Literal, TypeAlias

import numpy as np

from baftd.checkpoint.sharding.layout import Layout, LayoutBuilder, RankPosition, ShardingSpec
from baftd.checkpoint.sharding.mesh import Mesh
from baftd.checkpoint.sharding.ranges import Box, format_box, full_box, is_out_of_bounds, volume
from baftd.checkpoint.sharding.tensor_layout import RankSet
from baftd.errors import LayoutError, UsageError
from baftd.limits import MAX_RANGES, MAX_TENSORS
from baftd.tools.plan.declaration import Declaration, OptimizerRule, Split, TensorRule, parse_declaration
from baftd.tools.plan.megatron import flat_parts

__all__ = ["declared_layout", "layout_from_declaration"]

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
    _check_limits(declaration)
    return _RuleExpander(declaration).layout()


def _check_limits(declaration: Declaration) -> None:
    """Count the tensors and ranges before any is created. Raise UsageError if there are too many."""
    axes = dict(declaration.axes)
    tensors = 0
    ranges: dict[Hashable, int] = {}
    for rule in declaration.tensors:
        optimizer = _optimizer_of(rule, declaration)
        places = prod(axes[axis] for axis in rule.along.values())
        holders = declaration.world // prod(axes[axis] for axis in rule.only)
        holders *= prod(len(set(indices)) for indices in rule.only.values())
        holders = holders if rule.ranks is None else len(rule.ranks)
        tensors += prod(rule.each.values()) * (1 + len(optimizer.states)) * (holders // places if rule.private else 1)
        key = _sharding_key(rule, optimizer)
        if key not in ranges:
            count = places * prod(axes[axis] for split in rule.split.values() for axis in split.axes)
            count = count if rule.ranks is None else sum(map(len, rule.ranks.values()))
            ranges[key] = count + (holders if optimizer.divided else 0)
    if tensors > MAX_TENSORS:
        raise UsageError(
            f"{declaration.source}: too many tensors: {tensors}, and the limit is {MAX_TENSORS}.",
            hint="Check the counts in `each`. Optimizer states count, and a private tensor counts once for each rank.",
        )
    if (total := sum(ranges.values())) > MAX_RANGES:
        raise UsageError(
            f"{declaration.source}: too many ranges: {total}, and the limit is {MAX_RANGES}.",
            hint="Declare fewer distinct shapes: tensors with the same shape and sharding count once.",
        )


def _optimizer_of(rule: TensorRule, declaration: Declaration) -> OptimizerRule:
    return declaration.optimizers[rule.optimizer] if rule.optimizer else OptimizerRule(())


def _sharding_key(rule: TensorRule, optimizer: OptimizerRule) -> Hashable:
    """Return a key that is equal for rules that shard their tensors alike. Equal `ranks` tables are one object."""
    mesh = tuple(rule.split.items()), tuple(rule.only.items()), tuple(rule.along.values())
    return rule.shape, mesh, id(rule.ranks), rule.private, optimizer.divided, optimizer.by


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
        self._grid = mesh.grid if declaration.axes else np.arange(self._world)
        self._holders: dict[Hashable, list[tuple[dict[str, int], tuple[int, ...]]]] = {}
        self._shardings: dict[Hashable, dict[tuple[int, ...], tuple[_Groups, ShardingSpec, ShardingSpec]]] = {}
        self._specs: dict[ShardingSpec, ShardingSpec] = {}

    def layout(self) -> Layout:
        with _prefix_errors(self._declaration.source):
            for rank in range(self._world):
                self._builder.place(self._place(rank))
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
        """Add all tensors of one rule. Tensors with the same shape and sharding share one `ShardingSpec`."""
        optimizer = _optimizer_of(rule, self._declaration)
        known = self._shardings.setdefault(_sharding_key(rule, optimizer), {})
        for at, names in _instances(rule, self._axes):
            if at not in known:
                groups = self._groups(rule, dict(zip(rule.along.values(), at, strict=True)))
                held = self._holding(rule, groups)
                sharded = groups if rule.private else self._shard_optimizer_state(rule, groups, optimizer)
                known[at] = groups, held, held if sharded is groups else self._holding(rule, sharded)
            groups, held, shared = known[at]
            with _prefix_errors(self._declaration.source):
                for name in names:
                    self._put(rule, name, rule.dtype, groups, held)
                    for state, dtype in optimizer.states:
                        self._put(rule, f"{name}.{state}", dtype, groups, shared)

    def _holding(self, rule: TensorRule, groups: _Groups) -> ShardingSpec:
        with _prefix_errors(self._declaration.source):
            spec = ShardingSpec.of_groups(rule.shape, groups)
        return self._specs.setdefault(spec, spec)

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
            ranks_of: dict[tuple[str, ...], list[int]] = {}
            for rank, texts in rule.ranks.items():
                ranks_of.setdefault(texts, []).append(rank)
            return [(_ranges(rule, ranks[0], texts), tuple(ranks)) for texts, ranks in ranks_of.items()]
        spans = {
            dimension: _spans(rule.shape[dimension], split, prod(self._axes[axis] for axis in split.axes))
            for dimension, split in rule.split.items()
        }
        split_axes = frozenset(axis for split in rule.split.values() for axis in split.axes)
        selected = {**rule.only, **{axis: (index,) for axis, index in at.items()}}
        key = split_axes, tuple(selected.items())
        if key not in self._holders:
            self._holders[key] = self._find_holders(split_axes, selected)
        return [((_box(rule, spans, position, self._axes),), ranks) for position, ranks in self._holders[key]]

    def _find_holders(
        self, split_axes: frozenset[str], selected: Mapping[str, Sequence[int]]
    ) -> list[tuple[dict[str, int], tuple[int, ...]]]:
        """Group the ranks at the `selected` coordinates by their coordinates on `split_axes`."""
        indices = [sorted(set(selected[axis])) if axis in selected else range(n) for axis, n in self._axes.items()]
        grid = self._grid[np.ix_(*indices)] if selected else self._grid
        if not grid.size:
            return []
        leading = [number for number, axis in enumerate(self._axes) if axis in split_axes]
        count = prod(grid.shape[number] for number in leading)
        rows = np.moveaxis(grid, leading, range(len(leading))).reshape(count, -1).tolist()
        return [(self._coordinates[ranks[0]], RankSet.of(ranks)) for ranks in rows]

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


def _instances(rule: TensorRule, axes: Mapping[str, int]) -> Iterator[tuple[tuple[int, ...], Iterator[str]]]:
    """Yield each position on the axes of `along`, with the names of the rule's tensors there."""
    numbers = {key: str(number) for number, key in enumerate(rule.each)}
    parts = re.split(r"\{([^{}]*)\}", rule.name)
    template = "".join(
        f"{{{numbers[part]}}}" if index % 2 else part.replace("{", "{{").replace("}", "}}")
        for index, part in enumerate(parts)
    )
    for at in product(*(range(axes[axis]) for axis in rule.along.values())):
        counts = {key: range(count) for key, count in rule.each.items()}
        for (key, axis), index in zip(rule.along.items(), at, strict=True):
            run = rule.each[key] // axes[axis]
            counts[key] = range(index * run, (index + 1) * run)
        yield at, starmap(template.format, product(*counts.values()))


def _box(
    rule: TensorRule, spans: Mapping[int, Sequence[tuple[int, int]]], at: _Coordinates, axes: Mapping[str, int]
) -> Box:
    """Return the part of a tensor that the ranks at mesh coordinates `at` hold."""
    box = list(full_box(rule.shape))
    for dimension, split in rule.split.items():
        number = 0
        for axis in split.axes:
            number = number * axes[axis] + at[axis]
        box[dimension] = spans[dimension][number]
    return tuple(box)


def _spans(size: int, split: Split, parts: int) -> list[tuple[int, int]]:
    """Return the (start, stop) of each part of a dimension."""
    ends = accumulate(split.sizes or [-(-size // parts)] * parts, initial=0)
    return list(pairwise(min(size, end) for end in ends))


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
