"""Test that the governor recovers from transient disturbances within a few hundred steps."""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import pairwise

import pytest

from baftd.scheduling.governor import Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.recent import AGE, FORGOTTEN, Recent
from tests.scheduling.trainer import Job, Machine, Run

DELAY = 8
"""Steps until a published interval is in force."""
GB = 10**9


@dataclass
class Delayed(Run):
    """The interval comes into force some steps after it was decided."""

    pending: list[tuple[int, int, int]] = field(default_factory=list)

    def steps(self, count: int) -> None:
        for _ in range(count):
            for at, every, probe in [one for one in self.pending if one[0] <= self.number]:
                self.every, self.probe = every, probe
                self.pending.remove((at, every, probe))
            every, probe = self.every, self.probe
            super().steps(1)
            if (self.every, self.probe) != (every, probe):
                self.pending.append((self.number + DELAY, self.every, self.probe))
                self.every, self.probe = every, probe


def disturbed(nbytes: int, change: Callable[[int, Job], None], inside: float, outside: float, seed: int = 0) -> Delayed:
    """Steps of 700 ms of which 140 are windows, at 5 GB/s. Two ranks take turns, so that each second of copying slows
    one of them half of the time."""
    machine = Machine(inside=inside / 2, outside=outside / 2, rate=5e9)
    job = Job(2, nbytes, 0.7 / 8, 0.14 / 4, machine=machine, change=change, seed=seed)
    return Delayed(job, Governor(Interval(), 0.01, 64))


