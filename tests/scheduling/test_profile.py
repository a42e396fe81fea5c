"""Test step profiles and hysteresis."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.scheduling.events import Event, EventKind, unpack_events
from baftd.scheduling.profile import KEPT, WAKE, Basis, Measurement, Profile, low_percentile
from baftd.scheduling.steady import MOST_PATIENCE, PATIENCE, Hysteresis
from baftd.scheduling.timeline import Step
from tests.scheduling.trainer import Job, Machine

K = EventKind
MS = 10**6


def _step(number: int, windows: list[float], *events: Event) -> Step:
    """Windows of so many ms, 10 ms apart, in a step of a second."""
    spans = [
        Event(K.WINDOW, K.WAIT_RECV, at, at * 100 * MS, at * 100 * MS + int(length * MS))
        for at, length in enumerate(windows)
    ]
    return Step.of(0, number, 0, 1000 * MS, [*spans, *events])


def test_medians_are_of_the_newest_steps_and_the_first_is_dropped() -> None:
    profile = Profile(0)
    for number, seconds in enumerate([10.0, 1.0, 1.1]):
        profile.add(seconds, copied=False)
        profile.look(_step(number, [80.0 if number == 0 else 8.0]), False)
    assert profile.step_seconds == 1.1, "of three the slow first one counts"
    profile.add(1.2, copied=False)
    profile.look(_step(3, [8.0]), False)
    assert profile.step_seconds == pytest.approx(1.1)
    assert max(profile.usable()) == pytest.approx(0.008 - WAKE), "the first step's window is gone"
    for number in range(4, 4 + KEPT):
        profile.add(2.0, copied=False)
        profile.look(_step(number, [4.0]), False)
    assert (profile.step_seconds, profile.steps) == (2.0, KEPT)
    assert profile.windows() == pytest.approx((0.004,))


def test_windows_that_most_steps_do_not_have_are_not_planned_with() -> None:
    profile = Profile(0)
    for number in range(9):
        profile.look(_step(number, [5.0, 3.0] + ([50.0] if number % 4 == 0 else [])), False)
    assert profile.windows() == pytest.approx((0.005, 0.003))


def test_a_snapshot_without_windows_is_known_a_step_without_is_not_judged() -> None:
    profile = Profile(0)
    profile.look(_step(0, [5.0]), False)
    profile.look(_step(1, []), False)
    assert len(profile.usable()) == 1
    profile.look(_step(2, []), True)
    assert profile.usable() == pytest.approx((0.005 - WAKE, 0.0))


def test_rates_and_bytes_of_each_kind_of_copying() -> None:
    profile = Profile(0)
    events = (
        Event(K.COPY_INSIDE, -1, 0, 1 * MS, 3 * MS, 20_000_000),
        Event(K.COPY_OUTSIDE, -1, -1, 20 * MS, 30 * MS, 50_000_000),
        Event(K.COPY_FENCE, -1, -1, 900 * MS, 904 * MS, 16_000_000),
        Event(K.COPY_FENCE, -1, -1, 900 * MS, 904 * MS, 16_000_000),
    )
    for number in range(5):
        profile.add(1.0, copied=True, in_windows=20_000_000, outside=50_000_000, at_fence=32_000_000, fence=0.004)
        profile.look(_step(number, [5.0, 5.0], *events), True)
    assert profile.rate(K.COPY_INSIDE) == pytest.approx(1e10)
    assert profile.rate(K.COPY_OUTSIDE) == pytest.approx(5e9)
    assert profile.rate(K.COPY_FENCE) == pytest.approx(8e9), "two threads at once"
    assert profile.bytes() == (20_000_000, 50_000_000, 32_000_000)
    assert profile.gaps() == {}, "no wait was recorded"


def test_what_a_snapshot_holds_is_beyond_what_any_boundary_does() -> None:
    profile = Profile(0)
    for number in range(20):
        profile.add(1.0, copied=number % 2 == 0, held=0.003 if number % 2 == 0 else 0.001)
    assert profile.held == pytest.approx(0.002)


def test_stage_times_are_medians_over_micro_batches() -> None:
    profile = Profile(1)
    job = Job(2, 0, 0.02, 0.01, machine=Machine(scatter=0.02))
    for number in range(9):
        record = job.step(number, False)[1]
        profile.look(Step.of(1, number, record.begun, record.period, unpack_events(record.events)), False)
    times = profile.stage_times()
    assert set(times) == {1}
    assert times[1].forward == pytest.approx(0.02, rel=0.05)
    assert times[1].backward == pytest.approx(0.02, rel=0.05)
    assert (times[1].input_grad, times[1].reduce) == (0.0, 0.0)


def test_drift_is_more_than_a_tenth_and_more_than_chance() -> None:
    def basis(step: float, error: float = 0.0, count: int = 4) -> Basis:
        return Basis(Measurement(step, error), Measurement(0.1, 0.0), Measurement(9e9, 0.0), count)

    assert not basis(1.0).drifted(basis(1.09))
    assert basis(1.0).drifted(basis(1.11))
    assert basis(1.0).drifted(basis(0.89))
    assert not basis(1.0, 0.05).drifted(basis(1.15, 0.05)), "three errors of both are 21 %"
    assert basis(1.0, 0.05).drifted(basis(1.25, 0.05))
    assert basis(1.0).drifted(basis(1.0, count=6))
    assert not basis(1.0, count=100).drifted(basis(1.0, count=101))


def test_low_is_what_nine_in_ten_exceed() -> None:
    assert low_percentile([]) == 0.0
    assert low_percentile([3.0]) == 3.0
    assert low_percentile(range(100)) == 10
    assert low_percentile([5.0, 1.0, 2.0]) == 1.0


# ---------------------------------------------------------------- patience


def test_worse_at_once_better_with_patience_that_doubles() -> None:
    level = Hysteresis(1)
    step, waits = 0, []
    for _ in range(10):
        level.to(3, step)
        assert level.level == 3
        began = step
        while level.wait(step):
            step += 1
        waits.append(step - began)
        level.to(1, step)
        step += 1
    assert waits[0] == PATIENCE
    assert all(later in (2 * sooner, MOST_PATIENCE) for sooner, later in pairwise(waits))
    assert waits[-1] == MOST_PATIENCE


@settings(deadline=None)
@given(seed=st.integers(0, 10**6))
def test_noise_changes_a_level_a_bounded_number_of_times(seed: int) -> None:
    chance = random.Random(seed)
    level, changes = Hysteresis(1), 0
    for step in range(8_000):
        wanted = chance.choice((1, 2))
        if wanted > level.level or (wanted < level.level and not level.wait(step)):
            level.to(wanted, step)
            changes += 1
    assert changes <= 40


def test_an_improvement_does_not_delay_the_next() -> None:
    level = Hysteresis(1)
    level.to(4, 10)
    assert level.wait(10 + PATIENCE - 1)
    level.to(2, 10 + PATIENCE)
    assert not level.wait(10 + PATIENCE + 1)
