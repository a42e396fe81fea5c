"""Estimate the length of pipeline bubbles, how much of a snapshot fits into them, and the resulting overhead.

Schedules are simulated by `baftd.pipeline` from the time that each rank takes for one micro-batch. The estimate
matches what the daemon assumes before its first measurement: the same copy strategies, usable share of a window and
copy costs.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

from baftd.capacity.rows import stages_of
from baftd.capacity.sources import JobPacing
from baftd.errors import UsageError

if TYPE_CHECKING:
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.sharding.layout import Layout
    from baftd.pipeline.operations import Schedule, Times
    from baftd.settings import Every


__all__ = [
    "DEFAULT_SCHEDULES",
    "LOOPED_SCHEDULES",
    "NO_PIPELINE",
    "Bubbles",
    "PipelineRankLoad",
    "ScheduleBubbles",
    "StageBubbles",
    "estimate_bubbles",
    "format_count",
    "pipeline_rank_loads",
]

DEFAULT_SCHEDULES = ("1F1B", "interleaved", "ZB-H1")
_TWO_STAGES = ("ZBV", "DualPipeV", "Chimera", "ScheduleZBVZeroBubble", "ScheduleDualPipeV")
LOOPED_SCHEDULES = (
    "interleaved", "UnevenInterleaved", "LoopedBFS", "InterleavedZeroBubble", "SeqPipe", "SeqVPP", "SeqSmartVPP",
    "ScheduleInterleaved1F1B", "ScheduleLoopedBFS", "ScheduleInterleavedZeroBubble",
)  # fmt: skip
_MOST_OPERATIONS = 400_000
"""Forwards and backwards of a schedule that is simulated: some seconds."""
NO_PIPELINE = "no pipeline"
"""Instead of a schedule's name: nobody waits for another stage."""


@dataclass(frozen=True)
class StageBubbles:
    """One rank of the pipeline under one schedule. Seconds of a step, bytes of a snapshot."""

    stages: tuple[int, ...]
    """As the layout numbers them."""
    bytes: int
    """Most that a rank there saves."""
    idle: float
    kinds: dict[str, float]
    fits: int
    """Bytes that the windows hold at the copy rate, by the part of them that is spent."""
    rung: str
    cost: float
    """Seconds by which a snapshot is expected to lengthen the step there."""


@dataclass(frozen=True)
class ScheduleBubbles:
    """A schedule, or why there is none for these numbers."""

    name: str
    chunks: int
    problem: str = ""
    step: float = 0.0
    interval: int = 0
    rung: str = ""
    slowest: int = -1
    """Place of the rank that decides the interval."""
    overhead: float = 0.0
    stages: tuple[StageBubbles, ...] = ()
    fits: bool = True
    """Whether the interval keeps within the budget: none that is chosen does not, but for the longest that there is."""

    @property
    def share(self) -> float:
        """Of all ranks' time, idle."""
        return sum(one.idle for one in self.stages) / (len(self.stages) * self.step) if self.stages else 0.0


@dataclass(frozen=True)
class Bubbles:
    """What is known of bubbles before training."""

    micro: int
    forward: tuple[float, ...]
    """Seconds of each rank of the pipeline."""
    backward: tuple[float, ...]
    rate: int
    rate_given: bool
    spend: float
    budget: float
    inside: float
    """What a second of copying inside windows is taken to cost, and outside."""
    outside: float
    interval: Every | None
    """That is set; None: as few steps as the budget allows."""
    held: float
    """Seconds for which a snapshot holds the rank that it holds longest; 0: nothing measured."""
    schedules: tuple[ScheduleBubbles, ...]


class PipelineRankLoad(NamedTuple):
    """What a place in the pipeline has to copy: the most of its ranks."""

    bytes: int = 0
    held: float = 0.0
    """Seconds for which a snapshot holds a rank there."""


def pipeline_rank_loads(
    layout: Layout, saved: Assignment, held: Mapping[int, float]
) -> dict[tuple[int, ...], PipelineRankLoad]:
    """Stages of each rank of the pipeline in their order, and what a rank there saves."""
    found: dict[tuple[int, ...], PipelineRankLoad] = {}
    for rank in range(layout.world):
        stages = stages_of(layout, rank)
        known = found.get(stages, PipelineRankLoad())
        found[stages] = PipelineRankLoad(max(known.bytes, saved.bytes_of(rank)), max(known.held, held.get(rank, 0.0)))
    if () in found and len(found) > 1:
        raise UsageError("bubbles cannot be told where some ranks have a stage of the pipeline and others have none.")
    return dict(sorted(found.items()))


