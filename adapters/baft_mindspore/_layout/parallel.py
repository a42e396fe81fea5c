"""Read a job's parallel configuration from MindSpore's auto-parallel context or an `AutoParallel` cell."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

__all__ = ["GRAPH_PARALLEL", "ParallelConfig", "chunks_of", "parallel_of"]

GRAPH_PARALLEL = ("semi_auto_parallel", "auto_parallel")
"""Modes in which MindSpore shards the network itself."""


@dataclass(frozen=True)
class ParallelConfig:
    """A job's parallel configuration, in MindSpore's terms."""

    mode: str = "stand_alone"
    """The `parallel_mode`."""
    stages: int = 1
    """`pipeline_stages`: the number of ranks in a pipeline, regardless of how many stages each one holds."""
    scheduler: str = "1f1b"
    interleave: bool = False
    """True if `scheduler` applies and a rank may hold several stages."""
    micro: int = 0
    """Micro-batches per step, or 0 if unknown."""
    pieces: int = 1
    """Sequence splits per micro-batch (SeqPipe)."""
    chunks: int = 1
    """Stages per rank in an interleaved pipeline."""
    optimizer_shared: bool = False
    """True if the optimizer's work is sharded across ranks (`enable_parallel_optimizer`)."""


def parallel_of(*networks: Any) -> ParallelConfig:
    """Return the configuration of the train network, or of any cells among which is the `PipelineCell`.

    An `AutoParallel` cell takes precedence over the context, which reflects the cell only during compilation.
    """
    import mindspore

    # The order of the cells shows the interleaving, so the one that contains the most comes first.
    trees = sorted(([cell for _, cell in one.cells_and_names()] for one in networks), key=len, reverse=True)
    cells = list({id(cell): cell for tree in trees for cell in tree}.values())
    for cell in cells:
        if type(cell).__name__ == "AutoParallel":
            found = _from_auto_parallel(cell)
            break
    else:
        get = mindspore.get_auto_parallel_context
        found = ParallelConfig(
            mode=str(get("parallel_mode")),
            stages=int(get("pipeline_stages")),
            scheduler=str(get("pipeline_scheduler")),
            interleave=bool(get("pipeline_interleave")),
            optimizer_shared=bool(get("enable_parallel_optimizer")),
        )
    return _with_network(found, cells)


def chunks_of(numbers: Iterable[int]) -> int:
    """Return the stages per rank, given each cell's `pipeline_stage` in network order: 0 0 1 1 0 0 1 1 gives 2.

    A cell defined out of execution order (a head defined first) inflates only its own rank's count, so the minimum over
    ranks is correct.
    """
    runs: dict[int, int] = {}
    before = None
    for number in numbers:
        if number != before:
            runs[number] = runs.get(number, 0) + 1
        before = number
    return min(runs.values(), default=1)


def _from_auto_parallel(cell: Any) -> ParallelConfig:
    if cell._device_num == 1:
        return ParallelConfig()
    return ParallelConfig(
        mode="semi_auto_parallel" if cell._parallel_mode == "semi_auto" else "auto_parallel",
        stages=int(cell._pipeline_stages),
        scheduler=str(cell._pipeline_scheduler),
        interleave=bool(cell._pipeline_interleave),
        optimizer_shared=bool(cell._enable_parallel_optimizer),
    )


def _with_network(found: ParallelConfig, cells: Sequence[Any]) -> ParallelConfig:
    """Add the values that only the network's cells provide.

    `MicroBatchInterleaved` is ignored, because its pieces of a micro-batch pass through a stage together.
    """
    if found.stages == 1:
        return found
    micro = next((cell.micro_size for cell in cells if isinstance(getattr(cell, "micro_size", None), int)), 0)
    pieces = next((cell.split_num for cell in cells if type(cell).__name__ == "SequenceSplit"), 1)
    numbers = [getattr(cell, "pipeline_stage", None) for cell in cells]
    return ParallelConfig(
        mode=found.mode,
        stages=found.stages,
        scheduler=found.scheduler,
        interleave=found.interleave,
        micro=int(micro),
        pieces=int(pieces),
        chunks=chunks_of(number for number in numbers if isinstance(number, int)),
        optimizer_shared=found.optimizer_shared,
    )