@pytest.mark.full
@pytest.mark.parametrize(("nbytes", "most"), [(3 * GB // 10, 2), (GB, 14)])
def test_cold_pages_at_the_beginning_make_no_long_interval_for_hours(nbytes: int, most: int) -> None:
    def slow(number: int, job: Job) -> None:
        job.machine.rate = 0.3e9 if number < 12 else 5e9

    run = disturbed(nbytes, slow, 0.1, 0.4)
    run.steps(20)
    assert run.every > 1
    run.steps(400)
    assert run.every <= most
    run.steps(400)
    assert run.every <= most


def test_a_stall_of_seconds_is_forgotten_after_some_hundred_steps() -> None:
    def stall(number: int, job: Job) -> None:
        job.machine.held = 2.0 if 100 <= number < 140 else 0.2e-3

    run = disturbed(3 * GB // 10, stall, 0.05, 0.2)
    run.job.machine.load = 0.5
    run.steps(100)
    assert run.every == 1
    run.steps(40)
    assert run.every > 8, "it costs three steps a snapshot now"
    run.steps(360)
    assert run.every <= 2


@pytest.mark.slow
def test_interval_falls_when_copying_becomes_cheap() -> None:
    def vanish(number: int, job: Job) -> None:
        job.machine.inside, job.machine.outside = (0.5, 2.0) if number < 800 else (0.0, 0.0)

    run = disturbed(GB, vanish, 1.0, 4.0)
    run.steps(800)
    assert run.every > 16
    run.steps(2500)
    assert run.every <= 2
    assert run.overhead(400) < 0.01


@pytest.mark.slow
def test_an_interval_rises_by_steps_each_of_which_is_shown_to_be_too_short() -> None:
    def dear(number: int, job: Job) -> None:
        job.machine.held = 3.0

    run = disturbed(3 * GB // 10, dear, 0.05, 0.2)
    run.steps(3000)
    rising = run.intervals
    assert all(after <= 4 * before for before, after in pairwise(rising))
    assert run.every > 150, "and reaches what the budget asks for"


@pytest.mark.full
@pytest.mark.parametrize("fixed", [2e-3, 5e-3])
def test_what_a_snapshot_costs_without_copying_much_counts(fixed: float) -> None:
    """3 MB in steps of 35 ms: nobody sees the daemon's work on the same cores but pairs of steps."""
    machine = Machine(inside=0.1, rate=5e9, fixed=fixed)
    run = Delayed(Job(2, 3_000_000, 0.035 / 8, 0.007 / 4, machine=machine, seed=3), Governor(Interval(), 0.01, 64))
    run.steps(3000)
    assert run.overhead(1000) < 0.012
    assert fixed / 0.035 / run.every < 0.012


@pytest.mark.full
@pytest.mark.parametrize(("nbytes", "scatter"), [(3 * GB // 10, 0.15), (3 * GB // 10, 0.3), (GB // 2, 0.15)])
def test_windows_that_scatter_make_no_plan_at_every_other_step(nbytes: int, scatter: float) -> None:
    """And what pairs have measured is not thrown away with each of these plans."""
    dice = random.Random(1)

    def scattering(number: int, job: Job) -> None:
        job.window = 0.14 / 4 * max(0.1, 1 + dice.gauss(0, scatter))

    run = disturbed(nbytes, scattering, 0.1, 0.4)
    run.steps(1500)
    assert sum(len(decision.changed) for _, decision in run.decisions) < 120
    assert run.overhead(800) < 0.01
    if scatter < 0.3:  # otherwise the share that fits in windows really changes
        assert run.governor.estimate is not None
        assert run.governor.estimate.pairs > 10


@pytest.mark.full
def test_many_windows_too_short_for_a_share_are_not_taken_for_room() -> None:
    """All together they last for a quarter of the step, and hold nothing."""
    machine = Machine(inside=0.02, outside=0.05, rate=5e9, load=0.5)
    run = Delayed(Job(2, 100_000_000, 0.3e-3, 0.13e-3, turns=600, machine=machine), Governor(Interval(), 0.01, 64))
    run.steps(60)
    assert run.governor.capacity(0) == 0
    assert {plan.rung for _, plan in run.job.plans.values()} == {"overlap"}
    assert run.job.fence_bytes[-1] == 0
    assert run.every <= 2


def test_a_plan_follows_windows_that_trade_their_lengths() -> None:
    """All together are as long as before, and nothing else has changed: a plan that went on granting the bytes to
    those that are short now would leave most of a snapshot to the fence, and windows would then be taken for worse than
    they are, for hundreds of steps."""

    def trade(number: int, job: Job) -> None:
        job.shape = (3.4, 0.2, 0.2, 0.2) if number < 40 else (0.2, 0.2, 3.4, 0.2)

    run = disturbed(3 * GB // 10, trade, 0.02, 0.1)
    run.job.machine.load = 0.5
    run.steps(40)
    assert run.job.fence_bytes[-1] == 0
    run.steps(80)
    assert run.job.fence_bytes[-1] == 0
    assert run.every == 1
    assert {plan.rung for _, plan in run.job.plans.values()} == {"windows"}


@pytest.mark.parametrize("factor", [1e-3, 1e3, 1e6])
def test_a_rank_that_says_absurd_periods_neither_hides_nor_raises_what_snapshots_cost(factor: float) -> None:
    """Three ranks, of which one counts its time otherwise."""
    honest = Governor(Interval(), 0.01, 64)
    deceived = Governor(Interval(), 0.01, 64)
    for governor, lie in ((honest, 1.0), (deceived, factor)):
        for rank in range(3):
            governor.declare(RankSetup(rank, 100_000_000))
        for step in range(1, 100):
            for rank in range(3):
                seconds = 0.1 * (lie if rank == 2 else 1.0)
                governor.add(
                    StepRecord(rank, step, step * 10**8, int(seconds * 1e9), b"", 0, copied=True, held_ns=5 * 10**6)
                )
            governor.decide()
    assert honest.decision is not None
    assert deceived.decision is not None
    assert honest.decision.interval > 1
    assert deceived.decision.step_seconds == pytest.approx(0.1)
    assert deceived.decision.interval >= honest.decision.interval


def test_at_every_second_step_a_snapshot_is_left_out_now_and_then() -> None:
    """Or no step would be free of what the daemon does with a snapshot in the step after it, and nobody could tell."""
    run = disturbed(GB // 2, lambda _number, _job: None, 0.1, 0.4)
    run.steps(600)
    assert run.every == 2
    assert run.probe == 64


def test_recent_values_age_but_some_stay() -> None:
    recent: Recent[float] = Recent(17)
    for step in range(0, 100, 10):
        recent.add(step, float(step))
    assert list(recent) == [float(step) for step in range(30, 100, 10)]
    recent.add(1000, 1.0)
    assert list(recent) == [80.0, 90.0, 1.0]
    assert recent[-1] == 1.0
    assert recent[:2] == [80.0, 90.0]
    assert recent.known(1000 + FORGOTTEN)
    assert not recent.known(1001 + FORGOTTEN)
    assert len(recent) == 3
    assert not Recent[int](3).known(0)
    assert AGE < FORGOTTEN
