"""A device-wide synchronization waits for the copy stream. The reports are compared with the device's trace."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from baft_client.device import script_errors
from baftd.scheduling.events import EventKind, unpack_events
from baftd.scheduling.timeline import Step
from baftd.wire.messages import Timings
from scripts.harness.device.simulator import Kind
from scripts.harness.device.training import Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

NBYTES = 1 << 20
COPY_MS, WORK_MS = 20, 5


class SynchronizingJob:
    """Pauses the device from each step boundary to the synchronization, so that the host is always ahead."""

    def __init__(self, new_job: Callable[..., DeviceJob], **options: object) -> None:
        self.job = job = new_job([Tensor("weight", NBYTES)], **options).start()
        self.sim, self.stream = job.sim, job.streams[0]
        self.sim.configure(to_host_rate=NBYTES / COPY_MS * 1e3, copy_latency=0)
        self.reports: dict[int, Timings] = {}
        job.session._snapshots._timeline._send = lambda build: self.reports.setdefault((each := build()).step, each)

    def begin(self) -> int:
        assert self.job.session.settle(TIMEOUT)
        self.sim.drain()
        self.sim.clear_trace()
        self.sim.pause()
        self.job.begin()
        return self.job.step

    def synchronize(self, after_ms: float = WORK_MS, device: int = 0) -> None:
        self.sim.launch(self.stream, after_ms * 1e-3, label="work")
        with self.job.session.windows.synchronizing(self.job.devices[device].runtime.name, lambda: "the cause"):
            self.sim.pause(False)
            self.sim.synchronize_device(device)

    def idle_ns(self) -> int:
        """Return the time from the end of the work before the synchronization to the end of the copy."""
        self.sim.drain()
        work = next(each for each in self.sim.trace(Kind.KERNEL) if each.label == "work")
        return max(each.end_ns for each in self.sim.trace(Kind.TO_HOST)) - work.end_ns

    def report(self, step: int) -> Timings:
        while step not in self.reports:
            assert self.job.step < step + 4
            self.job.train(1)
        return self.reports[step]


def barrier_ns(report: Timings) -> int:
    return sum(each.end - each.begin for each in unpack_events(report.events) if each.kind is EventKind.FENCE)


def test_the_wait_for_the_copy_is_stall(new_job: Callable[..., DeviceJob]) -> None:
    run, idle = SynchronizingJob(new_job), {}
    for _ in range(2):
        step = run.begin()
        run.synchronize()
        idle[step] = run.idle_ns()
        run.synchronize()  # finds no copy
        run.job.next_step()
    for step, expected in idle.items():
        report = run.report(step)
        assert expected == pytest.approx((COPY_MS - WORK_MS) * 1e6, rel=0.01)
        assert report.fence_ns - barrier_ns(report) == pytest.approx(expected, rel=0.01)
        assert report.held_ns >= report.fence_ns
        assert report.at_fence == pytest.approx(NBYTES * (COPY_MS - WORK_MS) / COPY_MS, rel=0.01)
    assert run.job.session.device_counters.stall_seconds >= 0.99e-9 * sum(idle.values())


@pytest.mark.parametrize(("after_ms", "device"), [(COPY_MS + 1, 0), (WORK_MS, 1)], ids=["hidden", "other device"])
def test_a_synchronization_that_the_copy_does_not_delay_is_no_stall(
    new_job: Callable[..., DeviceJob], after_ms: float, device: int
) -> None:
    run = SynchronizingJob(new_job)
    step = run.begin()
    run.synchronize(after_ms, device)
    run.job.next_step()
    report = run.report(step)
    assert report.fence_ns == barrier_ns(report)


def test_a_call_that_returns_before_the_copy_ends_is_no_synchronization(new_job: Callable[..., DeviceJob]) -> None:
    run = SynchronizingJob(new_job)
    step = run.begin()
    with run.job.session.windows.synchronizing(run.job.devices[0].runtime.name, lambda: "an empty cache"):
        run.sim.launch(run.stream, 1e-3)
    run.sim.pause(False)
    run.job.next_step()
    report = run.report(step)
    assert report.fence_ns == barrier_ns(report)
    assert all(each.kind is not EventKind.SYNCHRONIZE for each in unpack_events(report.events))


@pytest.mark.parametrize("budget", [0, NBYTES // 8, NBYTES])
def test_a_window_does_not_grow_with_its_copy(new_job: Callable[..., DeviceJob], budget: int) -> None:
    run = SynchronizingJob(new_job, windows=1)
    run.job.set_plan(windows=[budget])
    step = run.begin()
    with run.job.session.windows.waiting(EventKind.WAIT_RECV):
        run.synchronize()
    run.job.fence()
    run.job.update()
    report = run.report(step)
    (window,) = (each for each in unpack_events(report.events) if each.kind is EventKind.WINDOW)
    assert window.end - window.begin == pytest.approx(WORK_MS * 1e6, rel=0.01)
    assert report.in_windows == pytest.approx(min(budget, NBYTES * WORK_MS / COPY_MS), rel=0.01)
    first = Step.of(0, step, report.begun, report.period, unpack_events(report.events)).synchronization
    assert first == pytest.approx((window.end - report.begun) * 1e-9)
    stall_ms = max(0, COPY_MS * budget / NBYTES - WORK_MS)
    assert report.fence_ns - barrier_ns(report) == pytest.approx(stall_ms * 1e6, rel=0.01)


def test_a_wait_for_staged_bytes_in_a_later_step_belongs_to_their_snapshot(new_job: Callable[..., DeviceJob]) -> None:
    run = SynchronizingJob(new_job, settings={"device_staging": f"{NBYTES} B"})
    job = run.job
    job.set_plan(staged=NBYTES, outside=1)
    step = run.begin()
    job.next_step()
    job.step += 1
    job.session.skip(job.step, "no snapshot in this step", expected=True)
    run.synchronize()
    idle = run.idle_ns()
    job.next_step()
    report, later = run.report(step), run.report(step + 1)
    assert report.fence_ns - barrier_ns(report) == pytest.approx(idle, rel=0.01)
    assert report.period >= idle > 0
    assert (later.copied, later.fence_ns) == (False, 0)


def test_the_synchronization_raises_the_error_of_a_failed_launch(
    new_job: Callable[..., DeviceJob], monkeypatch: pytest.MonkeyPatch
) -> None:
    def drain_queue() -> None:
        raise script_errors.defer(MemoryError("reported once"))

    run = SynchronizingJob(new_job)
    run.begin()
    monkeypatch.setattr(run.job.devices[0].compute, "stream", drain_queue)
    with pytest.raises(MemoryError, match="reported once"):
        run.synchronize()
    monkeypatch.undo()
    script_errors.check_none_deferred()
    run.sim.pause(False)


@pytest.mark.parametrize("calls", range(6))
def test_a_failed_measurement_does_not_reach_the_script(new_job: Callable[..., DeviceJob], calls: int) -> None:
    run = SynchronizingJob(new_job)
    run.begin()
    run.job.wait_for_pinning()
    run.sim.fail(calls)
    run.synchronize()
    run.sim.fail(-1)
    run.job.next_step()
    run.job.train(2)
    assert run.job.sealed[-1] == run.job.step
