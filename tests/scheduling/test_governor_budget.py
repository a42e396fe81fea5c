"""Test that the governor reports the true overhead and keeps it within the budget, whatever its cause."""

from __future__ import annotations

import random
from math import sqrt
from statistics import fmean

import pytest

from baftd.checkpoint.model.cadence import is_probe
from baftd.scheduling.governor import Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.pacing import NO_LIMIT
from tests.scheduling.trainer import Job, Machine, Run

MB = 10**6
BUDGET = 0.01


def language_model(outside: float, seed: int = 0, nbytes: int = 982 * MB) -> Run:
    """Return one rank without windows, whose optimizer update takes 1.1 s of a 1.5 s step."""
    machine = Machine(outside=outside, rate=8e9, scatter=0.02, held=1.5e-3, cold=4.0)
    job = Job(1, nbytes, 0.2, 0.0, turns=1, pipeline=False, update=1.1, machine=machine, seed=seed)
    return Run(job, Governor(Interval(), BUDGET, 64), decide_every=1)


@pytest.mark.parametrize("seed", range(4))
def test_copy_finishes_before_a_long_optimizer_update(seed: int) -> None:
    run = language_model(0.25, seed)
    run.steps(400)
    assert {(one.plans[0].rung, one.plans[0].outside) for _, one in run.decisions} == {("overlap", NO_LIMIT)}
    assert max(run.job.fence_bytes[3:]) == 0
    assert run.governor.summary(0).held_seconds < 3e-3
    assert max(run.intervals) <= 5
    assert run.every <= 4
    assert run.overhead(240) < BUDGET


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_noisy_steps_do_not_shorten_the_interval_beyond_the_budget(seed: int) -> None:
    machine = Machine(outside=0.3, scatter=0.3)
    job = Job(1, 980 * MB, 0.06, 0.0, 8, pipeline=False, update=0.25, machine=machine, seed=seed)
    run = Run(job, Governor(Interval(), BUDGET, 64))
    run.steps(600)
    assert run.overhead(560) < BUDGET


def test_rate_limit_between_windows_ends_at_the_barrier() -> None:
    job = Job(2, 900 * MB, 0.035, 0.02, pipeline=False, update=1.5, machine=Machine(outside=0.05))
    run = Run(job, Governor(Interval(), BUDGET, 64))
    run.steps(100)
    assert all(0 < plan.outside < NO_LIMIT for _, plan in job.plans.values())
    assert max(job.fence_bytes[5:]) == 0
    assert job.inside_bytes[-1] > job.nbytes / 2


def test_plan_follows_the_bytes_that_are_copied() -> None:
    run = language_model(0.25, nbytes=10 * MB)
    run.governor.declare(RankSetup(0, 20_000 * MB))  # most tensors are frozen
    run.steps(100)
    assert run.intervals == [1]
    assert not run.governor.is_copy_bound


def test_is_copy_bound_only_if_smaller_snapshots_would_help() -> None:
    large, stalling = language_model(0.25), language_model(0.25, nbytes=10 * MB)
    stalling.job.machine.held = 0.05
    for run in (large, stalling):
        run.steps(4)
        assert not run.governor.is_copy_bound
        run.steps(200)
        assert run.every > 1
    assert large.governor.is_copy_bound
    assert not stalling.governor.is_copy_bound


