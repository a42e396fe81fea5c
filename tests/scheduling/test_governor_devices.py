"""Test the governor on simulated accelerators, with the default budget and probes."""

from __future__ import annotations

import pytest

from baftd.scheduling.governor import Governor, RankSetup
from baftd.scheduling.interval import Interval
from baftd.scheduling.ladder import SecondCosts, options
from baftd.scheduling.pacing import ASSUMED_LINK_RATE, RankStats
from tests.scheduling.device_trainer import GB, ONE_F_ONE_B, DeviceJob, DeviceRun

BUDGET = 0.01


def rungs(run: DeviceRun) -> list[str]:
    return [plan.rung for plan in run.plans]


@pytest.mark.parametrize("delay", [0, 3])
@pytest.mark.parametrize(("windows", "rung"), [(ONE_F_ONE_B, "windows"), ((), "overlap")], ids=["1F1B", "DDP"])
def test_12_gb_in_2_s_steps_is_saved_at_every_step(
    windows: tuple[tuple[float, float], ...], rung: str, delay: int
) -> None:
    run = DeviceRun(DeviceJob(12 * GB, 2.0, windows, noise=0.02, delay=delay, seed=delay)).steps(5)
    assert run.decision.interval == 1
    assert run.governor.summary(0).copy_rate == pytest.approx(25e9)
    early_snapshots = run.steps(145).snapshots
    assert early_snapshots >= 128, "early probes take about one step in eight"
    run.steps(450)
    assert run.intervals == [1]
    assert rungs(run)[-1] == rung
    assert len(run.plans) <= 3
    assert run.overhead(600) < 0.001
    assert run.snapshots - early_snapshots >= 435, "only the regular probes are left out"


@pytest.mark.parametrize("seed", range(4))
def test_noisy_pairs_and_slow_first_snapshots_do_not_lengthen_the_interval(seed: int) -> None:
    job = DeviceJob(8 * 10**6, 0.4, ONE_F_ONE_B, noise=0.05, held=2e-3, warmup_held=0.1, ranks=1, seed=seed)
    run = DeviceRun(job, Governor(Interval(), BUDGET, 8)).steps(400)
    assert run.intervals == [1]
    assert len(run.plans) == 1


def test_a_few_preempted_step_boundaries_do_not_lengthen_the_interval() -> None:
    run = DeviceRun(DeviceJob(8 * 10**6, 0.4, ONE_F_ONE_B, ranks=1))
    for milliseconds in (0, 4.6, 0, 4.5, 6.5, 0, 5, 0, 8.2, 1, 0, 0, 4.5, 0, 0, 0):
        run.job.held = milliseconds * 1e-3
        run.steps(1)
    assert run.intervals == [1]


@pytest.mark.parametrize("gigabytes", [15, 16, 17, 18, 19, 20])
def test_a_state_near_the_capacity_of_the_windows_does_not_make_plans_oscillate(gigabytes: int) -> None:
    run = DeviceRun(DeviceJob(gigabytes * GB, 2.0, ONE_F_ONE_B, noise=0.02, ranks=1)).steps(300)
    assert run.intervals == [1]
    assert len(run.plans) <= 4, rungs(run)
    assert run.overhead(250) < 0.001


def test_windows_that_stall_the_update_give_way_to_overlap() -> None:
    job = DeviceJob(12 * GB, 2.0, ((0.75, 1.05),), noise=0.001, ranks=1)  # the window is reported too long
    run = DeviceRun(job).steps(100)
    assert rungs(run) == ["windows", "overlap"]
    assert run.intervals == [1]


@pytest.mark.parametrize(("gigabytes", "position"), [(2, 0.0), (12, 0.0), (12, 0.1)])
def test_a_device_wide_synchronization_lengthens_the_interval(gigabytes: int, position: float) -> None:
    job = DeviceJob(gigabytes * GB, 2.0, synchronization=position, staging_bytes=gigabytes * GB, ranks=1)
    run = DeviceRun(job).steps(1000)
    stall = gigabytes * GB / job.rate - position * job.step
    assert run.governor.summary(0).held_seconds == pytest.approx(stall, rel=0.05)
    assert 0.5 * BUDGET < stall / (run.decision.interval * job.step) <= BUDGET
    assert run.overhead(900) < 1.1 * BUDGET
    assert rungs(run) == ["overlap"], "staged bytes would only delay the next synchronization"
    assert "synchronizes the whole device" in run.decision.why


@pytest.mark.parametrize("gigabytes", [8, 14, 15.5])
def test_a_pipeline_that_synchronizes_after_each_window_keeps_its_copies_there(gigabytes: float) -> None:
    job = DeviceJob(int(gigabytes * GB), 2.0, ONE_F_ONE_B, synchronization=ONE_F_ONE_B[0][1], ranks=1)
    run = DeviceRun(job).steps(600)
    assert set(rungs(run)[1:]) <= {"windows"}
    assert run.overhead(550) < 1.1 * BUDGET


