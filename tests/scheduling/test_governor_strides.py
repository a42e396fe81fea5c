"""Test the governor on jobs whose step boundaries advance by several steps."""

from __future__ import annotations

import itertools
import random
import re

import pytest

from baftd.scheduling.governor import Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.strides import Strides
from tests.scheduling.trainer import Job, Machine, Run

BUDGET = 0.01


def train(stride: int, fixed: Interval | None = None, launches: int = 80) -> Run:
    job = Job(2, 1074 * 10**6, 0.07, 0.035, machine=Machine(inside=0.065, outside=0.4, scatter=0.05))
    run = Run(job, Governor(fixed or Interval(), BUDGET, 0), stride=stride)
    run.steps(launches)
    return run


@pytest.mark.parametrize("fixed", [Interval(), Interval(seconds=3.0)])
def test_launches_are_planned_like_steps_of_the_same_length_and_reported_in_steps(fixed: Interval) -> None:
    single, sunk = train(1, fixed), train(7, fixed)
    one, seven = single.governor.decision, sunk.governor.decision
    assert one is not None
    assert seven is not None
    assert one.interval > 1
    assert seven.interval == 7 * one.interval
    assert seven.step_seconds == pytest.approx(one.step_seconds / 7)
    assert [copied for copied, _ in sunk.job.spent] == [copied for copied, _ in single.job.spent]
    assert sunk.governor.expected_overhead(seven.interval) == pytest.approx(
        single.governor.expected_overhead(one.interval)
    )
    measured, expected = sunk.governor.overhead, single.governor.overhead
    assert measured is not None
    assert expected is not None
    assert (measured.value, measured.pairs) == (pytest.approx(expected.value), expected.pairs)
    assert "launch of 7 steps" in seven.why
    (launches,) = re.findall(r"every (\d+) steps", one.why)
    assert f"every {7 * int(launches)} steps" in seven.why


@pytest.mark.parametrize(("interval", "launches_per_snapshot"), [(3, 1.0), (10, 10 / 7), (70, 10.0)])
def test_a_configured_interval_is_kept_and_priced_per_launch(interval: int, launches_per_snapshot: float) -> None:
    governor = train(7, Interval(steps=interval), launches=30).governor
    assert governor.decision is not None
    assert governor.decision.interval == interval
    every_launch = governor.breakdown(7).snapshots
    assert governor.breakdown(interval).snapshots == pytest.approx(every_launch / launches_per_snapshot)


def test_an_interval_from_an_earlier_attempt_keeps_its_steps() -> None:
    governor = Governor(Interval(), BUDGET, 0)
    governor.cadence(700, 0, 0)
    run = Run(Job(2, 10**6, 0.07, 0.035), governor, every=700, stride=100)
    run.steps(4)
    assert run.intervals == [700]


@pytest.mark.parametrize("device_bytes", [0, 10**6])
def test_the_step_time_is_right_while_the_stride_varies(device_bytes: int) -> None:
    governor, rng, step = Governor(Interval(), BUDGET, 0), random.Random(0), 13
    governor.declare(RankSetup(0, 10**6, device="cuda:0" if device_bytes else "", device_bytes=device_bytes))
    for launch in range(90):
        stride = (rng.randint(1, 20), 500, 2)[launch // 30]
        governor.add(StepRecord(0, step, step * 10**7, stride * 10**7, copied=True, stride=stride))
        step += stride
        governor.decide()
        if launch >= 20:
            assert governor.decision is not None
            assert governor.decision.step_seconds == pytest.approx(0.01)
            assert governor.decision.interval == governor.stride, "a free snapshot is taken at every launch"
    assert governor.stride == 2


def test_periods_have_the_same_consecutive_numbers_for_a_rank_that_reports_late() -> None:
    strides, steps = Strides(), [13, 20, 27, 29, 30, 1030, 1037]
    for step, following in itertools.pairwise(steps):
        strides.add(step, following - step)
        strides.add(13, 7)
    assert [strides.number(step) for step in steps] == list(range(13, 20))
