"""Describe a compiled MindSpore pipeline to the daemon, so that it can predict when this rank is idle.

In GRAPH mode a step is one launch, so only the launch callback can observe the rank's waits. Without it, they follow
from the order of operations, which depends on the job's scheduler:

    interleaved  scheduler       modeled as          notes
    no           1f1b            1F1B
    yes          1f1b            interleaved         UnevenInterleaved if p does not divide m
    yes          gpipe           GPipe, LoopedBFS    the order of backwards differs, which moves no bubble
    yes          seqpipe         SeqPipe
    yes          seqvpp          SeqVPP
    yes          seqsmartvpp     SeqSmartVPP
    yes          zero_bubble_v   DualPipeV           overlapped operations are modeled as sequential;
                                                     approximated by ZBV with fewer than 2p micro-batches

Here p is the number of pipeline ranks and m the number of micro-batches. The daemon scales the model to the measured
step time. A profile supplies the actual idle fraction.
"""

from __future__ import annotations

from pathlib import Path

from baft_client.snapshot.controller import ScheduleInfo
from baft_mindspore._layout.parallel import GRAPH_PARALLEL, ParallelConfig
from baftd.errors import UsageError
from baftd.formats.mindspore_layout import devices_of_stage
from baftd.formats.step_trace import idle_share, parse_step_trace
from baftd.scheduling.schedules import looped, v_shaped

__all__ = ["profiled_idle_fraction", "schedule_of"]

_SEQUENCES = {"seqpipe": "SeqPipe", "seqvpp": "SeqVPP", "seqsmartvpp": "SeqSmartVPP"}


def schedule_of(parallel: ParallelConfig, rank: int, world: int, idle: float = 0.0) -> ScheduleInfo | None:
    """Return a rank's schedule, or None if there is no MindSpore pipeline or its micro-batch count is unknown.

    `idle` is the fraction of a step that the rank waits for other stages (see `profiled_idle_fraction`), or 0 if
    unknown. Raises LayoutError if the ranks do not divide evenly into stages.
    """
    ranks = parallel.stages
    if parallel.mode not in GRAPH_PARALLEL or ranks == 1 or not parallel.micro:
        return None
    pipeline_rank = rank // devices_of_stage(world, ranks)
    name, chunks = _schedule_model(parallel)
    stage_ranks = v_shaped(ranks) if name in ("DualPipeV", "ZBV") else looped(ranks, chunks)
    return ScheduleInfo(
        name=name,
        ranks=ranks,
        place=pipeline_rank,
        stages=len(stage_ranks),
        own=[stage for stage, holder in enumerate(stage_ranks) if holder == pipeline_rank],
        micro=parallel.micro,
        pieces=parallel.pieces if name in _SEQUENCES.values() else 1,
        idle=idle,
    )


def profiled_idle_fraction(path: Path, rank: int) -> float:
    """Return the fraction of a step that a rank waits for other stages, from MindSpore profiler output.

    The result is 0 if the profile has no sends or receives.

    Args:
        path: A `step_trace_time.csv`, or the profiler's output directory, in which the rank's newest profile is used.
        rank: The rank whose profile to find.

    Raises:
        UsageError: The profile is missing or cannot be read.
        FormatError: The profile is malformed.
    """
    if path.is_dir():
        found = [*path.glob(f"profiler_info_{rank}.json"), *path.glob(f"*/profiler_info_{rank}.json")]
        files = [one.parent / "ASCEND_PROFILER_OUTPUT" / "step_trace_time.csv" for one in found]
        files = [one for one in files if one.is_file()]
        if not files:
            raise UsageError(
                f"{path} has no profile of rank {rank}.",
                hint="Pass the profiler's output directory, after the profiler has analyzed its data.",
            )
        path = max(files, key=lambda one: (one.stat().st_mtime_ns, one))
    try:
        data = path.read_bytes()
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}.") from error
    return idle_share(parse_step_trace(data, str(path)))


def _schedule_model(parallel: ParallelConfig) -> tuple[str, int]:
    """Return the name of the schedule that models the pipeline, and the number of stages per rank."""
    ranks, micro, chunks = parallel.stages, parallel.micro, parallel.chunks
    if not parallel.interleave:
        return "1F1B", 1
    if parallel.scheduler == "zero_bubble_v":
        return "DualPipeV" if micro >= 2 * ranks else "ZBV", 2
    if parallel.scheduler == "gpipe":
        return "GPipe" if chunks == 1 else "LoopedBFS", chunks
    if parallel.scheduler in _SEQUENCES:
        return _SEQUENCES[parallel.scheduler], chunks
    return "UnevenInterleaved" if micro > ranks and micro % ranks else "interleaved", chunks
