"""Test `StreamCopier` in a real session with a real daemon, on the simulated device."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from baft_client.session import Session
from baft_client.source import OutcomeKind
from baftd.wire.messages import Skip
from scripts.harness.daemon import Daemon, wait_until
from scripts.harness.device.simulator import Kind, Simulator
from scripts.harness.device.training import DEFAULT_TENSORS, DeviceTrainer, Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

NewJob = Callable[..., DeviceJob]

STABLE_BYTES = sum(tensor.nbytes for tensor in DEFAULT_TENSORS if tensor.kind == "stable")
TWO_DEVICES = (*DEFAULT_TENSORS, Tensor("other", 9000, device=1), Tensor("other_mean", 8, "volatile", 1))
WITH_HOST = (*DEFAULT_TENSORS, Tensor("offloaded", 9000, device=None), Tensor("count", 8, "volatile", None))
STAGING = {"settings": {"device_staging": "1 MiB"}}
MODES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "overlap": ({}, {}),
    "windows": ({"windows": 3}, {"windows": [8192, 20_000, 5000]}),
    "bounce": ({"windows": 2, "refuse_pinning": True}, {"further": 16_384}),
    "pageable": ({"windows": 2, "refuse_pinning": True, "refuse_host_alloc": True}, {"further": 16_384}),
    "no stream": ({"windows": 2, "expose_stream": False}, {"further": 16_384}),
    "all staged": (STAGING, {"staged": STABLE_BYTES}),
    "partly staged": ({"windows": 2, **STAGING}, {"further": 8192, "staged": 20_000}),
    "staged without stream": ({"expose_stream": False, "refuse_pinning": True, **STAGING}, {"staged": 20_000}),
    "two devices": ({"tensors": TWO_DEVICES, "windows": 2, **STAGING}, {"further": 30_000, "staged": 60_000}),
    "second device": ({"tensors": [tensor._replace(device=1) for tensor in DEFAULT_TENSORS]}, {}),
    "host tensors": ({"tensors": WITH_HOST, "windows": 2}, {"further": 16_384}),
    "only volatile": ({"tensors": DEFAULT_TENSORS[-1:], "windows": 1}, {}),
    "audited": ({"windows": 2, "audit": 1}, {"further": 16_384}),
    "short queue": ({"windows": 2, "queue_depth": 3}, {"further": 16_384}),
}
"""Options of the job, and its copy plan."""


def finish(job: DeviceJob, step: int) -> None:
    """Close the job, and check that it released everything and resumes from `step`."""
    job.close()
    job.sim.assert_clean()
    assert job.restore() == step


@pytest.mark.sample(9)
@pytest.mark.parametrize("mode", MODES)
def test_every_snapshot_is_exact_in_any_stream_order(new_job: NewJob, vendor: str, mode: str) -> None:
    options, plan = MODES[mode]
    for seed in (0, 4) if vendor == "cuda" else (2, None):
        job = new_job(seed=seed, **options).start()
        job.set_plan(**plan)
        job.train(4)
        assert job.sealed == [1, 2, 3, 4, 5]
        assert (job.sim.state().bytes_on_device > 0) == ("staged" in plan)
        finish(job, 5)


def test_a_missing_wait_would_be_noticed(new_job: NewJob) -> None:
    job = new_job(windows=1, to_host_rate=1e7).start()
    job.set_plan()
    job.devices[0].runtime.wait = lambda stream, event: None
    job.begin()
    job.sim.drain()
    job.sim.pause()
    job.next_step()
    job.sim.pause(False)
    assert job.session.wait_for_copies(TIMEOUT)
    assert job.wrong_steps or job.session.counters.torn
    job.wrong_steps.clear()


@pytest.mark.parametrize(
    ("options", "kind"),
    [
        ({}, "pinned"),
        ({"refuse_pinning": True}, "bounce"),
        ({"refuse_pinning": True, "refuse_host_alloc": True}, "pageable"),
    ],
)
def test_the_kind_of_host_memory_is_reported(new_job: NewJob, options: dict[str, bool], kind: str) -> None:
    job = new_job(**options).start()
    assert job.session.device_counters.host_memory == kind


def test_a_copy_that_the_host_waits_for_is_not_counted_as_overlapped(new_job: NewJob) -> None:
    job = new_job(windows=1, expose_stream=False, seed=None, to_host_rate=1e6).start()
    job.set_plan()
    job.train(6)
    counters = job.session.device_counters
    wait_until(lambda: counters.snapshots >= 3, "three snapshots are timed")
    assert counters.bytes_at_barrier >= STABLE_BYTES


@pytest.mark.parametrize("vendor", ["ascend"])
def test_old_cann_uses_bounce_buffers(new_job: NewJob) -> None:
    job = new_job(old_cann=True).start()
    job.train(2)
    assert job.session.device_counters.host_memory == "bounce"
    finish(job, 3)


@pytest.mark.parametrize("mode", ["overlap", "windows", "bounce", "partly staged", "two devices", "host tensors"])
def test_the_host_never_waits_for_the_device(new_job: NewJob, mode: str) -> None:
    options, plan = MODES[mode]
    job = new_job(**options).start()
    job.set_plan(**plan)
    job.train(1)
    job.sim.pause()
    before = job.sim.counters(this_thread=True).host_syncs
    job.begin()
    job.forward()
    assert job.fence().kind is OutcomeKind.PENDING
    job.update()
    assert job.sim.counters(this_thread=True).host_syncs == before
    assert job.sealed == [1, 2]
    job.sim.pause(False)
    job.wait_for_seal(3)


def test_a_host_that_is_steps_ahead_seals_them_in_order(new_job: NewJob) -> None:
    job = new_job(windows=2).start()
    job.sim.pause()
    began = []
    for _ in range(6):
        if len(began) < 2:
            job.wait_for_slot()
        if job.boundary().kind is OutcomeKind.BEGAN:
            began.append(job.step)
        job.next_step()
    assert began[:2] == [2, 3]
    assert [message.step for message in job.messages] == [1], "nothing is sent while step 2 is pending"
    job.sim.pause(False)
    job.train(1)
    assert job.sealed == [1, *began, 8]
    assert set(job.session.counters.skipped) <= {"no_slot"}
    finish(job, 8)


def test_copies_run_inside_the_gaps(new_job: NewJob) -> None:
    job = new_job(windows=3, kernel_time=0.002, gap_time=0.003, to_host_rate=1e7).start()
    job.set_plan(windows=[24_576, 24_576, 24_576])
    job.sim.clear_trace()
    job.sim.pause()
    job.begin()
    job.next_step()
    job.sim.pause(False)
    job.sim.drain()
    gaps = job.sim.trace(Kind.COLLECTIVE)
    copies = [op for op in job.sim.trace(Kind.TO_HOST) if op.stream != job.streams[0]]
    assert sum(op.nbytes for op in copies) == STABLE_BYTES + 2 * 64  # one tensor is split, and sampled on both sides
    assert all(any(gap.start_ns <= op.start_ns and op.end_ns <= gap.end_ns for gap in gaps) for op in copies)
    kernels = job.sim.trace(Kind.KERNEL)
    computed = max(op.end_ns for op in kernels if op.label == "compute")
    assert min(op.start_ns for op in kernels if op.label == "stable") == computed, "the update must not wait"


@pytest.mark.parametrize("staged", [0, STABLE_BYTES])
def test_the_update_waits_only_for_bytes_that_are_not_staged(new_job: NewJob, staged: int) -> None:
    job = new_job(to_host_rate=1e7, **STAGING).start()
    job.set_plan(staged=staged)
    job.sim.clear_trace()
    job.sim.pause()
    job.begin()
    job.next_step()
    job.sim.pause(False)
    job.sim.drain()
    update = min(op.start_ns for op in job.sim.trace(Kind.KERNEL) if op.label == "stable")
    assert (update < max(op.end_ns for op in job.sim.trace(Kind.TO_HOST))) == bool(staged)
    job.wait_for_seal(2)


def test_staging_falls_back_if_device_memory_is_full(new_job: NewJob) -> None:
    job = new_job(device_bytes=STABLE_BYTES + 1000, **STAGING).start()
    job.set_plan(staged=STABLE_BYTES)
    job.train(2)
    assert job.sim.state().bytes_on_device == 0
    finish(job, 3)


@pytest.mark.parametrize(("audit", "offset", "nbytes", "check"), [(0, 0, 40_000, "canary"), (1, 7, 1, "audit")])
def test_a_hidden_write_drops_the_snapshot(new_job: NewJob, audit: int, offset: int, nbytes: int, check: str) -> None:
    job = new_job(windows=1, audit=audit, seed=1).start()
    job.set_plan()  # everything is copied at the barrier
    job.begin()
    address = job.sources["weight"].address + offset
    job.sim.launch(job.streams[0], increment=(address, nbytes))
    job.sim.drain()
    job.forward()
    job.complete()
    skip = job.messages[-1]
    assert isinstance(skip, Skip)
    assert skip.torn
    assert check in skip.reason
    assert "'weight'" in skip.reason
    finish(job, 1)


def test_an_automatic_audit_switches_to_copies_at_the_boundary(new_job: NewJob) -> None:
    job = new_job(audit=-1, seed=1).start()
    address = job.sources["weight"].address + 7
    for step in (2, 3):
        assert job.boundary().kind is OutcomeKind.BEGAN
        job.sim.launch(job.streams[0], increment=(address, 1))
        job.sim.drain()
        job.forward()
        job.complete()
        job.sim.launch(job.streams[0], write=(address, job.expected(step)["weight"][7:8]))
        job.update()
    assert (job.session.counters.torn, job.sealed) == (1, [1, 3])


def pause_until_host_waits(job: DeviceJob, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pause the device until the host waits for a pending snapshot."""
    pending = job.session._snapshots._pending
    wait = pending.wait

    def resume_and_wait(*args: Any) -> Any:
        job.sim.pause(False)
        return wait(*args)

    monkeypatch.setattr(pending, "wait", resume_and_wait)
    job.sim.pause()


