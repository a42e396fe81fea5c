"""Which part of which whole each parameter of this rank is, and who else may hold the same part.

    data parallel           what the optimizer updates is whole and equal on every rank
    (semi-)auto parallel    as MindSpore has cut it: `parameter_layout_dict`, or a strategy file
    stand alone, hybrid     the rank's own: what a hand-written loop shares, MindSpore does not know

What nobody speaks of belongs to its rank alone: names that agree make no replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from baft_mindspore._parallel import GRAPH_PARALLEL, Parallel
from baftd.checkpoint.sharding.ranges import Box, whole
from baftd.errors import UsageError
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_layout import devices_of_stage
from baftd.formats.mindspore_rank import File, check_redundancy, cuts_of_rank

__all__ = ["Parts", "lives_here", "parts_of"]


@dataclass(frozen=True)
class Parts:
    """What a rank holds."""

    held: Mapping[str, tuple[tuple[int, ...], Box]] = field(default_factory=dict)
    """By parameter `global_shape` and `ranges` of its `TensorEntry`. Not there: it is the rank's own."""
    cuts: Mapping[str, Cut] = field(default_factory=dict)
    """The same in MindSpore's words, for the small state."""
    stages: tuple[int, ...] = ()
    """Pipeline stages of the rank as the session wants them; empty without a pipeline."""
    coordinates: Mapping[str, int] = field(default_factory=dict)
    """Its place on each named axis."""


def parts_of(
    parameters: Mapping[str, Sequence[int]],
    rank: int,
    world: int,
    parallel: Parallel,
    *,
    updated: Collection[str],
    layouts: Mapping[str, Sequence[object]] | None = None,
    strategy: Path | Sequence[Path] | None = None,
    groups: Path | None = None,
    redundancy: Mapping[str, Sequence[Sequence[int]]] | None = None,
) -> Parts:
    """What this rank holds of the parameters of its job.

    parameters: the shape of each that this rank holds, of a compiled network; also of those that are not saved.
    updated: those that an optimizer updates (`Named.updated`). Others, such as moving averages, differ from rank to
        rank in data-parallel jobs.
    layouts: `parameter_layout_dict` of the compiled network; empty where MindSpore took it from its compile cache.
    strategy: the strategy file of this rank, the merged one, or one for each stage or rank in their order; binary or
        JSON. groups: the rank's group file. redundancy: what `get_parameter_redundancy` returns. All of them only count
        in (semi-)auto parallel jobs, and are compared with one another.

    Raises FormatError for a file that is none, LayoutError for one of another network, another job or another rank,
    UsageError for one that cannot be read, and for a number of files that is none of the above.
    """
    if world == 1:
        return Parts()
    if parallel.mode == "data_parallel":
        return _data_parallel(parameters, rank, world, () if parallel.optimizer_shared else updated)
    if parallel.mode not in GRAPH_PARALLEL:
        return Parts()
    devices = devices_of_stage(world, parallel.stages)
    stage, device = divmod(rank, devices)
    cuts = cuts_of_rank(
        parameters,
        rank,
        world,
        parallel.stages,
        layouts=layouts,
        strategy=_read(_own(strategy, rank, stage, world, parallel.stages)),
        groups=_read(groups),
    )
    if redundancy:
        check_redundancy(cuts, redundancy, rank, world, parallel.stages)
    return Parts(
        held={name: (cut.shape or (), cut.box(device, tensor=name, rank=rank)) for name, cut in cuts.items()},
        cuts=cuts,
        stages=(stage,) if parallel.stages > 1 else (),
        coordinates={"pp": stage, "device": device},
    )


def lives_here(parameter: Any, parallel: Parallel, *, graph: bool) -> bool:
    """Whether this rank holds a parameter. In a pipeline that MindSpore has cut, the network has those of all stages;
    the others' were never made here, or are sent in each step (an embedding that is shared with another stage)."""
    if parameter.param_info.is_pipeline_shared_param:
        return False
    return not (graph and parallel.mode in GRAPH_PARALLEL) or bool(parameter.sliced and not parameter.has_init)


def _data_parallel(parameters: Mapping[str, Sequence[int]], rank: int, world: int, equal: Collection[str]) -> Parts:
    """Where the optimizer's work is shared (Lamb, AdamWeightDecay on Ascend), each rank has moments of its own part
    alone and zeros for the rest, under the same names: nothing is equal for sure."""
    shapes = {name: tuple(shape) for name, shape in parameters.items() if name in equal}
    return Parts(
        held={name: (shape, whole(shape)) for name, shape in shapes.items()},
        cuts={name: Cut((world,), ((),) * len(shape), shape) for name, shape in shapes.items()},
        coordinates={"dp": rank},
    )


def _own(strategy: Path | Sequence[Path] | None, rank: int, stage: int, world: int, stages: int) -> Path | None:
    """The file that speaks of this rank."""
    if strategy is None or isinstance(strategy, Path):
        return strategy
    places = {1: 0, stages: stage, world: rank}
    if len(strategy) not in places:
        raise UsageError(
            f"{len(strategy)} strategy files were given for a job of {world} ranks in {stages} pipeline stages.",
            hint="Give the file of this rank, the merged one, or one for each stage or rank in their order.",
        )
    return strategy[places[len(strategy)]]


def _read(path: Path | None) -> File | None:
    if path is None:
        return None
    try:
        return File(path.read_bytes(), str(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}.") from error
