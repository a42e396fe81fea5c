"""Predict a rank's copy windows from the schedule model, until enough steps have been measured.

The first step is often much slower than later ones, but only in some of its operations. The schedule is therefore
simulated with the median time over micro-batches for each stage and operation kind. A measured window that is longer
than its simulated gap is shortened to that gap.
"""

from __future__ import annotations

from collections.abc import Mapping

from baftd.errors import UsageError
from baftd.scheduling.operations import Operation, Schedule, StageTimes, Timeline, Times
from baftd.scheduling.simulate import simulate
from baftd.scheduling.timeline import Step

__all__ = ["cap_windows", "clock_gaps", "predict_timeline", "times_of"]

MAX_OPERATIONS = 20_000
"""Largest schedule, in operations, that is simulated. Larger ones would block the caller for too long."""


def times_of(schedule: Schedule, stages: Mapping[int, StageTimes]) -> tuple[StageTimes, ...] | None:
    """Return the times of all stages in stage order, or None if any is missing."""
    if any(stage not in stages for stage in range(schedule.stages)):
        return None
    return tuple(stages[stage] for stage in range(schedule.stages))


def predict_timeline(schedule: Schedule, stages: Mapping[int, StageTimes], barrier: bool) -> Timeline | None:
    """Simulate one step. Return None if a stage's times are missing, or the schedule is too large or invalid."""
    if sum(len(order) for order in schedule.order) > MAX_OPERATIONS:
        return None
    times = times_of(schedule, stages)
    if times is None:
        return None
    try:
        return simulate(schedule, Times(times, barrier=barrier))
    except UsageError:
        return None  # The adapter reported a schedule that cannot run, so rely on measurements.


def cap_windows(step: Step, line: Timeline, place: int) -> tuple[float, ...]:
    """Return the seconds of each window of `step`, capped at its gap in timeline `line` for pipeline rank `place`."""
    gaps: dict[Operation | None, float] = {}
    for gap in line.gaps(place):
        gaps[gap.before] = gaps.get(gap.before, 0.0) + gap.seconds
    measured: dict[Operation | None, float] = {}
    for window in step.windows:
        measured[window.before] = measured.get(window.before, 0.0) + window.seconds
    return tuple(
        window.seconds * min(1.0, gaps.get(window.before, 0.0) / measured[window.before])
        if measured[window.before] > 0
        else 0.0
        for window in step.windows
    )


def clock_gaps(
    schedule: Schedule, place: int, step_seconds: float, idle: float = 0.0
) -> tuple[tuple[float, float], ...]:
    """Predict a rank's gaps when only the step time is known.

    Simulates the schedule with a backward that takes twice as long as a forward, and scales it to the step time.

    Args:
        schedule: The pipeline schedule.
        place: The pipeline rank.
        step_seconds: The measured step time.
        idle: Fraction of the step that the rank waits for other stages, from a profile. The simulated waits are scaled
            to this total and the rest of the step fills the remainder. A value outside (0, 1), or NaN, means unknown.

    Returns:
        The (begin, end) of each gap, in seconds after the step boundary.
    """
    unit = StageTimes(forward=1.0, backward=2.0, input_grad=1.0, weight_grad=1.0)
    timeline = predict_timeline(schedule, dict.fromkeys(range(schedule.stages), unit), barrier=True)
    if timeline is None or timeline.period <= 0:
        return ()
    gaps = timeline.gaps(place)
    # A profile counts only point-to-point waits. The wait at the end of the step is a collective.
    waits = sum(gap.seconds for gap in gaps if gap.before is not None) / timeline.period
    wait_scale = rest_scale = step_seconds / timeline.period
    if 0 < idle < 1 and 0 < waits < 1:
        wait_scale, rest_scale = wait_scale * idle / waits, rest_scale * (1 - idle) / (1 - waits)
    spans = []
    end, scaled_end = timeline.begins[place], 0.0
    for gap in gaps:
        begin = scaled_end + (gap.begin - end) * rest_scale
        end, scaled_end = gap.end, begin + gap.seconds * (rest_scale if gap.before is None else wait_scale)
        spans.append((begin, scaled_end))
    return tuple(spans)
