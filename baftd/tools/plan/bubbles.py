"""Estimate the length of pipeline bubbles, how much of a snapshot fits into them, and the resulting overhead.

Schedules are simulated by `baftd.scheduling` from the time that each rank takes for one micro-batch. The estimate
matches what the daemon assumes before its first measurement: the same copy strategies and usable share of a window.
Host copy costs are between those that it uses for spare and for busy cores.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from baftd.errors import UsageError
from baftd.tools.plan.rows import stages_of
from baftd.tools.plan.sources import JobPacing

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.scheduling.operations import Schedule, Times
    from baftd.settings import Every


__all__ = [
    "DEFAULT_SCHEDULES",
    "LOOPED_SCHEDULES",
    "NO_PIPELINE",
    "BubbleEstimate",
    "PipelineRankLoad",
    "ScheduleBubbles",
    "StageBubbles",
    "estimate_bubbles",
    "format_count",
    "pipeline_rank_loads",
]

DEFAULT_SCHEDULES = ("1F1B", "interleaved", "ZB-H1")
_TWO_STAGE_SCHEDULES = ("ZBV", "DualPipeV", "Chimera", "ScheduleZBVZeroBubble", "ScheduleDualPipeV")
LOOPED_SCHEDULES = (
    "interleaved", "UnevenInterleaved", "LoopedBFS", "InterleavedZeroBubble", "SeqPipe", "SeqVPP", "SeqSmartVPP",
    "ScheduleInterleaved1F1B", "ScheduleLoopedBFS", "ScheduleInterleavedZeroBubble",
)  # fmt: skip
_MAX_OPERATIONS = 400_000
"""Maximum number of forward and backward operations to simulate. This many take a few seconds."""
NO_PIPELINE = "no pipeline"
"""Used as the schedule name for a job without pipeline parallelism."""


@dataclass(frozen=True)
class StageBubbles:
    """The estimate for one pipeline rank under one schedule.

    Times are seconds per step, and sizes bytes per snapshot.
    """

    stages: tuple[int, ...]
    """The rank's stages, as numbered in the layout."""
    bytes: int
    """The most bytes that any rank with these stages saves."""
    idle: float
    idle_by_kind: dict[str, float]
    window_bytes: int
    """Bytes that can be copied in the usable share of the windows, at the copy rate."""
    strategy: str
    cost: float
    """Seconds that a snapshot is expected to add to the step."""


@dataclass(frozen=True)
class ScheduleBubbles:
    """The estimate for one schedule. If the schedule is invalid for the given values, `problem` gives the reason."""

    name: str
    chunks: int
    problem: str = ""
    step: float = 0.0
    interval: int = 0
    strategy: str = ""
    slowest: int = -1
    """Index of the pipeline rank that determines the interval."""
    overhead: float = 0.0
    stages: tuple[StageBubbles, ...] = ()
    within_budget: bool = True
    """Whether the overhead is within the budget. An automatic interval exceeds it only at the maximum interval."""

    @property
    def idle_fraction(self) -> float:
        """The idle fraction of all ranks' time."""
        return sum(one.idle for one in self.stages) / (len(self.stages) * self.step) if self.stages else 0.0


@dataclass(frozen=True)
class BubbleEstimate:
    """The bubble estimates for all schedules, and the inputs and assumptions behind them."""

    micro: int
    forward: tuple[float, ...]
    """Forward seconds per micro-batch, for each pipeline rank."""
    backward: tuple[float, ...]
    rate: int
    rate_given: bool
    usable_share: float
    budget: float
    inside_cost: float
    """Step time added per second of copying inside windows. `outside_cost` is the same for copying outside them."""
    outside_cost: float
    interval: Every | None
    """The fixed interval, or None for the shortest one within the budget."""
    stall_seconds: float
    """The longest stall per snapshot of any rank, in seconds, or 0 if it was not measured."""
    schedules: tuple[ScheduleBubbles, ...]
    accelerator: bool = False
    """Whether the state is in device memory, so that `rate` is that of the device's link."""


class PipelineRankLoad(NamedTuple):
    """The snapshot load of one pipeline rank: the maximum over all ranks that have its stages."""

    bytes: int = 0
    stall_seconds: float = 0.0
    """Stall time per snapshot, in seconds."""


def pipeline_rank_loads(
    layout: Layout, saved: Assignment, stall_seconds: Mapping[int, float]
) -> dict[tuple[int, ...], PipelineRankLoad]:
    """Return the load of each pipeline rank, keyed and ordered by its stages. `stall_seconds` is keyed by rank."""
    loads: dict[tuple[int, ...], PipelineRankLoad] = {}
    for rank in range(layout.world):
        stages = stages_of(layout, rank)
        load = loads.get(stages, PipelineRankLoad())
        loads[stages] = PipelineRankLoad(
            max(load.bytes, saved.bytes_of(rank)), max(load.stall_seconds, stall_seconds.get(rank, 0.0))
        )
    if () in loads and len(loads) > 1:
        raise UsageError("cannot estimate bubbles: some ranks have a pipeline stage and others do not.")
    return dict(sorted(loads.items()))


