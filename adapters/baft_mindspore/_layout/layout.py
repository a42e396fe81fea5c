"""Determine which shard of a global tensor each parameter is, and whether other ranks replicate it.

- Data parallel: parameters that the optimizer updates are replicated on all ranks.
- (Semi-)auto parallel: the sharding comes from `parameter_layout_dict` or a strategy file.
- Stand-alone and hybrid: parameters are rank-local, because MindSpore does not know what a custom loop shares.

Any other parameter is rank-local: equal names do not imply replicas.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from baft_mindspore._layout.parallel import GRAPH_PARALLEL, ParallelConfig
from baftd.checkpoint.sharding.ranges import Box, full_box
from baftd.errors import UsageError
from baftd.formats.mindspore_cuts import Cut
from baftd.formats.mindspore_layout import devices_of_stage
from baftd.formats.mindspore_rank import File, cuts_of_rank

__all__ = ["RankLayout", "is_local", "rank_layout"]


@dataclass(frozen=True)
class RankLayout:
    """The shards that one rank holds, and its position in the job."""

    shards: Mapping[str, tuple[tuple[int, ...], Box]] = field(default_factory=dict)
    """(`global_shape`, `ranges`) of each parameter's `TensorEntry`, by name. Missing parameters are rank-local."""
    cuts: Mapping[str, Cut] = field(default_factory=dict)
    """The same sharding in MindSpore's terms, for the auxiliary state."""
    stages: tuple[int, ...] = ()
    """The rank's pipeline stages, for the session. Empty without a pipeline."""
    coordinates: Mapping[str, int] = field(default_factory=dict)
    """The rank's coordinate on each named axis."""


def rank_layout(
    parameters: Mapping[str, Sequence[int]],
    rank: int,
    world: int,
    parallel: ParallelConfig,
    *,
    updated: Collection[str],
    layouts: Mapping[str, Sequence[object]] | None = None,
    strategy: Path | Sequence[Path] | None = None,
) -> RankLayout:
    """Return this rank's shards of the job's parameters.

    `layouts` and `strategy` apply only to (semi-)auto parallel jobs, and are checked against each other.

    Args:
        parameters: The local shape of each parameter of the compiled network, including unsaved ones.
        rank: Rank of this process.
        world: World size.
        parallel: The job's parallel configuration.
        updated: Parameters that an optimizer updates. In data-parallel jobs the others, such as moving averages, differ
            between ranks.
        layouts: The network's `parameter_layout_dict`. It is empty if the network came from the compile cache.
        strategy: This rank's strategy file, the merged file, or one file per stage or rank in order. Files may be
            binary or JSON.

    Raises:
        FormatError: A file is malformed.
        LayoutError: A file belongs to another network, job or rank.
        UsageError: A file cannot be read, or the number of strategy files is invalid.
    """
    if world == 1:
        return RankLayout()
    if parallel.mode == "data_parallel":
        return _data_parallel(parameters, rank, world, () if parallel.optimizer_shared else updated)
    if parallel.mode not in GRAPH_PARALLEL:
        return RankLayout()
    devices = devices_of_stage(world, parallel.stages)
    stage, device = divmod(rank, devices)
    file = _read(_select_strategy_file(strategy, rank, stage, world, parallel.stages))
    cuts = cuts_of_rank(parameters, rank, world, parallel.stages, layouts=layouts, strategy=file)
    return RankLayout(
        shards={name: (cut.shape or (), cut.box(device, tensor=name, rank=rank)) for name, cut in cuts.items()},
        cuts=cuts,
        stages=(stage,) if parallel.stages > 1 else (),
        coordinates={"pp": stage, "device": device},
    )


def is_local(parameter: Any, parallel: ParallelConfig, *, graph: bool) -> bool:
    """Return True if this rank holds the parameter.

    In a pipeline that MindSpore partitions, the network lists the parameters of all stages. Those of other stages are
    never initialized here, or are received in each step (an embedding shared with another stage).
    """
    if parameter.param_info.is_pipeline_shared_param:
        return False
    return not (graph and parallel.mode in GRAPH_PARALLEL) or bool(parameter.sliced and not parameter.has_init)


def _data_parallel(
    parameters: Mapping[str, Sequence[int]], rank: int, world: int, equal: Collection[str]
) -> RankLayout:
    """Return a layout in which the parameters named in `equal` are replicated.

    With a parallel optimizer (Lamb, AdamWeightDecay on Ascend), each rank has only its own moments and zeros for the
    rest, under the same names. The caller then passes no names, since nothing is certain to be equal.
    """
    shapes = {name: tuple(shape) for name, shape in parameters.items() if name in equal}
    return RankLayout(
        shards={name: (shape, full_box(shape)) for name, shape in shapes.items()},
        cuts={name: Cut((world,), ((),) * len(shape), shape) for name, shape in shapes.items()},
        coordinates={"dp": rank},
    )


def _select_strategy_file(
    strategy: Path | Sequence[Path] | None, rank: int, stage: int, world: int, stages: int
) -> Path | None:
    """Return the strategy file for this rank."""
    if strategy is None or isinstance(strategy, Path):
        return strategy
    index_by_count = {1: 0, stages: stage, world: rank}
    if len(strategy) not in index_by_count:
        raise UsageError(
            f"{len(strategy)} strategy files were given for a job of {world} ranks in {stages} pipeline stages.",
            hint="Pass this rank's file, the merged file, or one file per stage or rank in order.",
        )
    return strategy[index_by_count[len(strategy)]]


def _read(path: Path | None) -> File | None:
    if path is None:
        return None
    try:
        return File(path.read_bytes(), str(path))
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}.") from error
