"""Load the layout to plan for from a running job, a file, MindSpore strategy files or a model's dimensions."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd.convert.mindspore.strategy_files import find_strategy, read_file
from baftd.errors import BaftError, UsageError
from baftd.text.display import format_bytes, pluralize
from baftd.text.parsing import decode_text, parse_json, syntax_hint

if TYPE_CHECKING:
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.checkpoint.sharding.mesh import ParallelDescription
    from baftd.settings import Every
    from baftd.tools.plan.transformer import TransformerShape
    from baftd.wire.messages import LayoutReply


__all__ = [
    "JobPacing",
    "LayoutSource",
    "layout_file",
    "read_shapes",
    "source_from_job",
    "source_from_mindspore",
    "source_from_model",
    "source_from_size",
]


@dataclass(frozen=True)
class JobPacing:
    """The inputs that determine the snapshot interval, from a running job's daemon or from local settings."""

    budget: float
    """The overhead budget, as a fraction of the step time."""
    interval: Every | None = None
    """The fixed interval, or None for the shortest one within the budget."""
    stall_seconds: Mapping[int, float] = field(default_factory=dict)
    """The measured stall time per snapshot in seconds, by rank."""


@dataclass(frozen=True)
class LayoutSource:
    """A layout to plan for, and what else is known about the job.

    Attributes:
        layout: The tensors and ranges that each rank holds.
        description: A description for the user.
        node_of_rank: The node name of each rank, or None if unknown.
        slots: Slots per rank if a running job sets a number, or None for as many as the tiers need.
        durable: Whether a running job has a durable tier.
        aux_bytes: Bytes reserved for auxiliary state, by rank. Empty means the minimum.
        slot_bytes: Bytes that the job's slots currently occupy on this node.
        pacing: A running job's overhead budget and interval.
        memory_limit: The `memory_limit` of a running job's daemon, or 0.
        available_memory: The bytes that this daemon lets the job hold, or None if unknown.
        optional_memory: The same for optional slots.
    """

    layout: Layout
    description: str
    node_of_rank: tuple[str, ...] | None = None
    slots: int | None = None
    durable: bool | None = None
    aux_bytes: Mapping[int, int] = field(default_factory=dict)
    slot_bytes: int = 0
    pacing: JobPacing | None = None
    memory_limit: int = 0
    available_memory: int | None = None
    optional_memory: int | None = None


def source_from_job(reply: LayoutReply) -> LayoutSource:
    """Build a source from the layout that a daemon reports. Raise `BaftError` if the layout is incomplete."""
    from baftd.checkpoint.sharding.layout import Layout

    if reply.problem or not reply.layout:
        raise BaftError(
            f"job {reply.job} has no complete layout: {reply.problem or 'no tensors are registered yet'}",
            hint=_missing_ranks_hint(reply),
        )
    nodes = {rank.rank: rank.node for rank in reply.ranks}
    layout = Layout.decode(reply.layout)
    auto_slots = (4, 5) if reply.durable else (3, 4, 5)  # the values that "auto" can resolve to
    return LayoutSource(
        layout=layout,
        description=f"job {reply.job}, fencing epoch {reply.epoch}, {layout.world} rank{'s' * (layout.world != 1)}",
        node_of_rank=tuple(nodes[rank] for rank in range(layout.world)) if len(nodes) == layout.world else None,
        slots=None if reply.slots in (0, *auto_slots) else reply.slots,
        durable=reply.durable,
        aux_bytes={rank.rank: rank.small_room for rank in reply.ranks},
        slot_bytes=sum(rank.image_bytes * rank.slots for rank in reply.ranks),
        pacing=_pacing(reply),
        memory_limit=reply.memory_limit,
        available_memory=reply.available_memory,
        optional_memory=reply.optional_memory,
    )


def _pacing(reply: LayoutReply) -> JobPacing:
    from baftd.settings import Every

    fixed = reply.interval_steps or reply.interval_seconds
    return JobPacing(
        reply.overhead_budget,
        Every(reply.interval_steps, reply.interval_seconds) if fixed else None,
        {rank.rank: rank.held_seconds for rank in reply.ranks},
    )


def _missing_ranks_hint(reply: LayoutReply) -> str:
    if not reply.missing:
        return ""
    ranks = ", ".join(str(rank) for rank in reply.missing[:8])
    return (
        f"Ranks that have not registered here: {ranks}{' ...' if len(reply.missing) > 8 else ''}. "
        "For a job on several nodes, pass --rank-bytes and --world instead."
    )


def layout_file(path: Path) -> LayoutSource:
    """Load a layout declaration or a saved layout.

    Raise `UsageError`, `LayoutError` or `FormatError` if it is invalid.
    """
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.errors import FormatError
    from baftd.tools.plan.declared_layout import layout_from_declaration

    data = read_file(path)
    form = path.suffix.lower().removeprefix(".")
    if form in ("toml", "json"):
        text = decode_text(data, str(path))
        layout = layout_from_declaration(text, str(path), "toml" if form == "toml" else "json")
        kind = "declaration"
    else:
        try:
            layout = Layout.decode(data)
        except FormatError as error:
            raise FormatError(
                f"{path}: {error.message}", hint="Declaration files must end with .toml or .json."
            ) from None
        kind = "layout"
    return LayoutSource(layout, f"{kind} {path.name}, {layout.world} ranks", nodes_of(layout))