@dataclass(frozen=True)
class _Candidate:
    name: str
    chunks: int
    schedule: Schedule | None
    problem: str = ""


def estimate_bubbles(
    loads: Mapping[tuple[int, ...], PipelineRankLoad],
    pacing: JobPacing,
    *,
    micro: int = 1,
    forward_ms: Sequence[float] | None = None,
    backward_ms: Sequence[float] | None = None,
    step_ms: float | None = None,
    chunks: int | None = None,
    schedules: Sequence[str] = DEFAULT_SCHEDULES,
    copy_rate: int | None = None,
    accelerator: bool = False,
) -> BubbleEstimate:
    """Simulate each schedule, and estimate its bubbles, snapshot interval and overhead.

    Args:
        loads: The result of `pipeline_rank_loads`.
        pacing: The overhead budget, and the interval if it is fixed.
        micro: Micro-batches per step.
        forward_ms: Forward time of one micro-batch: one value, or one for each pipeline rank.
        backward_ms: Backward time, in the same form. Defaults to twice the forward time.
        step_ms: Step time under the first schedule. An alternative to `forward_ms` and `backward_ms`.
        chunks: Stages per rank for interleaved schedules. Defaults to the layout's number, and at least 2.
        schedules: Names of the schedules to compare. Ignored if there is no pipeline.
        copy_rate: Bytes per second that a rank copies. Defaults to the daemon's initial assumption.
        accelerator: Price copies from device memory instead of copies by CPU threads.

    Raises:
        UsageError: A schedule is unknown, none is valid for these values, or the times do not match the ranks.
    """
    from baftd.scheduling.cost.slowdown import DEVICE_FACTORS, UNKNOWN_HOST_FACTORS
    from baftd.scheduling.device_plans import FILL
    from baftd.scheduling.pacing import ASSUMED_LINK_RATE, ASSUMED_RATE, RankStats

    chunks = chunks or max(2, max(len(stages) for stages in loads))
    names = (NO_PIPELINE,) if len(loads) == 1 else schedules
    candidates = [_build_candidate(name, len(loads), micro, chunks) for name in names]
    if all(one.schedule is None for one in candidates):
        raise UsageError(candidates[0].problem)
    if step_ms is None:
        forward = _seconds_per_rank("--forward-ms", forward_ms or (), len(loads))
        backward = (
            tuple(2 * one for one in forward)
            if backward_ms is None
            else _seconds_per_rank("--backward-ms", backward_ms, len(loads))
        )
    else:
        forward, backward = _times_from_step(step_ms, micro, len(loads), candidates[0])
    costs = DEVICE_FACTORS if accelerator else UNKNOWN_HOST_FACTORS
    inputs = BubbleEstimate(
        micro=micro,
        forward=forward,
        backward=backward,
        rate=copy_rate or int(ASSUMED_LINK_RATE if accelerator else ASSUMED_RATE),
        rate_given=copy_rate is not None,
        usable_share=FILL if accelerator else RankStats(rank=0, bytes=0).spend,
        budget=pacing.budget,
        inside_cost=costs.inside,
        outside_cost=costs.outside,
        interval=pacing.interval,
        stall_seconds=max(pacing.stall_seconds.values(), default=0.0),
        schedules=(),
        accelerator=accelerator,
    )
    return replace(inputs, schedules=tuple(_evaluate(one, inputs, loads) for one in candidates))


def _build_candidate(name: str, ranks: int, micro: int, chunks: int) -> _Candidate:
    """Build a schedule, or record why it is invalid for these values. Raise `UsageError` for an unknown name."""
    from baftd.scheduling.schedules import build

    if name == NO_PIPELINE:
        return _Candidate(name, 1, build("1F1B", 1, 1, 1))
    rank_stages = 2 if name in _TWO_STAGE_SCHEDULES else chunks if name in LOOPED_SCHEDULES else 1
    # Every known schedule accepts these values, so this raises only for an unknown name.
    build(name, 4, 16, 2 if name in (*_TWO_STAGE_SCHEDULES, *LOOPED_SCHEDULES) else 1)
    if 2 * ranks * micro * rank_stages > _MAX_OPERATIONS:
        size = f"{format_count(ranks, 'rank')} with {format_count(micro, 'micro-batch')}"
        size += f" and {format_count(rank_stages, 'stage')}"
        return _Candidate(
            name, rank_stages, None, f"{size} exceed the simulation limit of {_MAX_OPERATIONS:,} operations."
        )
    try:
        return _Candidate(name, rank_stages, build(name, ranks, micro, rank_stages))
    except UsageError as error:
        return _Candidate(name, rank_stages, None, error.message)


def format_count(count: int, what: str) -> str:
    """Format a count with its noun: "1 stage", "2 micro-batches"."""
    return f"{count} {what}" if count == 1 else f"{count} {what}{'es' if what.endswith('ch') else 's'}"


