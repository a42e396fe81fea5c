"""What the daemon is told of a pipeline that MindSpore runs in one piece, so that it knows when this rank is idle.

In GRAPH mode a step is one launch, and nothing shows where in it the rank waits. That follows from the order of its
operations, and the order from the scheduler that the job has chosen:

    interleaved  scheduler       model               differs in
    no           1f1b            1F1B
    yes          1f1b            interleaved         where p does not divide m: UnevenInterleaved
    yes          gpipe           GPipe, LoopedBFS    the order of backwards, which moves no gap
    yes          seqpipe         SeqPipe
    yes          seqvpp          SeqVPP
    yes          seqsmartvpp     SeqSmartVPP
    yes          zero_bubble_v   DualPipeV           what overlaps on the device runs one after the other;
                                                     with fewer than 2p micro-batches: ZBV, near to it

The daemon stretches the model to the measured step. How much of a step is idle in truth, a profile tells.
"""

from __future__ import annotations

from pathlib import Path

from baft_client.snapshot.controller import ScheduleSaid
from baft_mindspore._parallel import GRAPH_PARALLEL, Parallel
from baftd.errors import UsageError
from baftd.formats.mindspore_layout import devices_of_stage
from baftd.formats.step_trace import idle_share, parse_step_trace
from baftd.pipeline.schedules import looped, v_shaped

__all__ = ["idle_of_profile", "schedule_of"]

_SEQUENCES = {"seqpipe": "SeqPipe", "seqvpp": "SeqVPP", "seqsmartvpp": "SeqSmartVPP"}


def schedule_of(parallel: Parallel, rank: int, world: int, idle: float = 0.0) -> ScheduleSaid | None:
    """The schedule of a rank; None where MindSpore runs no pipeline, or the number of micro-batches is not known.

    idle: part of a step for which the rank waits for other stages (`idle_of_profile`); 0: not known.
    Raises LayoutError where the ranks do not make equal stages."""
    ranks = parallel.stages
    if parallel.mode not in GRAPH_PARALLEL or ranks == 1 or not parallel.micro:
        return None
    place = rank // devices_of_stage(world, ranks)
    name, chunks = _model(parallel)
    held = v_shaped(ranks) if name in ("DualPipeV", "ZBV") else looped(ranks, chunks)
    return ScheduleSaid(
        name=name,
        ranks=ranks,
        place=place,
        stages=len(held),
        own=[stage for stage, holder in enumerate(held) if holder == place],
        micro=parallel.micro,
        pieces=parallel.pieces if name in _SEQUENCES.values() else 1,
        idle=idle,
    )


def idle_of_profile(path: Path, rank: int) -> float:
    """Part of a step for which a rank waits for other stages, by what MindSpore's profiler wrote in an earlier run.

    path: a `step_trace_time.csv`, or the directory that was given to the profiler; there the newest profile of this
        rank counts. 0: the profile shows no sends and receives.
    Raises UsageError where there is none, or it cannot be read, FormatError for a damaged one."""
    if path.is_dir():
        found = [*path.glob(f"profiler_info_{rank}.json"), *path.glob(f"*/profiler_info_{rank}.json")]
        files = [one.parent / "ASCEND_PROFILER_OUTPUT" / "step_trace_time.csv" for one in found]
        files = [one for one in files if one.is_file()]
        if not files:
            raise UsageError(
                f"{path} has no profile of rank {rank}.",
                hint="Give the directory that the profiler wrote to, after it has analysed its data.",
            )
        path = max(files, key=lambda one: (one.stat().st_mtime_ns, one))
    try:
        data = path.read_bytes()
    except OSError as error:
        raise UsageError(f"{path} cannot be read: {error.strerror or error}.") from error
    return idle_share(parse_step_trace(data, str(path)))


def _model(parallel: Parallel) -> tuple[str, int]:
    """Name of the model, and stages of a rank."""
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