def test_the_snapshot_after_an_automatic_audit_uses_its_result(
    new_job: NewJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = new_job(windows=1, audit=-1).start()
    job.set_plan()
    address = job.sources["weight"].address + 7
    for step in (2, 3):
        job.wait_for_slot()
        assert job.boundary().kind is OutcomeKind.BEGAN
        if step == 2:
            pause_until_host_waits(job, monkeypatch)
        job.sim.launch(job.streams[0], increment=(address, 1))  # too small for the samples
        job.forward()
        job.fence()
        job.sim.launch(job.streams[0], write=(address, job.expected(step)["weight"][7:8]))
        job.update()
    job.sim.pause(False)
    job.complete()
    assert job.sealed == [1, 3]
    finish(job, 3)


def test_an_update_on_another_stream_makes_the_host_wait(new_job: NewJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job = new_job(windows=1, to_host_rate=1e7).start()
    job.set_plan()
    compute, side = job.streams[0], job.sim.create_stream()
    for _ in range(3):
        job.begin()
        job.sim.drain()
        with monkeypatch.context() as patch:
            pause_until_host_waits(job, patch)
            job.forward()
            job.sim.wait_stream(side, compute)
            job.fence()
        job.streams[0] = side
        job.update()
        job.streams[0] = compute
        job.sim.wait_stream(compute, side)
        job.sim.pause(False)
        job.complete()
    assert job.sealed == [1, 3, 4]
    finish(job, 4)


def test_a_forced_snapshot_waits_for_the_pending_ones_to_free_a_slot(
    new_job: NewJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = new_job().start()
    job.sim.pause()
    for _ in range(job.session._state._slot_count - 1):
        job.begin()
        job.next_step()
    pause_until_host_waits(job, monkeypatch)
    assert job.boundary(force=True).kind is OutcomeKind.BEGAN
    assert job.session.save(durable=False).step == job.step


def test_a_dropped_snapshot_is_counted_before_the_wait_for_it_ends(
    new_job: NewJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = new_job(windows=1).start()
    job.set_plan()
    skips, settled = job.session._skips, []
    record = skips.record_invalid_snapshot

    def check_and_record(*args: Any, **kwargs: Any) -> Any:
        settled.append(all(item.phase != "checked" for item in job.session._snapshots._pending._items))
        return record(*args, **kwargs)

    monkeypatch.setattr(skips, "record_invalid_snapshot", check_and_record)
    job.begin()
    job.sim.launch(job.streams[0], increment=(job.sources["weight"].address, 40_000))
    job.sim.drain()
    job.complete()
    assert (settled, job.session.counters.torn) == ([False], 1)


def test_tensors_may_change_device_before_the_first_snapshot(new_job: NewJob) -> None:
    job = new_job(windows=1, seed=0)
    job.resume()
    job.session._snapshots.registrar.register_early(0, list(job.sources.values()), {})
    for tensor in DEFAULT_TENSORS:
        job.place(tensor._replace(device=1))
    job.next_step()
    assert job.boundary(force=True).kind is OutcomeKind.BEGAN
    assert job.session.counters.declares == 2
    job.complete()
    finish(job, 1)


@pytest.mark.parametrize(
    ("tensor", "registrations"),
    [
        (Tensor("weight", 40_000), 1),
        (Tensor("weight", 40_000, device=1), 2),
        (Tensor("weight", 40_000, device=None), 2),
        (Tensor("new", 5000), 2),
    ],
    ids=["new address", "other device", "to the host", "new tensor"],
)
def test_the_layout_may_change_while_a_snapshot_is_pending(new_job: NewJob, tensor: Tensor, registrations: int) -> None:
    job = new_job(windows=1, seed=0).start()
    job.begin()
    job.next_step()
    job.place(tensor)
    assert job.boundary(force=True).kind is OutcomeKind.BEGAN
    job.next_step()
    job.train(2)
    assert job.sealed == [1, 2, 3, 4, 5]
    assert job.session.counters.declares == registrations
    finish(job, 5)


def test_a_canceled_snapshot_keeps_its_slot_until_the_copy_has_ended(new_job: NewJob) -> None:
    job = new_job().start()
    job.sim.pause()
    job.begin()
    job.session.cancel("for the test")
    job.next_step()
    assert [message.step for message in job.messages] == [1]
    job.sim.pause(False)
    job.train(1)
    assert [(type(message).__name__, message.step) for message in job.messages[1:]] == [("Skip", 2), ("Seal", 3)]
    finish(job, 3)


def test_save_waits_for_the_device(new_job: NewJob) -> None:
    job = new_job(windows=1, seed=0).start()
    job.begin()
    assert job.session.save(durable=False).step == 2
    finish(job, 2)


def test_a_fenced_run_seals_nothing_more(new_job: NewJob) -> None:
    job = new_job().start()
    job.sim.pause()
    job.begin()
    job.next_step()
    assert job.restore() == 1
    wait_until(lambda: job.session.fenced, "the fencing")
    job.sim.pause(False)
    assert job.run_step().code == "fenced"
    job.close()
    assert job.sealed == [1]
    job.sim.assert_clean()


def test_windows_may_open_in_threads_of_the_framework(new_job: NewJob) -> None:
    job = new_job(windows=1, seed=2).start()
    job.set_plan()
    job.begin()
    copy, devices = job.session._snapshots.snapshot.device, []

    def backward(device: int | None) -> None:
        job.sim.set_device(device)
        copy.anchor(0, 16_384)
        copy.passed(0)
        devices.append(job.sim.current_device(job.vendor))

    for device in (None, 0, 1):
        thread = threading.Thread(target=backward, args=(device,))
        thread.start()
        thread.join(TIMEOUT)
    assert devices == [0, 0, 1]
    assert copy.enqueued()[0] > 32_768
    job.complete()
    finish(job, 2)


def test_a_graph_capture_is_not_disturbed(new_job: NewJob) -> None:
    job = new_job(windows=2).start()
    job.sim.hold(job.streams[0])
    job.begin()
    with job.sim.capture(job.streams[0]):
        calls = job.sim.counters().calls
        wait_until(lambda: job.sim.counters().calls > calls + 10, "queries by the background thread")
        job.forward()
    job.sim.release()
    job.complete()
    finish(job, 2)


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_makes_no_device_call_and_maps_no_slot(new_job: NewJob) -> None:
    job = new_job(windows=1).start()
    job.sim.pause()
    job.begin()
    job.next_step()
    job.begin()
    _in_use = list(job.session._layout.writer._slots.values())  # as if another thread were using the slots
    if not (pid := os.fork()):
        try:
            job.fence()
            job.boundary()
            job.session.close()
            os._exit(".slot" in Path("/proc/self/maps").read_text())
        finally:
            os._exit(2)
    assert os.waitpid(pid, 0)[1] == 0
    job.sim.pause(False)
    job.complete()
    finish(job, 3)


def test_a_session_without_device_tensors_makes_no_device_call(new_job: NewJob) -> None:
    job = new_job(WITH_HOST[-2:])
    calls = job.sim.counters().calls
    job.start().train(2)
    job.close()
    assert job.sim.counters().calls == calls


@pytest.mark.slow
def test_default_settings_with_the_host_a_step_ahead(daemon: Daemon, vendor: str) -> None:
    daemon.more["interval"] = "auto"
    settings = daemon.restart().dirs.settings(interval="auto")
    with Simulator(lead=0.012) as sim:
        for first in (True, False):
            session = Session.attach("ahead", rank=0, world=1, settings=settings)
            try:
                trainer = DeviceTrainer(sim, session, vendor, windows=2, kernel_time=0.002, gap_time=0.003)
                assert trainer.resume() == ({} if first else trainer.expected(30))
                for _ in range(29 * first):
                    trainer.run_step()
                trainer.forward()
                trainer.fence()
                trainer.update()
                trainer.boundary(force=True)
                session.save(durable=False)
                assert "late" not in session.counters.skipped
                assert session.counters.torn == 0
            finally:
                session.close()
        sim.assert_clean()