def _times_from_step(
    step_ms: float, micro: int, ranks: int, first: _Candidate
) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Derive the forward and backward seconds of each pipeline rank from the step time under schedule `first`."""
    if first.schedule is None:
        raise UsageError(f"--step-ms is the step time under {first.name}, but {first.problem}")
    from baftd.scheduling.simulate import simulate

    # Only operations take time, so the step time scales linearly with their durations.
    unit = simulate(first.schedule, _stage_times(first, first.schedule, (1.0,) * ranks, (2.0,) * ranks)).period
    if first.name == NO_PIPELINE:
        unit *= micro
    seconds = step_ms / 1e3 / unit
    return (seconds,) * ranks, (2 * seconds,) * ranks


def _seconds_per_rank(flag: str, given: Sequence[float], ranks: int) -> tuple[float, ...]:
    if len(given) not in (1, ranks):
        raise UsageError(
            f"{flag} has {format_count(len(given), 'value')}, but the pipeline has {format_count(ranks, 'rank')}."
        )
    return tuple(one / 1e3 for one in (list(given) * ranks if len(given) == 1 else given))


def _stage_times(
    candidate: _Candidate, schedule: Schedule, forward: Sequence[float], backward: Sequence[float]
) -> Times:
    """Split each rank's times evenly among its stages, and each backward evenly into input and weight gradients.

    Every schedule ends with a barrier except ZB-H2, which is designed for steps without one.
    """
    from baftd.scheduling.operations import StageTimes, Times

    # In Chimera, a rank's two stages are replicas, and a micro-batch passes through only one of them.
    parts = 1 if candidate.name == "Chimera" else candidate.chunks
    times = []
    for rank in schedule.stage_rank:
        stage_forward, stage_backward = forward[rank] / parts, backward[rank] / parts
        times.append(
            StageTimes(
                forward=stage_forward,
                backward=stage_backward,
                input_grad=stage_backward / 2,
                weight_grad=stage_backward / 2,
            )
        )
    return Times(tuple(times), barrier=candidate.name != "ZB-H2")


def _evaluate(
    candidate: _Candidate, inputs: BubbleEstimate, loads: Mapping[tuple[int, ...], PipelineRankLoad]
) -> ScheduleBubbles:
    """Simulate a schedule, then choose copy strategies and an interval as the daemon does before any measurement."""
    if candidate.schedule is None:
        return ScheduleBubbles(candidate.name, candidate.chunks, candidate.problem)
    from baftd.scheduling.interval import LONGEST, Interval
    from baftd.scheduling.ladder import Budget, SecondCosts, choose
    from baftd.scheduling.pacing import RankStats, sure_bytes
    from baftd.scheduling.profile import WAKE
    from baftd.scheduling.simulate import simulate

    timeline = simulate(
        candidate.schedule, _stage_times(candidate, candidate.schedule, inputs.forward, inputs.backward)
    )
    # A single stage runs its micro-batches back to back, so only one was simulated.
    step = timeline.period * (inputs.micro if candidate.name == NO_PIPELINE else 1)
    rank_infos = []
    for pipeline_rank, (nbytes, stall_seconds) in enumerate(loads.values()):
        windows = tuple(gap.seconds for gap in timeline.gaps(pipeline_rank))
        usable = sum(max(0.0, one - WAKE) for one in windows)
        rank_infos.append(
            RankStats(
                rank=pipeline_rank,
                bytes=nbytes,
                step=step,
                windows=windows,
                usable=(usable,),
                spend=inputs.usable_share,
                rate=inputs.rate,
                rate_outside=inputs.rate,
                rate_fence=inputs.rate,
                held=stall_seconds,
                on_device=inputs.accelerator,
                device_bytes=nbytes if inputs.accelerator else 0,
                barrier=step,  # the optimizer update is not simulated
            )
        )
    fixed = Interval() if inputs.interval is None else Interval(inputs.interval.steps, inputs.interval.seconds)
    choice = choose(rank_infos, Budget(inputs.budget), SecondCosts(inputs.inside_cost, inputs.outside_cost), fixed)
    estimates = []
    for pipeline_rank, (stages, one) in enumerate(zip(loads, rank_infos, strict=True)):
        kinds = {kind.value: seconds for kind, seconds in timeline.idle_by_kind(pipeline_rank).items()}
        option = choice.ranks[pipeline_rank]
        estimates.append(
            StageBubbles(
                stages,
                one.bytes,
                timeline.idle(pipeline_rank),
                kinds,
                sure_bytes(one, inputs.usable_share),
                option.rung,
                option.cost,
            )
        )
    overhead = choice.overhead(choice.interval)
    return ScheduleBubbles(
        candidate.name,
        candidate.chunks,
        "",
        step,
        choice.interval,
        choice.rung,
        choice.slowest,
        overhead,
        tuple(estimates),
        within_budget=(fixed.auto and choice.interval < LONGEST) or overhead <= inputs.budget,
    )