class HiddenCosts:
    """One rank with 0.7 s steps, whose costs appear in no event. Only `base` and `held` are reported as stalls.

    Costs are in seconds. As in a trainer, a period ends with the stall of the next step's boundary.
    """

    STEP = 0.7

    def __init__(self, governor: Governor, seed: int = 0, **costs: float) -> None:
        self.governor, self.costs = governor, costs
        self.random = random.Random(seed)
        self.step, self.now, self.copied = 0, 1000.0, False
        self.every, self.probe = 1, 0
        self.lost: list[float] = []
        self.rounds = 0
        self._next_round = self._boundary = 0.0
        governor.declare(RankSetup(0, MB))

    def run(self, steps: int, *, schedule: tuple[int, int] | None = None) -> None:
        """Run `steps` steps, at the governor's interval and probe rate unless `schedule` overrides them."""
        for _ in range(steps):
            every, probe = schedule or (self.every, self.probe)
            self.step += 1
            after, self.copied = self.copied, self.step % every == 0 and not is_probe(self.step, probe)
            held = self.costs.get("base", 0.0) + self.costs.get("held", 0.0) * self.copied
            lost = held + self.costs.get("own", 0.0) * self.copied + self.costs.get("after", 0.0) * after
            if after and "round" in self.costs and self.now >= self._next_round:
                self.governor.replication.start_round(self.now)
                self.governor.replication.end_round(self.now + 0.5)
                self._next_round = self.now + max(1.0, self.governor.breakdown(every).replication_spacing)
                self.rounds += 1
                lost += self.costs["round"]
            noise = self.random.gauss(0, 0.005) + (self.random.random() < 0.03) * self.random.expovariate(10)
            seconds = self.STEP * (1 + noise) + lost
            next_is_due = (self.step + 1) % every == 0 and not is_probe(self.step + 1, probe)
            boundary = self.costs.get("base", 0.0) + self.costs.get("held", 0.0) * next_is_due
            period = seconds - self._boundary + boundary
            self._boundary = boundary
            self.governor.add(
                StepRecord(
                    0, self.step, int(self.now * 1e9), int(period * 1e9), copied=self.copied, held_ns=int(held * 1e9),
                    boundary_ns=int(boundary * 1e9),
                )
            )  # fmt: skip
            self.now += seconds
            self.lost.append(lost)
            if self.step % 8 == 0 and (decision := self.governor.decide()) is not None:
                self.every, self.probe = decision.interval, decision.probe
                self.governor.cadence(self.every, self.probe, self.step)

    def overhead(self, steps: int) -> float:
        """Return the true overhead of the last `steps` steps."""
        return fmean(self.lost[-steps:]) / self.STEP


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("schedule", [(1, 2), (1, 8), (2, 8), (3, 0), (5, 0)])
def test_reported_overhead_is_unbiased_and_its_error_is_honest(schedule: tuple[int, int]) -> None:
    scores = []
    for seed in range(4):
        job = HiddenCosts(Governor(Interval(), BUDGET, 2), seed, held=1.8e-3, own=3.2e-3, after=6e-3)
        job.run(1000, schedule=schedule)
        found = job.governor.breakdown(1)
        assert found.error < 0.003
        scores.append((found.total - 11e-3 / job.STEP) / found.error)
    assert abs(fmean(scores)) < 1.5
    assert sqrt(fmean(score**2 for score in scores)) < 2


@pytest.mark.parametrize("probe", [2, 64])
def test_hidden_cost_lengthens_the_interval(probe: int) -> None:
    job = HiddenCosts(Governor(Interval(), BUDGET, probe), held=1.8e-3, own=3.2e-3, after=6e-3)
    job.run(800)
    assert job.every > 1
    job.run(1000)
    assert job.every <= 3
    assert job.overhead(1000) < BUDGET


def test_budget_is_confirmed_only_once_the_error_allows_it() -> None:
    job = HiddenCosts(Governor(Interval(), BUDGET, 64), held=2e-3)
    job.run(24)
    assert job.governor.decision is not None
    assert "could still exceed the budget" in job.governor.decision.why
    job.run(800)
    assert "within the budget" in job.governor.decision.why


@pytest.mark.parametrize("seed", range(6))
def test_budget_is_not_confirmed_while_pairs_exceed_the_prediction(seed):
    job = HiddenCosts(Governor(Interval(), BUDGET, 64), seed, held=1.8e-3, own=4e-3, after=4e-3)
    job.run(24)
    while job.every == 1 and job.step < 800:
        assert "within the budget" not in job.governor.decision.why
        job.run(8)
    assert job.every > 1


def test_stall_of_every_step_counts_against_the_budget() -> None:
    job = HiddenCosts(Governor(Interval(), BUDGET, 64), base=2.8e-3, held=20e-3)
    job.run(1000)
    assert job.overhead(500) < BUDGET
    assert job.governor.breakdown(job.every).base == pytest.approx(0.004, rel=0.05)


@pytest.mark.parametrize(("held", "round_cost"), [(1e-3, 0.045), (0.015, 0.045), (0.015, 0.2), (1e-3, 0.0)])
def test_replication_shares_the_budget(held: float, round_cost: float) -> None:
    job = HiddenCosts(Governor(Interval(), BUDGET, 64, 1.0), held=held, round=round_cost)
    job.run(1000)
    rounds = job.rounds
    job.run(1000)
    found = job.governor.breakdown(job.every)
    assert job.overhead(1000) < BUDGET
    assert found.total == pytest.approx(job.overhead(1000), abs=0.001 + 2 * found.error)
    assert found.error < 0.004
    if round_cost:
        assert (job.rounds - rounds) * round_cost / (1000 * job.STEP) > BUDGET / 4, "replication is not starved"
        assert job.every <= 2 + 2 * held / (0.7 * BUDGET * job.STEP), "and neither are snapshots"
    else:
        assert found.replication_spacing < 1.0


def test_configured_interval_does_not_delay_replication() -> None:
    job = HiddenCosts(Governor(Interval(steps=1), BUDGET, 0, 1.0), round=0.045)
    job.run(200)
    found = job.governor.breakdown(1)
    assert found.replication_spacing == 0
    assert found.replication == pytest.approx(0.04, rel=0.3)
