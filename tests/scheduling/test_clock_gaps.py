"""Test gaps predicted from the step time alone, with and without a profiled idle fraction."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from baftd.scheduling.foretell import clock_gaps
from baftd.scheduling.governor import Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.operations import Schedule
from baftd.scheduling.schedules import build
from tests.scheduling.strategies import schedules

SECOND = 10**9


def idle(gaps: tuple[tuple[float, float], ...]) -> float:
    return sum(end - begin for begin, end in gaps)


def test_the_model_alone() -> None:
    """1F1B, 4 stages, 8 micro-batches: 11 slots of 3 units, of which the second rank fills one in the beginning."""
    gaps = clock_gaps(build("1F1B", 4, 8), 1, 33.0)
    expected = [(0, 1), (4, 8), (25, 26), (28, 29), (31, 33)]
    assert gaps == tuple(pytest.approx(gap) for gap in expected)


def test_waits_become_as_long_as_a_profile_says() -> None:
    """Of the 9 idle units 7 are waits for other stages, and the last 2 for the end of the step: these, which no profile
    counts among sends and receives, stretch with the work."""
    gaps = clock_gaps(build("1F1B", 4, 8), 1, 100.0, 0.5)
    wait, rest = 50 / 7, 50 / 26
    expected = [
        (0, wait), (wait + 3 * rest, 5 * wait + 3 * rest), (5 * wait + 20 * rest, 6 * wait + 20 * rest),
        (6 * wait + 22 * rest, 7 * wait + 22 * rest), (7 * wait + 24 * rest, 100),
    ]  # fmt: skip
    assert gaps == tuple(pytest.approx(gap) for gap in expected)


@given(schedules(), st.data(), st.floats(0.001, 100), st.floats(0, 1) | st.floats())
def test_gaps_lie_within_the_step_one_after_the_other(
    schedule: Schedule, data: st.DataObject, seconds: float, share: float
) -> None:
    place = data.draw(st.integers(0, schedule.ranks - 1))
    model = clock_gaps(schedule, place, seconds)
    for gaps in (model, clock_gaps(schedule, place, seconds, share)):
        edges = [edge for gap in gaps for edge in gap]
        assert edges == sorted(edges)
        assert all(-1e-9 <= edge <= seconds * (1 + 1e-9) for edge in edges)
    if not 0 < share < 1:
        assert clock_gaps(schedule, place, seconds, share) == model


def test_a_plan_follows_a_new_profile() -> None:
    """A rank that says that half of its step is idle gets longer windows than the model gives it."""
    governor = Governor(Interval(1), 0.01, 0)
    setup = RankSetup(0, 1 << 30, schedule=build("1F1B", 2, 8), place=0)
    spans = []
    for turn, share in enumerate((0.0, 0.5, 0.5)):
        governor.declare(RankSetup(0, setup.nbytes, schedule=setup.schedule, place=0, idle=share))
        for step in range(20 * turn, 20 * turn + 20):
            governor.add(StepRecord(0, step, step * SECOND, SECOND, copied=True))
        governor.decide()
        decision = governor.decision
        assert decision is not None
        spans.append(sum(end - begin for begin, end, _ in decision.plans[0].timed))
    assert spans[1] > 2 * spans[0] > 0
    assert spans[2] == spans[1]
