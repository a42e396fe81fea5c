"""What one rank of a running MindSpore job knows of its own layout: how each of its parameters is cut.

`mindspore_layout.py` puts a whole job together from the files of all ranks. A rank at work has two sources:

- `net.parameter_layout_dict` of the compiled network;
- the strategy file that it has written, or the merged one of the job.

The shape that the rank holds of each parameter tells the shape of the whole where a source does not, and whether the
source is of this network at all. A tensor that no source speaks of is left out, and so is one of which a rank cannot
know the whole: cut within fields, or cut by hand where there is no strategy file.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from baftd.checkpoint.sharding.ranges import said
from baftd.errors import LayoutError
from baftd.formats.mindspore_layout import TRANSIENT, Job
from baftd.formats.mindspore_parameters import cut_of_entry
from baftd.formats.mindspore_strategy import parse_strategy

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from baftd.checkpoint.sharding.ranges import Box
    from baftd.formats.mindspore_cuts import Cut

__all__ = ["File", "check_redundancy", "cuts_of_rank"]


class File(NamedTuple):
    """Content of a file, and its name for errors."""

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
    """How the parameters of a rank are cut over the devices of its pipeline stage, each with its whole shape.

    parts: the shape that the rank holds of each parameter, those too that are not saved.
    layouts: its `parameter_layout_dict`. strategy: its own strategy file, or the merged one. With both, the file fills
        in what the other cannot know, and must agree with it.
    groups: the rank's group file; what it says of replicas must be what the cuts say.

    Raises FormatError for a file that is none, LayoutError for one of another network, another job or another rank.
    """
    job = Job(world, stages, ())
    found: dict[str, Cut] = {}
    if strategy is not None:
        found = _of_strategy(job, strategy, parts, rank)
    if layouts:
        found = _of_layouts(job, layouts, parts, rank, found, strategy)
    if groups is not None:
        stage = rank // job.devices
        job.stages[stage].cuts = found
        boxes = {(stage, cut): all_boxes for cut, all_boxes in _boxes(found, job, rank).items()}
        complete = all(name in found or name.startswith(TRANSIENT) for name in parts)
        job.check_groups(rank, groups.data, groups.source, boxes, complete=complete)
    return found


def check_redundancy(
    cuts: Mapping[str, Cut], redundancy: Mapping[str, Sequence[Sequence[int]]], rank: int, world: int, stages: int
) -> None:
    """Compare the cuts with what MindSpore's `get_parameter_redundancy` returns: for each parameter the ranks of the
    stage in groups that hold the same. Raises LayoutError, naming tensor and ranks, where they contradict each other.
    """
    job = Job(world, stages, ())
    first = rank - rank % job.devices
    same = {
        cut: {first + device for device, box in enumerate(held) if box == held[rank - first]}
        for cut, held in _boxes(cuts, job, rank).items()
    }
    for name, cut in cuts.items():
        told = next((set(group) for group in redundancy.get(name, ()) if rank in group), None)
        alike = same[cut]
        if told is not None and told != alike:
            raise LayoutError(
                f"tensor {name!r}: what rank {rank} holds is on ranks {sorted(told)} by get_parameter_redundancy, and "
                f"on ranks {sorted(alike)} by the layout.",
                hint="One of them is of another job: give what MindSpore says of the network that runs.",
                tensor=name,
                rank=rank,
            )


def _of_strategy(job: Job, strategy: File, parts: Mapping[str, Sequence[int]], rank: int) -> dict[str, Cut]:
    file = parse_strategy(*strategy)
    if file.merged:
        job.take_merged(file)
    else:
        job.take_file(rank, file, strategy.source)
    cuts = {name: cut for name, cut in job.cuts_of(rank).items() if not name.startswith(TRANSIENT)}
    strange = sorted(cuts.keys() - parts.keys())
    if strange:
        raise LayoutError(
            f"{strategy.source}: it is of another network: rank {rank} does not hold its {_names(strange)}.",
            hint="Give the strategy file that this job has written, or none: a compiled network knows its layout.",
            tensor=strange[0],
            rank=rank,
        )
    return _fitted(cuts, parts, rank, job.devices, strategy.source)


def _of_layouts(
    job: Job,
    layouts: Mapping[str, Sequence[object]],
    parts: Mapping[str, Sequence[int]],
    rank: int,
    by_file: Mapping[str, Cut],
    strategy: File | None,
) -> dict[str, Cut]:
    """What `parameter_layout_dict` says, beside what the strategy file has said."""
    source = f"parameter_layout_dict of rank {rank}"
    cuts = {name: cut_of_entry(name, entry, rank) for name, entry in layouts.items() if name in parts}
    known = {name: cut for name, cut in cuts.items() if not cut.split_shape}
    Job(job.world, len(job.stages), ()).take(rank, known, source)
    found = _fitted(known, parts, rank, job.devices, source)
    device = rank % job.devices
    for name in found.keys() & by_file.keys():
        here, there = (cut.box(device, tensor=name, rank=rank) for cut in (found[name], by_file[name]))
        if (here, found[name].shape) != (there, by_file[name].shape) and strategy is not None:
            raise LayoutError(
                f"{strategy.source}: rank {rank} holds {said(there)} of tensor {name!r} by it, and {said(here)} by the "
                "compiled network: the file is of another network or another job.",
                tensor=name,
                rank=rank,
            )
    return {**by_file, **found}


def _fitted(
    cuts: Mapping[str, Cut], parts: Mapping[str, Sequence[int]], rank: int, devices: int, source: str
) -> dict[str, Cut]:
    """The cuts with whole shapes. Raises LayoutError, naming the first, where the rank holds other shapes."""
    made: dict[tuple[Cut, tuple[int, ...]], Cut | None] = {}
    found: dict[str, Cut] = {}
    wrong: list[str] = []
    for name, cut in cuts.items():
        if cut.field:
            continue
        key = cut, tuple(parts[name])
        if key not in made:
            made[key] = cut.of_part(key[1], rank % devices)
        whole = made[key]
        if whole is None:
            wrong.append(name)
        else:
            found[name] = whole
    if wrong:
        name = min(wrong)
        whole_shape = cuts[name].shape == tuple(parts[name])
        raise LayoutError(
            f"{source}: it does not fit the shapes that rank {rank} holds of {_names(sorted(wrong))}: {name!r} has "
            f"{tuple(parts[name])} here.",
            hint="These are shapes of whole tensors: the network is not compiled yet. Ask after the first step."
            if whole_shape
            else "It is of another network: give the strategy file that this job has written, or none.",
            tensor=name,
            rank=rank,
        )
    return found


def _boxes(cuts: Mapping[str, Cut], job: Job, rank: int) -> dict[Cut, tuple[Box, ...]]:
    """The block of each device of the rank's stage, for each different cut."""
    first = rank - rank % job.devices
    names = {cut: name for name, cut in cuts.items()}
    return {cut: cut.boxes(tensor=name, rank=first) for cut, name in names.items()}


def _names(names: Sequence[str], most: int = 3) -> str:
    shown = ", ".join(repr(name) for name in names[:most])
    return shown if len(names) <= most else f"{shown} and {len(names) - most} more"
