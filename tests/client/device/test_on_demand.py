"""Standby snapshots and requests on the simulated device. `DeviceJob` checks the bytes of every seal."""

from __future__ import annotations

import threading
from collections.abc import Iterator

import pytest

from baft_client.device import standby_buffer
from baft_client.snapshot import standby
from baft_client.source import OutcomeKind
from baftd.wire.messages import Skip
from scripts.harness.daemon import Daemon, RunDirs, wait_until
from scripts.harness.device.simulator import VENDORS, Simulator
from scripts.harness.device.training import DEFAULT_TENSORS, Tensor
from scripts.harness.zygote import Zygote
from tests.support.device_job import TIMEOUT, DeviceJob


@pytest.mark.parametrize("event", ["sigterm", "save_signal"])
def test_a_rank_that_cannot_stage_saves_its_next_step(run_dirs: RunDirs, event: str) -> None:
    with Daemon(run_dirs, interval="50 steps") as daemon, Simulator() as sim:
        with DeviceJob(daemon, sim, "cuda").start() as job:
            session = job.session
            assert job.boundary().kind is OutcomeKind.NOT_DUE
            assert session.standby is None
            assert not session.needs_state(3)
            job.next_step()
            assert job.boundary().kind is OutcomeKind.NOT_DUE
            if event == "sigterm":
                session.tell()
                session.hurry()
                assert session.needs_another_step()
            else:
                session.on_save_signal()
                wait_until(session._on_demand._target, "the request", timeout=TIMEOUT)
            job.next_step()
            assert job.boundary().kind is OutcomeKind.BEGAN
            job.next_step()
            assert session.settle(TIMEOUT)
            assert job.boundary().kind is OutcomeKind.NOT_DUE
        assert (job.sealed, job.restore()) == ([1, 4], 4)


@pytest.fixture
def node(run_dirs: RunDirs, node_zygote: Zygote) -> Iterator[Daemon]:
    with Daemon(run_dirs, zygote=node_zygote, interval="50 steps") as started:
        yield started


def start(daemon: Daemon, sim: Simulator, vendor: str = "cuda") -> DeviceJob:
    """Commit step 1, stage step 2, and launch step 3 up to its boundary."""
    tensors = (*DEFAULT_TENSORS, Tensor("host", 64, device=None), Tensor("count", 8, "volatile", None))
    job = DeviceJob(daemon, sim, vendor, (*tensors, Tensor("running_var", 100, "volatile")))
    job.session.collectives_ok = lambda: True
    job.start().wait_for_slot()
    stage(job)
    job.next_step()
    return job


def stage(job: DeviceJob) -> None:
    assert job.boundary().kind is OutcomeKind.NOT_DUE
    assert job.session.standby is not None


@pytest.mark.parametrize("vendor", VENDORS)
def test_staging_never_waits_and_the_newest_step_is_saved(node: Daemon, vendor: str) -> None:
    with Simulator() as sim:
        with start(node, sim, vendor) as job:
            ticket, before = sim.hold(job.streams[0]), sim.counters(this_thread=True).blocking_calls
            for _ in range(3):
                stage(job)
                job.next_step()
            stage(job)
            job.forward()
            assert sim.counters(this_thread=True).blocking_calls == before
            sim.release(ticket)
        assert (job.sealed, job.restore()) == ([1, 6], 6)
        sim.assert_clean()


def test_a_promotion_bypasses_a_stuck_compute_stream(node: Daemon) -> None:
    with Simulator() as sim, start(node, sim) as job:
        stage(job)
        job.forward()
        ticket = sim.hold(job.streams[0])
        thread = threading.Thread(target=job.session.hurry)
        thread.start()
        thread.join(TIMEOUT)
        assert [(seal.step, seal.busy) for seal in job.seals] == [(1, False), (3, False)]
        sim.release(ticket)
        job.next_step()  # changes the volatile tensors once too often, so step 4 must not be saved


@pytest.mark.parametrize("cause", ["update", "unreached", "collective", "device_error", "no_barrier"])
def test_an_unsafe_step_is_not_saved(node: Daemon, monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    with Simulator() as sim:
        with start(node, sim) as job:
            if cause == "unreached":
                monkeypatch.setattr(standby, "MAX_BOUNDARY_WAIT", 0.05)
                sim.hold(job.streams[0])
            stage(job)
            if cause == "update":  # enqueued, but the device never runs it
                sim.hold(job.streams[0])
                job.next_step()
            elif cause == "collective":
                job.session.collectives_ok = lambda: False
            elif cause == "device_error":
                sim.crash()
            elif cause == "no_barrier":
                job.update()
            job.session.hurry()
            sim.release()
        assert (job.messages, job.restore()) == (job.seals[:1], 1)


def test_the_samples_detect_an_untracked_write(node: Daemon) -> None:
    with Simulator() as sim:
        with start(node, sim) as job:
            stage(job)
            sim.launch(job.streams[0], increment=(job.sources["weight"].address, 40_000))
            sim.drain()
        assert (type(job.messages[-1]), job.session.counters.torn, job.restore()) == (Skip, 1, 1)


def test_queued_standby_copies_do_not_affect_a_later_snapshot(node: Daemon) -> None:
    with Simulator() as sim:
        with start(node, sim) as job:
            ticket = sim.hold(job.streams[0])
            stage(job)
            job.next_step()
            job.begin()
            job.next_step()
            job.boundary()
            sim.release(ticket)
            job.complete()
        assert (job.sealed, job.restore()) == ([1, 4], 4)


def test_training_continues_after_a_save_signal(node: Daemon) -> None:
    with Simulator() as sim:
        with start(node, sim) as job:
            stage(job)
            job.session.on_save_signal()
            job.wait_for_seal(3)
            job.next_step()
            assert job.session.settle(TIMEOUT)
            job.wait_for_slot()
            stage(job)
        assert (job.sealed, job.restore()) == ([1, 3, 4], 4)
        sim.assert_clean()


def test_a_buffer_with_queued_copies_is_not_freed(node: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standby_buffer, "CLOSE_TIMEOUT", 0.01)
    monkeypatch.setattr(standby_buffer, "_retained", [])
    with Simulator() as sim:
        with start(node, sim, VENDORS[-1]) as job:  # unlike CUDA, it does not wait for the streams when it unpins
            sim.hold(job.streams[0])
            stage(job)
            job.fence()
        assert len(standby_buffer._retained) == 1
        sim.release()
        sim.drain()
        sim.assert_clean(released=False)


@pytest.mark.full
@pytest.mark.parametrize("phase", ["staging", "promotion"])
def test_any_device_call_may_fail(node: Daemon, phase: str) -> None:
    for skip in range(100):
        with Simulator() as sim:
            with start(node, sim) as job:
                if phase == "promotion":
                    stage(job)
                sim.drain()
                sim.fail(skip)
                if phase == "staging":
                    job.boundary()
                else:
                    job.session.hurry()
                injected = sim.state().injected
                sim.drain()
            assert job.restore() == job.sealed[-1]
        if not injected:
            assert skip > 0
            return
    pytest.fail("the failures did not reach the last device call")