def test_a_state_that_takes_three_steps_needs_a_long_interval_without_staging() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, ranks=1)).steps(500)
    assert 200 < run.decision.interval < 300
    assert run.decision.snapshot == pytest.approx(2.1, rel=0.02), "the stall is 6 s less the 1.8 s until the barrier"
    assert rungs(run) == ["overlap"]
    assert "`device_staging`" in run.decision.why


@pytest.mark.parametrize("host_ahead", [False, True])
def test_staging_hides_that_state_at_an_interval_of_four(host_ahead: bool) -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, ONE_F_ONE_B, staging_bytes=150 * GB, host_ahead=host_ahead)).steps(300)
    assert run.intervals == [1, 4]
    assert rungs(run) == ["device"]
    assert 105 * GB < run.plans[0].staged < 125 * GB, "the link copies 45 GB before the barrier"
    assert run.overhead(250) < 0.001
    assert "device_staging" not in run.decision.why
    assert run.governor.report_delay >= 7


def test_a_small_excess_is_staged_at_every_step() -> None:
    run = DeviceRun(DeviceJob(46 * GB, 2.0, staging_bytes=40 * GB, ranks=1)).steps(200)
    assert run.intervals == [1]
    assert rungs(run) == ["device"]
    assert run.plans[0].staged < 8 * GB
    assert run.overhead(150) < 0.001


def test_the_interval_allows_for_a_link_that_idles_until_the_barrier() -> None:
    run = DeviceRun(DeviceJob(47 * GB, 2.0, staging_bytes=40 * GB, host_ahead=False, ranks=1)).steps(300)
    assert run.decision.interval == 2
    assert run.overhead(150) < 0.001


def test_a_boundary_stall_is_measured_although_it_lengthens_the_previous_period() -> None:
    run = DeviceRun(DeviceJob(GB, 2.0, held=0.06, noise=0.001, ranks=1)).steps(150)
    estimate = run.governor.estimate
    assert estimate is not None
    assert estimate.value == pytest.approx(0.03, rel=0.1)
    assert run.intervals == [1, 4]


def test_a_rank_that_registers_again_gets_its_plan_again() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, staging_bytes=150 * GB, ranks=1)).steps(30)
    run.governor.declare(RankSetup(0, 150 * GB, device="cuda:0", device_bytes=150 * GB, device_free=150 * GB))
    assert rungs(run.steps(1)) == ["device", "device"]


def test_nothing_is_staged_if_the_update_does_not_wait() -> None:
    run = DeviceRun(DeviceJob(30 * GB, 2.0, staging_bytes=30 * GB, ranks=1)).steps(50)
    assert [(plan.rung, plan.staged) for plan in run.plans] == [("overlap", 0)]


def test_a_buffer_that_is_too_small_is_filled_and_the_reason_asks_for_more() -> None:
    run = DeviceRun(DeviceJob(60 * GB, 2.0, staging_bytes=10 * GB, ranks=1)).steps(200)
    assert run.plans[-1].staged == 10 * GB
    assert 10 < run.decision.interval < 18
    assert "`device_staging`" in run.decision.why


def test_staging_that_is_slower_than_assumed_is_charged_as_measured() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, staging_bytes=150 * GB, staging_rate=150e9, ranks=1)).steps(400)
    assert run.decision.interval > 10
    assert run.overhead(200) < BUDGET


def test_a_fixed_interval_shows_the_wait_for_the_previous_transfer() -> None:
    job = DeviceJob(150 * GB, 2.0, staging_bytes=150 * GB, ranks=1)
    run = DeviceRun(job, Governor(Interval(steps=1), BUDGET, 0)).steps(60)
    assert run.decision.snapshot == pytest.approx(run.overhead(30), rel=0.1)
    assert "over the budget" in run.decision.why


def test_a_blocking_copy_is_charged_in_full_and_never_staged() -> None:
    run = DeviceRun(DeviceJob(2 * GB, 2.0, ONE_F_ONE_B, staging_bytes=2 * GB, blocking=True, ranks=1)).steps(150)
    assert [(plan.rung, plan.staged) for plan in run.plans] == [("fence", 0)]
    assert run.decision.interval in (5, 6)
    assert "device_staging" not in run.decision.why


def test_a_gate_that_is_trusted_after_a_few_steps_gets_an_interval_of_one() -> None:
    run = DeviceRun(DeviceJob(12 * GB, 2.0, blocking=True, ranks=1)).steps(3)
    run.job.blocking = False
    assert run.steps(60).intervals == [1]


def test_pairs_correct_the_prior_if_copies_slow_down_computation() -> None:
    run = DeviceRun(DeviceJob(12 * GB, 2.0, slowdown=0.1, ranks=1)).steps(1200)
    assert 1 not in run.intervals[1:]
    assert 0.5 * BUDGET < run.overhead(400) < BUDGET


