"""Test that slowdown factors give a steady interval quickly, and that paired steps correct a wrong one."""

from __future__ import annotations

import pytest

from baftd.scheduling.cost.slowdown import host_factors
from baftd.scheduling.governor import Governor
from baftd.scheduling.interval import Interval
from tests.scheduling.test_governor_disturbed import Delayed
from tests.scheduling.trainer import Job, Machine

BUDGET = 0.01
NOISY = 0.22
"""The scatter of operations at which the steps of `plain_job` vary by 10%."""


def plain_job(
    outside: float, *, load: float = 0.5, scatter: float = NOISY, seed: int = 0, shares_core: bool = True
) -> Delayed:
    """Return one rank without windows: 0.7 s steps, a copy of 0.11 s, and stalls of 3 ms and 1 ms."""
    machine = Machine(outside=outside, scatter=scatter, held=3e-3, standby=1e-3, cold=4.0, load=load)
    machine.shares_core = shares_core
    job = Job(1, 982 * 10**6, 0.12, 0.0, 2, pipeline=False, update=0.22, machine=machine, seed=seed)
    return Delayed(job, Governor(Interval(), BUDGET, 64), decide_every=1)


def restarted(run: Delayed) -> Delayed:
    """Return the next attempt of `run`, whose first snapshots are slow again."""
    governor = Governor(Interval(), BUDGET, 64)
    governor.inherit(run.governor)
    governor.cadence(run.every, run.probe, 0)
    run.job.fence_bytes.clear()
    run.job.plans.clear()
    return Delayed(run.job, governor, decide_every=1, number=run.number, every=run.every, probe=run.probe)


@pytest.mark.parametrize(
    ("load", "outside", "scatter", "interval"),
    [(0.5, 0.1, NOISY, 3), (1.0, 0.4, NOISY / 10, 10)],
    ids=["shared", "busy"],
)
@pytest.mark.parametrize("seed", range(2))
def test_interval_settles_within_30_steps_and_stays(
    load: float, outside: float, scatter: float, interval: int, seed: int
) -> None:
    run = plain_job(outside, load=load, scatter=scatter, seed=seed)
    run.steps(30)
    assert (run.every, run.pending) == (interval, [])
    chosen = run.intervals
    run.steps(90)
    assert run.intervals == chosen
    assert sum(copied for copied, _ in run.job.spent[30:]) == 90 // interval
    assert run.overhead(90) < BUDGET


@pytest.mark.parametrize(("outside", "interval"), [(0.1, 3), (0.6, 15), (0.0, 1)], ids=["constant", "high", "low"])
def test_interval_carries_over_a_restart(outside: float, interval: int) -> None:
    run = plain_job(outside, scatter=0.002)
    run.steps(100)
    assert run.every == interval
    run = restarted(run)
    run.steps(20 + 7 * interval)
    assert run.intervals == [interval]


@pytest.mark.parametrize(
    ("scatter", "steps"), [(NOISY / 10, 350), pytest.param(NOISY, 6000, marks=pytest.mark.full)], ids=["1%", "10%"]
)
def test_high_slowdown_on_a_spare_core_is_found_by_pairs(scatter: float, steps: int) -> None:
    run = plain_job(0.3, scatter=scatter, shares_core=False)
    run.steps(30)
    assert run.every == 1
    run.steps(steps)
    spent = len(run.job.spent)
    run.steps(steps)
    assert sum(seconds for _, seconds in run.job.spent[spent:]) / (steps * 0.7) < BUDGET


def test_durable_writes_count_in_the_overhead_but_not_in_the_interval() -> None:
    run = plain_job(0.1, scatter=0.002)
    for _ in range(12):
        run.steps(5)
        run.governor.add_durable_write(run.job.nbytes)
    found = run.governor.breakdown(run.every)
    factor = host_factors(run.governor.cpu_usage(run.every).scarcity).outside
    assert found.durable == pytest.approx(factor * 0.982 / 4 / (5 * 0.7), rel=0.05)
    assert found.total == pytest.approx(found.snapshots + found.base + found.durable)
    assert run.intervals == [1, 3]
    assert run.governor.decision is not None
    assert "in total with durable writes): over the budget" in run.governor.decision.why


def test_the_slow_first_snapshots_after_a_restart_do_not_distort_the_reported_overhead() -> None:
    run = plain_job(0.1)
    run.steps(60)
    before = run.governor.reported_overhead(run.every)
    for _ in range(2):  # the second restart follows an attempt that was too short to measure
        run = restarted(run)
        run.steps(2 * run.every)
        assert run.governor.breakdown(run.every).total > 1.5 * before.total
        assert run.governor.reported_overhead(run.every) == before
    run.steps(30)
    assert run.governor.reported_overhead(run.every) == run.governor.breakdown(run.every)
