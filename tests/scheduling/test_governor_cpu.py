"""Test that the governor charges baftd's CPU time where cores are scarce, and only there."""

from __future__ import annotations

import pytest

from baftd.scheduling.cost.cpu import BackgroundCpu
from baftd.scheduling.governor import Governor, StepRecord
from baftd.scheduling.interval import Interval
from tests.scheduling.test_governor_disturbed import Delayed
from tests.scheduling.test_governor_settling import restarted
from tests.scheduling.trainer import Job, Machine

BUDGET, STEP = 0.01, 0.7
MS = 10**6


def noisy_job(nbytes: int = 982 * 10**6, **machine) -> Delayed:
    """Return one rank whose 0.7 s steps vary by 10%, so that pairs of steps show nothing."""
    options = {"scatter": 0.22, "held": 2e-3, "cold": 4.0, "load": 0.5, "daemon": (3e-3, 8e-3)} | machine
    job = Job(1, nbytes, 0.12, 0.0, 2, pipeline=False, update=0.22, machine=Machine(**options))
    return Delayed(job, Governor(Interval(), BUDGET, 64), decide_every=1)


def true_overhead(run: Delayed, intervals: int = 4) -> float:
    steps = intervals * run.every
    return (sum(seconds for _, seconds in run.job.spent[-steps:]) / steps + run.job.machine.held / 4) / STEP


@pytest.mark.parametrize("unrelated_wait", [0.0, 2e-3])
def test_job_with_an_idle_core_takes_every_snapshot_from_its_first_steps(unrelated_wait: float) -> None:
    run = noisy_job(unrelated_wait=unrelated_wait)
    run.steps(64)
    assert run.intervals == [1]
    assert {decision.probe for _, decision in run.decisions[:-1]} == {64}
    usage = run.governor.cpu_usage(1)
    assert usage.daemon == pytest.approx(11e-3 / STEP, rel=0.1)
    assert usage.ranks == pytest.approx((0.982 / 9 + 2e-3) / STEP, rel=0.1)
    assert usage.scarcity < 0.05


def test_waits_while_the_first_slots_are_allocated_do_not_count() -> None:
    def allocate(number: int, job: Job) -> None:
        job.machine.unrelated_wait = 0.2 if number <= 4 else 0.0

    run = noisy_job()
    run.job.change = allocate
    run.steps(30)
    assert run.intervals == [1]


@pytest.mark.parametrize(
    "machine",
    [
        {"load": 1.0, "outside": 0.4},
        {"load": 0.5, "outside": 0.4},
        {"load": 0.1, "nbytes": 10**6},
        {"load": 0.1, "nbytes": 10**6, "daemon": (2e-3, 25e-3)},
    ],
    ids=["busy ranks", "busy loader", "daemon", "expensive seal"],
)
def test_job_without_an_idle_core_is_within_the_budget_after_a_few_snapshots(machine) -> None:
    run = noisy_job(shares_core=True, **machine)
    run.steps(8)
    assert run.intervals[-1] > 1
    run.steps(150)
    assert BUDGET / 2 < true_overhead(run) < BUDGET
    assert run.governor.reported_overhead(run.every).total == pytest.approx(true_overhead(run), rel=0.2)
    before = run.every
    run = restarted(run)
    run.steps(8 * before)
    assert min(run.intervals) >= 0.7 * before


def test_snapshots_continue_if_every_step_already_exceeds_the_budget() -> None:
    run = noisy_job(10**6, shares_core=True, daemon=(30e-3, 8e-3))
    run.steps(200)
    overhead = run.governor.reported_overhead(run.every)
    assert overhead.total == pytest.approx(true_overhead(run), rel=0.15)
    assert BUDGET / 4 < overhead.snapshots < BUDGET / 2
    assert run.every < 30
    assert "in total with the cost of every step): over the budget" in run.governor.decision.why


def test_interval_returns_to_one_when_a_core_becomes_idle() -> None:
    run = noisy_job(shares_core=True, outside=0.4)
    run.steps(60)
    assert run.every > 10
    run.job.machine.shares_core, run.job.machine.outside = False, 0.0
    run.steps(100)
    assert run.every == 1


def test_bulk_work_of_the_daemon_is_shown_but_not_charged_to_steps() -> None:
    background = BackgroundCpu()
    for step in range(10):
        for rank in range(2):
            cpu = {"daemon_cpu_ns": 400 * MS, "event_loop_cpu_ns": 2 * MS, "io_cpu_ns": MS}
            background.add(StepRecord(rank, step, 0, 1000 * MS, copied=True, **cpu), world=2)
    assert background.daemon.at(1) == pytest.approx(0.8)
    assert background.io_thread.at(1) == pytest.approx(0.001)
    assert background.competing.at(1) == pytest.approx(0.009)
