"""Determine the sharding of one rank's parameters in a running MindSpore job.

`mindspore_layout.py` builds a whole job's layout from the files of all ranks. A running rank has two sources:

- `net.parameter_layout_dict` of the compiled network;
- its own strategy file, or the job's merged one.

The local shape of each parameter gives the global shape where a source lacks it, and shows whether the source belongs
to this network. A tensor is omitted if no source describes it, or if one rank cannot know its global shape: it is
sharded within fields, or split manually and there is no strategy file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from baftd.checkpoint.sharding.ranges import format_box
from baftd.errors import LayoutError
from baftd.formats.mindspore_layout import TRANSIENT, Job
from baftd.formats.mindspore_parameters import cut_of_entry
from baftd.formats.mindspore_strategy import parse_strategy

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from baftd.checkpoint.sharding.ranges import Box
    from baftd.formats.mindspore_cuts import Cut

__all__ = ["File", "cuts_of_rank"]


class File(NamedTuple):
    """A file's contents, and its name for error messages."""

    data: bytes
    source: str


def cuts_of_rank(
    parts: Mapping[str, Sequence[int]],
    rank: int,
    world: int,
    stages: int,
    *,
    layouts: Mapping[str, Sequence[object]] | None = None,
    strategy: File | None = None,
    groups: File | None = None,
) -> dict[str, Cut]:
    """Return the shardings, with global shapes, of a rank's parameters over the devices of its pipeline stage.

    Args:
        parts: The local shape of every parameter, including those that are not saved.
        rank: The global rank.
        world: Number of ranks.
        stages: Number of pipeline stages.
        layouts: The rank's `parameter_layout_dict`.
        strategy: The rank's strategy file or the merged one. It supplements `layouts` and must agree with it.
        groups: The rank's group file. Its replica list must agree with the shardings.

    Raises:
        FormatError: A file is malformed.
        LayoutError: A file is from another network, job or rank.
    """
    job = Job(world, stages, ())
    cuts: dict[str, Cut] = {}
    if strategy is not None:
        cuts = _from_strategy(job, strategy, parts, rank)
    if layouts:
        cuts = _from_layouts(job, layouts, parts, rank, cuts, strategy)
    if groups is not None:
        stage = rank // job.devices
        job.stages[stage].cuts = cuts
        boxes = {(stage, cut): all_boxes for cut, all_boxes in _boxes(cuts, job, rank).items()}
        complete = all(name in cuts or name.startswith(TRANSIENT) for name in parts)
        job.check_groups(rank, groups.data, groups.source, boxes, complete=complete)
    return cuts


def _from_strategy(job: Job, strategy: File, parts: Mapping[str, Sequence[int]], rank: int) -> dict[str, Cut]:
    file = parse_strategy(*strategy)
    if file.merged:
        job.take_merged(file)
    else:
        job.take_file(rank, file, strategy.source)
    cuts = {name: cut for name, cut in job.cuts_of(rank).items() if not name.startswith(TRANSIENT)}
    unknown = sorted(cuts.keys() - parts.keys())
    if unknown:
        raise LayoutError(
            f"{strategy.source}: the file is from another network: rank {rank} "
            f"does not hold its {_format_names(unknown)}.",
            hint="Pass the strategy file that this job wrote, or none: a compiled network knows its layout.",
            tensor=unknown[0],
            rank=rank,
        )
    return _with_global_shapes(cuts, parts, rank, job.devices, strategy.source)


def _from_layouts(
    job: Job,
    layouts: Mapping[str, Sequence[object]],
    parts: Mapping[str, Sequence[int]],
    rank: int,
    by_file: Mapping[str, Cut],
    strategy: File | None,
) -> dict[str, Cut]:
    """Merge the shardings from `parameter_layout_dict` with those from the strategy file, checking that they agree."""
    source = f"parameter_layout_dict of rank {rank}"
    cuts = {name: cut_of_entry(name, entry, rank) for name, entry in layouts.items() if name in parts}
    uniform = {name: cut for name, cut in cuts.items() if not cut.split_shape}
    Job(job.world, len(job.stages), ()).take(rank, uniform, source)
    shaped = _with_global_shapes(uniform, parts, rank, job.devices, source)
    device = rank % job.devices
    for name in shaped.keys() & by_file.keys():
        here, there = (cut.box(device, tensor=name, rank=rank) for cut in (shaped[name], by_file[name]))
        if (here, shaped[name].shape) != (there, by_file[name].shape) and strategy is not None:
            raise LayoutError(
                f"{strategy.source}: rank {rank} holds {format_box(there)} of tensor {name!r} in this file, but "
                f"{format_box(here)} in the compiled network: the file is from another network or job.",
                tensor=name,
                rank=rank,
            )
    return {**by_file, **shaped}


def _with_global_shapes(
    cuts: Mapping[str, Cut], parts: Mapping[str, Sequence[int]], rank: int, devices: int, source: str
) -> dict[str, Cut]:
    """Add global shapes to the shardings. Raise LayoutError, naming the first tensor, if local shapes do not match."""
    cache: dict[tuple[Cut, tuple[int, ...]], Cut | None] = {}
    result: dict[str, Cut] = {}
    mismatched: list[str] = []
    for name, cut in cuts.items():
        if cut.field:
            continue
        key = cut, tuple(parts[name])
        if key not in cache:
            cache[key] = cut.of_part(key[1], rank % devices)
        shaped = cache[key]
        if shaped is None:
            mismatched.append(name)
        else:
            result[name] = shaped
    if mismatched:
        name = min(mismatched)
        is_global = cuts[name].shape == tuple(parts[name])
        raise LayoutError(
            f"{source}: it does not match the local shapes of {_format_names(sorted(mismatched))} on rank {rank}: "
            f"{name!r} has shape {tuple(parts[name])} here.",
            hint="These are global shapes: the network is not compiled yet. Try again after the first step."
            if is_global
            else "It is from another network: pass the strategy file that this job wrote, or none.",
            tensor=name,
            rank=rank,
        )
    return result


def _boxes(cuts: Mapping[str, Cut], job: Job, rank: int) -> dict[Cut, tuple[Box, ...]]:
    """Return the block of each device in the rank's stage, for each distinct sharding."""
    first = rank - rank % job.devices
    names = {cut: name for name, cut in cuts.items()}
    return {cut: cut.boxes(tensor=name, rank=first) for cut, name in names.items()}


def _format_names(names: Sequence[str], limit: int = 3) -> str:
    shown = ", ".join(repr(name) for name in names[:limit])
    return shown if len(names) <= limit else f"{shown} and {len(names) - limit} more"