@dataclass(frozen=True)
class _Made:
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
) -> Bubbles:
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

    Raises:
        UsageError: A schedule is unknown, none is valid for these values, or the times do not match the ranks.
    """
    from baftd.pipeline.costs import Belief
    from baftd.pipeline.pacing import ASSUMED_RATE, RankFacts

    chunks = chunks or max(2, max(len(stages) for stages in loads))
    names = (NO_PIPELINE,) if len(loads) == 1 else schedules
    made = [_schedule(name, len(loads), micro, chunks) for name in names]
    if all(one.schedule is None for one in made):
        raise UsageError(made[0].problem)
    if step_ms is None:
        forward = _each("--forward-ms", forward_ms or (), len(loads))
        backward = (
            tuple(2 * one for one in forward)
            if backward_ms is None
            else _each("--backward-ms", backward_ms, len(loads))
        )
    else:
        forward, backward = _times(step_ms, micro, len(loads), made[0])
    guess = Belief().costs
    found = Bubbles(
        micro=micro,
        forward=forward,
        backward=backward,
        rate=copy_rate or int(ASSUMED_RATE),
        rate_given=copy_rate is not None,
        spend=RankFacts(rank=0, bytes=0).spend,
        budget=pacing.budget,
        inside=guess.inside,
        outside=guess.outside,
        interval=pacing.interval,
        held=max(pacing.held.values(), default=0.0),
        schedules=(),
    )
    return replace(found, schedules=tuple(_looked_at(one, found, loads) for one in made))


def _schedule(name: str, ranks: int, micro: int, chunks: int) -> _Made:
    """A schedule, or why these numbers make none. Raises UsageError for a name that is not known."""
    from baftd.pipeline.schedules import build

    if name == NO_PIPELINE:
        return _Made(name, 1, build("1F1B", 1, 1, 1))
    own = 2 if name in _TWO_STAGES else chunks if name in LOOPED_SCHEDULES else 1
    # All that are known can be made of these: what fails is the name.
    build(name, 4, 16, 2 if name in (*_TWO_STAGES, *LOOPED_SCHEDULES) else 1)
    if 2 * ranks * micro * own > _MOST_OPERATIONS:
        said = (
            f"{format_count(ranks, 'rank')} with {format_count(micro, 'micro-batch')} and {format_count(own, 'stage')}"
        )
        return _Made(name, own, None, f"{said} are more operations than are simulated here ({_MOST_OPERATIONS:,}).")
    try:
        return _Made(name, own, build(name, ranks, micro, own))
    except UsageError as error:
        return _Made(name, own, None, error.message)


def format_count(count: int, what: str) -> str:
    """ "1 stage", "2 stages"."""
    return f"{count} {what}" if count == 1 else f"{count} {what}{'es' if what.endswith('ch') else 's'}"


def _times(step_ms: float, micro: int, ranks: int, first: _Made) -> tuple[tuple[float, ...], tuple[float, ...]]:
    """Derive the forward and backward seconds of each pipeline rank from the step time under schedule `first`."""
    if first.schedule is None:
        raise UsageError(f"--step-ms is the step under {first.name}, but {first.problem}")
    from baftd.pipeline.simulate import simulate

    # Times are proportional to each other: nothing but operations is simulated.
    unit = simulate(first.schedule, _stage_times(first, first.schedule, (1.0,) * ranks, (2.0,) * ranks)).period
    if first.name == NO_PIPELINE:
        unit *= micro
    seconds = step_ms / 1e3 / unit
    return (seconds,) * ranks, (2 * seconds,) * ranks


def _each(flag: str, given: Sequence[float], ranks: int) -> tuple[float, ...]:
    if len(given) not in (1, ranks):
        raise UsageError(
            f"{flag} names {format_count(len(given), 'time')}, but the pipeline has {format_count(ranks, 'rank')}."
        )
    return tuple(one / 1e3 for one in (list(given) * ranks if len(given) == 1 else given))


def _stage_times(made: _Made, schedule: Schedule, forward: Sequence[float], backward: Sequence[float]) -> Times:
    """Times of each stage: a rank's, divided among its stages; a split backward is half one, half the other. All but
    ZB-H2, which is made for steps without one, end with a barrier."""
    from baftd.pipeline.operations import StageTimes, Times

    # Chimera's two stages of a rank are copies of each other: a micro-batch passes one of them.
    parts = 1 if made.name == "Chimera" else made.chunks
    each = []
    for rank in schedule.stage_rank:
        one, other = forward[rank] / parts, backward[rank] / parts
        each.append(StageTimes(forward=one, backward=other, input_grad=other / 2, weight_grad=other / 2))
    return Times(tuple(each), barrier=made.name != "ZB-H2")


def _looked_at(made: _Made, known: Bubbles, loads: Mapping[tuple[int, ...], PipelineRankLoad]) -> ScheduleBubbles:
    """Simulate, and let the ladder choose as it does before anything is measured."""
    if made.schedule is None:
        return ScheduleBubbles(made.name, made.chunks, made.problem)
    from baftd.pipeline.interval import LONGEST, Interval
    from baftd.pipeline.ladder import Budget, SecondCosts, choose
    from baftd.pipeline.pacing import RankFacts, sure_bytes
    from baftd.pipeline.profile import WAKE
    from baftd.pipeline.simulate import simulate

    line = simulate(made.schedule, _stage_times(made, made.schedule, known.forward, known.backward))
    # One stage does all micro-batches one after the other, and needs no model of them.
    step = line.period * (known.micro if made.name == NO_PIPELINE else 1)
    facts = []
    for place, (nbytes, held) in enumerate(loads.values()):
        windows = tuple(gap.seconds for gap in line.gaps(place))
        usable = sum(max(0.0, one - WAKE) for one in windows)
        facts.append(
            RankFacts(
                rank=place, bytes=nbytes, step=step, windows=windows, usable=(usable,), spend=known.spend,
                rate=known.rate, rate_outside=known.rate, rate_fence=known.rate, held=held,
            )
        )  # fmt: skip
    fixed = Interval() if known.interval is None else Interval(known.interval.steps, known.interval.seconds)
    choice = choose(facts, Budget(known.budget), SecondCosts(known.inside, known.outside), fixed)
    found = []
    for place, (stages, one) in enumerate(zip(loads, facts, strict=True)):
        kinds = {kind.value: seconds for kind, seconds in line.idle_by_kind(place).items()}
        option = choice.ranks[place]
        found.append(
            StageBubbles(
                stages, one.bytes, line.idle(place), kinds, sure_bytes(one, known.spend), option.rung, option.cost
            )
        )
    overhead = choice.overhead(choice.interval)
    return ScheduleBubbles(
        made.name, made.chunks, "", step, choice.interval, choice.rung, choice.slowest, overhead, tuple(found),
        fits=(fixed.auto and choice.interval < LONGEST) or overhead <= known.budget,
    )  # fmt: skip