def test_a_link_that_slows_down_and_recovers_is_followed() -> None:
    run = DeviceRun(DeviceJob(12 * GB, 2.0, ONE_F_ONE_B, ranks=1)).steps(50)
    run.job.rate = 6e9
    assert run.steps(150).decision.interval > 8
    run.job.rate = 25e9
    assert run.steps(300).decision.interval == 1
    assert rungs(run)[-1] == "windows"


def test_an_inherited_interval_is_kept_until_snapshots_are_measured() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, ranks=1))
    run.inherit(256)
    assert run.steps(200).decision.interval == 256


def test_an_unmeasured_device_is_priced_at_the_rate_of_a_link() -> None:
    stats = RankStats(0, 12 * GB, step=2.0, on_device=True, device_bytes=12 * GB, barrier=1.8)
    (option,) = options(stats, SecondCosts(0.0, 0.0))
    assert (option.rung, option.cost, option.outside) == ("overlap", 0.0, 12 * GB / ASSUMED_LINK_RATE)


def test_host_ranks_have_no_report_delay() -> None:
    governor = Governor(Interval(), BUDGET, 64)
    governor.declare(RankSetup(0, GB))
    assert governor.report_delay == 0


def test_a_rank_with_only_buffers_on_its_device_reports_late() -> None:
    """With offloaded parameters, no stable tensor is on the device. The device still times the steps."""
    governor = Governor(Interval(), BUDGET, 64)
    governor.declare(RankSetup(0, GB, device="cuda:0", device_bytes=0))
    assert governor.report_delay > 0


def test_a_large_stall_sets_the_interval_after_three_snapshots() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, ranks=1, delay=0)).steps(5)
    assert run.intervals[1] > 200


def test_status_figures_are_those_of_the_interval_in_effect() -> None:
    run = DeviceRun(DeviceJob(150 * GB, 2.0, staging_bytes=150 * GB, ranks=1)).steps(12)
    assert (run.cadence.at(run.number).every, run.decision.interval) == (1, 4)
    assert run.governor.expected_overhead(1) == pytest.approx(run.overhead(4), rel=0.1)
    assert run.governor.summary(0, 1).held_seconds == pytest.approx(run.lost[-1], rel=0.1)
    run.steps(16)
    assert run.governor.expected_overhead(4) < BUDGET
    assert run.governor.summary(0, 4).held_seconds < 0.01


def test_a_blocking_host_rank_pays_for_its_whole_copy() -> None:
    stats = RankStats(0, GB, step=2.0, rate_fence=2e9, blocking_wait=0.5)
    (option,) = options(stats, SecondCosts(0.05, 0.15))
    assert (option.rung, option.cost, option.plan.outside, option.plan.blocking) == ("fence", 0.5, 0, True)


@pytest.mark.parametrize("seed", range(5))
def test_a_hidden_cost_is_labeled_as_assumed_and_noticed_within_100_steps(seed):
    run = DeviceRun(DeviceJob(11 * GB, 6.0, slowdown=0.42, ranks=1, seed=seed))
    while (reported := run.steps(1).governor.reported_overhead(1)).total < 0.035:
        assert not reported.is_measured
        assert run.number <= 100
    assert reported.total < 0.14
    assert reported.is_measured


@pytest.mark.parametrize(("noise", "is_measured"), [(0.005, True), (0.1, False)])
@pytest.mark.parametrize("seed", range(3))
def test_early_probes_end_and_raise_no_false_alarm(seed, noise, is_measured):
    run = DeviceRun(DeviceJob(11 * GB, 6.0, noise=noise, ranks=1, seed=seed)).steps(320)
    assert (run.intervals, run.decision.probe) == ([1], 64)
    assert run.governor.reported_overhead(1).is_measured == is_measured


@pytest.mark.parametrize(("interval", "is_measured"), [(1, False), (4, True)])
def test_a_fixed_interval_is_measured_only_if_it_leaves_steps_to_compare(interval, is_measured):
    run = DeviceRun(DeviceJob(11 * GB, 6.0, ranks=1), Governor(Interval(steps=interval), BUDGET, 0)).steps(100)
    assert run.decision.probe == 0
    assert run.governor.reported_overhead(interval).is_measured == is_measured


@pytest.mark.parametrize(("count", "sample_every"), [(4, 1), (17, 2), (257, 8)])
def test_many_windows_are_timed_in_fewer_steps(count, sample_every):
    windows = [(0.8 * number / count, 0.8 * (number + 0.3) / count) for number in range(count)]
    run = DeviceRun(DeviceJob(GB, 6.0, windows, ranks=1)).steps(6)
    assert run.plans[-1].sample_every == sample_every
