"""Parse a TOML or JSON layout file, which says which rank holds which part of each tensor.

Use one when the framework cannot describe its own sharding. Defaults are in brackets.

    world = 16
    order = ["pp", "dp", "tp"]              # mesh axes, slowest first: rank = (pp * 4 + dp) * 2 + tp
    axes = { pp = 2, dp = 4, tp = 2 }
    stages = "pp"                           # the pipeline axis [pp, if present]; or { "0-7" = [0], "8-15" = [1] }
    ranks_per_node = 8                      # [unknown]

    [optimizers.adam]                       # adds states to tensors that use it: <tensor>.exp_avg ...
    states = { master = "F32", exp_avg = "F32", exp_avg_sq = "F32" }
    divided = ["dp"]                        # ZeRO: shard the states over these axes [none]
    by = "flat"                             # equal flat ranges, or "rows" of dimension 0 [flat]

    [[tensors]]
    name = "layers.{layer}.experts.{expert}.weight"
    each = { layer = 24, expert = 8 }       # one tensor for each layer 0..23 and expert 0..7
    along = { layer = "pp", expert = "dp" } # in equal contiguous groups along a mesh axis
    shape = [4096, 1024]
    dtype = "BF16"
    split = { 0 = "tp" }                    # shard dimension 0 over tp, replicate on other axes
    optimizer = "adam"

    [[tensors]]
    name = "embedding"
    shape = [50257, 1024]
    dtype = "BF16"
    split = { 0 = { axes = "tp", uneven = true } }   # ceil(size / ranks) each, last smaller; or sizes = [30000, 20257]
    only = { pp = [0, 1] }                  # only at these coordinates (tied: first and last stage)

    [[tensors]]
    name = "odd"
    shape = [10, 4]
    dtype = "F32"
    ranks = { 0 = "0:5, :", "1-3" = ["5:7, :", "7:10, :"] }   # ranges by rank, in storage order
    kind = "volatile"                       # [stable]

    [[tensors]]
    name = "scratch"
    shape = [128]
    dtype = "I64"
    private = true                          # per-rank state, not a replica [false]
    itemsize = 8                            # needed for dtypes that safetensors lacks

This module validates the syntax, and `declared_layout.py` builds the layout. Unknown keys are errors.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from baftd.checkpoint.model.ids import MAX_WORLD
from baftd.errors import UsageError
from baftd.limits import LARGEST, MAX_DIMENSIONS, MAX_RANGES
from baftd.text.parsing import parse_json, parse_toml, syntax_hint, unique_keys
from baftd.tools.plan.strict_table import StrictTable, named, nearest

__all__ = ["Declaration", "OptimizerRule", "Split", "TensorRule", "parse_declaration"]

_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_MAX_SIZE = LARGEST
_MAX_EACH = 1_000_000


@dataclass(frozen=True)
class Split:
    """How one dimension is sharded.

    Attributes:
        axes: The mesh axes, slowest first.
        sizes: The size of each shard, or empty for equal shards.
        uneven: Use shards of ceil(size / parts), with smaller ones at the end.
    """

    axes: tuple[str, ...]
    sizes: tuple[int, ...] = ()
    uneven: bool = False


@dataclass(frozen=True)
class OptimizerRule:
    """The optimizer states, as (suffix, dtype), of each tensor, and the mesh axes (`divided`) that shard them."""

    states: tuple[tuple[str, str], ...]
    divided: tuple[str, ...] = ()
    by: Literal["flat", "rows"] = "flat"


@dataclass(frozen=True)
class TensorRule:
    """One entry of `tensors`.

    `where` locates the entry in error messages. `ranks` gives each rank's ranges as text, if they are explicit.
    `itemsize` is the bytes per element, or None for a safetensors dtype.
    """

    where: str
    name: str
    shape: tuple[int, ...]
    dtype: str
    kind: Literal["stable", "volatile"] = "stable"
    each: Mapping[str, int] = field(default_factory=dict)
    along: Mapping[str, str] = field(default_factory=dict)
    split: Mapping[int, Split] = field(default_factory=dict)
    only: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    ranks: Mapping[int, tuple[str, ...]] | None = None
    private: bool = False
    optimizer: str = ""
    itemsize: int | None = None


@dataclass(frozen=True)
class Declaration:
    """A parsed layout file. `axes` holds (name, size) pairs, slowest first."""

    source: str
    world: int
    axes: tuple[tuple[str, int], ...]
    stages: str | Mapping[int, tuple[int, ...]]
    ranks_per_node: int
    optimizers: Mapping[str, OptimizerRule]
    tensors: tuple[TensorRule, ...]


def parse_declaration(text: str, source: str, form: Literal["toml", "json"]) -> Declaration:
    """Parse a layout file. `source` is its name in errors. Raise UsageError, with the location, if it is invalid."""
    top = StrictTable(_load_document(text, source, form), source)
    world = top.number("world", least=1, most=MAX_WORLD)
    axes = _axes(top, world)
    stages = _stages(top, world, dict(axes))
    per_node = top.number("ranks_per_node", default=0, least=1, most=world)
    rules = top.table("optimizers")
    optimizers = {name: _optimizer(rules.table(name), dict(axes)) for name in rules}
    listed = top.tables("tensors", lambda item: item.get("name"))
    tensors: list[TensorRule] = []
    explicit: dict[str, Mapping[int, tuple[str, ...]]] = {}
    ranks = 0
    for table in listed:
        before = len(explicit)
        tensors.append(_tensor(table, world, dict(axes), optimizers, explicit))
        ranks += len(tensors[-1].ranks or ()) if len(explicit) > before else 0
        if ranks > MAX_RANGES:
            table.fail(f"the distinct `ranks` tables list more than {MAX_RANGES:,} ranks; use `split` instead")
    top.done()
    if not tensors:
        top.fail("`tensors` is empty")
    return Declaration(source, world, axes, stages, per_node, optimizers, tuple(tensors))


def _load_document(text: str, source: str, form: Literal["toml", "json"]) -> dict[str, Any]:
    def reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        return unique_keys(pairs, lambda message: UsageError(f"{source}: {message}."))

    try:
        value = parse_toml(text, source) if form == "toml" else parse_json(text, source, make_object=reject_duplicates)
    except ValueError as error:
        raise UsageError(f"{source} is not valid {form.upper()}: {error}.", hint=syntax_hint(text)) from None
    if not isinstance(value, dict):
        raise UsageError(f"{source} is not a layout file: the top level must be a table.")
    return value


# ---------------------------------------------------------------- sections


def _axes(top: StrictTable, world: int) -> tuple[tuple[str, int], ...]:
    table = top.table("axes")
    sizes = {name: table.number(name, least=1, most=MAX_WORLD) for name in table}
    if len(sizes) > MAX_DIMENSIONS:
        table.fail(f"there are {len(sizes):,} axes, but the limit is {MAX_DIMENSIONS}")
    order = top.names("order", default=tuple(sizes) if len(sizes) == 1 else () if not sizes else None)
    for name in sizes:
        if _NAME.fullmatch(name) is None:
            table.fail(f"invalid axis name {name!r}: use letters, digits and _")
    if sorted(order) != sorted(sizes):
        top.fail(f"`order` lists {named(order)}, but `axes` has {named(sizes)}: list each axis once, slowest first")
    product = 1
    for size in sizes.values():
        product *= size
    if sizes and product != world:
        mesh = " x ".join(f"{name} {sizes[name]}" for name in order)
        top.fail(f"the axes {mesh} give {product} ranks, but `world` is {world}")
    return tuple((name, sizes[name]) for name in order)


def _stages(top: StrictTable, world: int, axes: Mapping[str, int]) -> str | Mapping[int, tuple[int, ...]]:
    value = top.value("stages", str, dict) if "stages" in top else "pp" if "pp" in axes else ""
    if isinstance(value, str):
        if value and value not in axes:
            top.fail(f"`stages` is {value!r}, which is not in `axes`{nearest(value, axes)}")
        return value
    table = StrictTable(value, f"{top.where}, stages")
    by_rank: dict[int, tuple[int, ...]] = {}
    for key in table:
        stages = table.numbers(key, most=MAX_WORLD)
        for rank in table.ranks(key, world):
            if rank in by_rank:
                table.fail(f"rank {rank} is listed twice")
            by_rank[rank] = stages
    return by_rank


def _optimizer(table: StrictTable, axes: Mapping[str, int]) -> OptimizerRule:
    states = table.table("states", required=True)
    listed = tuple((name, states.text(name)) for name in states)
    divided = table.names("divided", default=())
    table.known_axes("divided", divided, axes)
    by = table.choice("by", "flat", ("flat", "rows"))
    table.done()
    return OptimizerRule(listed, divided, "rows" if by == "rows" else "flat")


def _tensor(
    table: StrictTable,
    world: int,
    axes: Mapping[str, int],
    optimizers: Mapping[str, OptimizerRule],
    known_ranks: dict[str, Mapping[int, tuple[str, ...]]],
) -> TensorRule:
    name = table.text("name")
    shape = table.shape("shape")
    dtype = table.text("dtype")
    kind = table.choice("kind", "stable", ("stable", "volatile"))
    each = table.table("each")
    counts = {key: each.number(key, least=1, most=_MAX_EACH) for key in each}
    if len(counts) > MAX_DIMENSIONS:
        each.fail(f"there are {len(counts):,} counts, but the limit is {MAX_DIMENSIONS}")
    placeholders = set(re.findall(r"\{([^{}]*)\}", name))
    for key in sorted(placeholders ^ set(counts)):
        table.fail(
            f"the name contains {{{key}}}, but `each` has no count for it{nearest(key, counts)}"
            if key in placeholders
            else f"`each` has a count for {key!r}, but the name does not contain {{{key}}}"
        )
    along = table.table("along")
    runs = {key: along.text(key) for key in along}
    for key, axis in runs.items():
        if key not in counts:
            along.fail(f"{key!r} has no count in `each`{nearest(key, counts)}")
        along.known_axes(key, (axis,), axes)
        if counts[key] % axes[axis]:
            along.fail(f"the count of {key!r}, {counts[key]}, is not divisible by {axis} = {axes[axis]}")
    split = dict(_splits(table, shape, axes))
    only = table.table("only")
    only_at = {axis: only.numbers(axis, most=MAX_WORLD) for axis in only}
    for axis, indices in only_at.items():
        only.known_axes(axis, (axis,), axes)
        for index in indices:
            if index >= axes[axis]:
                only.fail(f"{axis} = {index} is outside the range 0 to {axes[axis] - 1}")
    explicit = _explicit_ranks(table, world, known_ranks)
    private = table.flag("private")
    optimizer = table.text("optimizer", default="")
    if optimizer and optimizer not in optimizers:
        table.fail(f"optimizer {optimizer!r} is not defined in `optimizers`{nearest(optimizer, optimizers)}")
    itemsize = table.number("itemsize", default=0, least=1, most=1 << 20) or None
    table.done()
    conflicting = [key for key, present in (("split", split), ("along", runs), ("only", only_at)) if present]
    if explicit is not None and conflicting:
        table.fail(f"`ranks` cannot be combined with `{conflicting[0]}`")
    if private and (explicit is not None or split):
        table.fail("a private tensor is not sharded, so it cannot have `ranks` or `split`")
    for axis in sorted(axes):
        uses = [f"`split` of dimension {d}" for d, sharding in split.items() for a in sharding.axes if a == axis]
        uses += [f"`along` of {key!r}" for key, a in runs.items() if a == axis]
        uses += ["`only`"] if axis in only_at else []
        if len(uses) > 1:
            table.fail(f"axis {axis} is used in both {uses[0]} and {uses[1]}")
    return TensorRule(
        where=table.where,
        name=name,
        shape=shape,
        dtype=dtype,
        kind="stable" if kind == "stable" else "volatile",
        each=counts,
        along=runs,
        split=split,
        only=only_at,
        ranks=explicit,
        private=private,
        optimizer=optimizer,
        itemsize=itemsize,
    )


def _splits(table: StrictTable, shape: tuple[int, ...], axes: Mapping[str, int]) -> Iterator[tuple[int, Split]]:
    splits = table.table("split")
    for key in splits:
        if not re.fullmatch(r"[0-9]{1,3}", key) or int(key) >= len(shape):
            splits.fail(f"{key!r} is not a dimension of shape {list(shape)}")
        value = splits.value(key, str, list, dict)
        if isinstance(value, dict):
            inner = StrictTable(value, f"{splits.where}, dimension {key}")
            split = Split(
                inner.names("axes"),
                inner.numbers("sizes", default=(), most=_MAX_SIZE),
                inner.flag("uneven"),
            )
            inner.done()
        else:
            split = Split(splits.names(key))
        splits.known_axes(key, split.axes, axes)
        _check_split(splits, int(key), shape[int(key)], split, axes)
        yield int(key), split


def _check_split(table: StrictTable, dimension: int, size: int, split: Split, axes: Mapping[str, int]) -> None:
    parts = 1
    for axis in split.axes:
        parts *= axes[axis]
    mesh = " x ".join(f"{axis} {axes[axis]}" for axis in split.axes)
    if split.sizes and split.uneven:
        table.fail(f"dimension {dimension} has both `sizes` and `uneven`")
    if split.sizes and (len(split.sizes) != parts or sum(split.sizes) != size):
        table.fail(
            f"dimension {dimension}: expected {parts} sizes ({mesh}) that sum to {size}, got {len(split.sizes)} that "
            f"sum to {sum(split.sizes)}"
        )
    if not split.sizes and not split.uneven and size % parts:
        table.fail(
            f"dimension {dimension}: {size} elements do not divide into {parts} equal parts ({mesh}); set `uneven = "
            "true` or `sizes`"
        )


def _explicit_ranks(
    table: StrictTable, world: int, known: dict[str, Mapping[int, tuple[str, ...]]]
) -> Mapping[int, tuple[str, ...]] | None:
    """Return each rank's ranges. Equal tables share one result through `known`."""
    if "ranks" not in table:
        return None
    given = table.table("ranks", required=True)
    listed = [(key, given.names(key)) for key in given]
    identity = repr(listed)
    if identity not in known:
        by_rank: dict[int, tuple[str, ...]] = {}
        for key, ranges in listed:
            for rank in given.ranks(key, world):
                if rank in by_rank:
                    given.fail(f"rank {rank} is listed twice")
                by_rank[rank] = ranges
        known[identity] = by_rank
    return known[identity]