def source_from_size(rank_bytes: int, world: int) -> LayoutSource:
    """Build the layout of `world` ranks that each hold `rank_bytes` and have no tensors in common."""
    from baftd.tools.plan.declared_layout import layout_from_declaration

    state = {"name": "state", "shape": [world, rank_bytes], "dtype": "U8", "split": {"0": "rank"}}
    declaration = {"world": world, "order": ["rank"], "axes": {"rank": world}, "tensors": [state]}
    layout = layout_from_declaration(json.dumps(declaration), "--rank-bytes", "json")
    return LayoutSource(layout, f"{pluralize(world, 'rank')} of {format_bytes(rank_bytes)}")


def nodes_of(layout: Layout) -> tuple[str, ...] | None:
    """Return the node name of each rank, or None unless the layout has one for every rank."""
    places = [layout.place(rank) for rank in range(layout.world)]
    names = tuple(place.node for place in places if place is not None and place.node)
    return names if len(names) == layout.world else None


def source_from_mindspore(
    folder: Path, *, shapes_file: Path | None, world: int | None, stages: int | None, dtype: str | None
) -> LayoutSource:
    """Load a layout from MindSpore strategy and group files. `world` and `stages` default to what the files imply."""
    from baftd.formats.mindspore_layout import layout_from_merged_strategy, layout_from_strategy_files

    strategy = find_strategy(folder, "--mindspore", ignore=shapes_file)
    for flag, value in (("world", world), ("pp", stages)):
        if value == 0:
            raise UsageError(f"--{flag} 0: a job needs at least one rank and one stage.")
    stages = stages or (strategy.stages if world else max(strategy.stages, -(-strategy.ranks // strategy.devices)))
    world = world or max(strategy.ranks, stages * strategy.devices)
    strategy.check_ranks(world, stages)
    shapes, dtypes = read_shapes(shapes_file)
    options: dict[str, Any] = {
        "groups": {rank: read_file(path) for rank, path in strategy.groups.items()} or None,
        "group_sources": {rank: str(path) for rank, path in strategy.groups.items()},
        "stages": stages,
        "shapes": shapes,
        "dtypes": dtypes,
        "dtype": dtype or "F32",
    }
    if strategy.merged is not None:
        layout = layout_from_merged_strategy(
            strategy.data[strategy.merged], str(strategy.merged), world=world, **options
        )
    else:
        layout = layout_from_strategy_files(strategy.by_rank(), world=world, sources=strategy.sources(), **options)
    description = f"MindSpore strategy in {folder.name}, {layout.world} ranks, {stages} stage{'s' * (stages != 1)}"
    return LayoutSource(layout, description)


def read_shapes(path: Path | None) -> tuple[dict[str, list[int]] | None, dict[str, str] | None]:
    """Read global shapes and dtypes from a file like `{"name": [4, 8], "other": {"shape": [8], "dtype": "F32"}}`."""
    if path is None:
        return None, None
    from baftd.tools.plan.strict_table import StrictTable

    text = decode_text(read_file(path), str(path))
    try:
        given = parse_json(text, str(path))
    except ValueError as error:
        raise UsageError(f"{path} is not valid JSON: {error}.", hint=syntax_hint(text)) from None
    if not isinstance(given, dict):
        raise UsageError(f'{path} is not a JSON object of shapes, such as {{"name": [4, 8]}}.')
    table = StrictTable(given, str(path))
    shapes, dtypes = {}, {}
    for name in table:
        if isinstance(given[name], dict):
            inner = table.table(name)
            shapes[name] = list(inner.shape("shape"))
            dtype = inner.text("dtype", "")
            if dtype:
                dtypes[name] = dtype
            inner.done()
        else:
            shapes[name] = list(table.shape(name))
    return shapes, dtypes


def _format_parallelism(parallel: ParallelDescription) -> str:
    """Format the parallelism degrees other than 1, and the number of ranks."""
    words = [f"{name} {getattr(parallel, name)}" for name in ("tp", "cp", "dp", "pp") if getattr(parallel, name) > 1]
    words = [" x ".join(words)] if words else []
    words += [f"{name} {getattr(parallel, name)}" for name in ("ep", "vpp") if getattr(parallel, name) > 1]
    words += [f"etp {parallel.expert_tp}"] if parallel.expert_tp != parallel.tp else []
    words += [f"zero {parallel.zero}"] if parallel.zero else []
    words.append(f"{parallel.world} rank{'s' * (parallel.world != 1)}")
    return ", ".join(words)


def _format_parameter_count(elements: int) -> str:
    for unit, scale in (("billion", 1e9), ("million", 1e6)):
        if elements >= scale:
            return f"{elements / scale:.1f} {unit}"
    return str(elements)


def source_from_model(
    shape: TransformerShape,
    name: str,
    parallel: ParallelDescription,
    *,
    dtype: str,
    optimizer_states: Sequence[str],
    stage_layers: Sequence[int] = (),
) -> LayoutSource:
    """Build the Megatron layout of a transformer. Optimizer states are F32, with a master weight unless `dtype` is."""
    from baftd.tools.plan.megatron import megatron_layout

    states = [(state, "F32") for state in optimizer_states]
    if states and dtype != "F32":
        states.insert(0, ("master", "F32"))
    layout = megatron_layout(shape, parallel, dtype=dtype, states=states, stage_layers=stage_layers)
    return LayoutSource(
        layout, f"{name} ({_format_parameter_count(shape.elements)} parameters), {_format_parallelism(parallel)}"
    )
