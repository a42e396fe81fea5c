"""Test in which snapshots a device times the windows that copy nothing."""

import pytest

from baft_client.device import _window_sampling
from baft_client.device._window_sampling import SETTLING_SNAPSHOTS, WindowSampler
from baft_client.device.interface import WindowTiming
from baftd.scheduling.events import EventKind, unpack_events
from baftd.wire.messages import CopyPlan


def new_plan(**fields):
    return CopyPlan(token=None, rank=0, generation=1, rung="windows", **fields)


def timed_steps(sampler, steps, plan, late_bytes=0):
    return [step for step in steps if sampler.choose(step, plan, late_bytes) is not WindowTiming.COPYING_ONLY]


@pytest.mark.parametrize("change", ["plan", "wait"])
def test_all_steps_are_timed_until_the_plan_is_stable(change):
    sampler, plan = WindowSampler(), new_plan(sample_every=8)
    assert timed_steps(sampler, range(1, 60), plan) == [*range(1, 1 + SETTLING_SNAPSHOTS), 40, 48, 56]
    changed = (new_plan(sample_every=8), 0) if change == "plan" else (plan, 4096)
    assert timed_steps(sampler, range(60, 100), *changed) == [*range(60, 60 + SETTLING_SNAPSHOTS), 96]


def test_snapshots_that_miss_every_multiple_are_still_sampled():
    assert timed_steps(WindowSampler(), range(1, 100, 2), new_plan(sample_every=8))[-3:] == [81, 89, 97]


@pytest.mark.parametrize("plan", [None, new_plan()], ids=["no plan", "default plan"])
def test_nothing_is_left_out_unless_the_daemon_allows_it(plan):
    assert len(timed_steps(WindowSampler(), range(100), plan)) == 100


@pytest.mark.parametrize("vendor", ["cuda"])
def test_an_untimed_step_saves_device_calls_and_reports_no_events(new_job, monkeypatch):
    monkeypatch.setattr(_window_sampling, "SETTLING_SNAPSHOTS", 0)
    job = new_job(windows=20).start()
    reports = []
    job.session._snapshots._timeline._send = lambda build: reports.append(build())
    job.set_plan(windows=[1 << 20], sample_every=4)
    records = {}
    for step in range(2, 8):
        before = job.sim.calls().count("cudaEventRecord")
        job.train(1)
        records[step] = job.sim.calls().count("cudaEventRecord") - before
    untimed, sampled = (report for report in reports if report.step in (3, 4))
    assert records[4] - records[3] == 2 * 19
    assert sum(event.kind is EventKind.WINDOW for event in unpack_events(sampled.events)) == 20
    assert (sampled.off_sample, untimed.off_sample, untimed.events) == (False, True, b"")
    assert untimed.in_windows + untimed.outside + untimed.at_fence > 0
    assert job.sealed == list(range(1, 8))
