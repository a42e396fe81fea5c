"""Test the emergency snapshot while the compute stream is stuck behind a receive from a dead peer."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Callable
from typing import Any

import pytest

from baft_client.device import copy
from baft_client.snapshot import controller
from baftd.wire.messages import RankLost
from scripts.harness.daemon import ROOT, Daemon, wait_until
from tests.support.device_job import TIMEOUT, DeviceJob

NewJob = Callable[..., DeviceJob]

SETTINGS = {"device_staging": "1 MiB"}
MODES: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "pinned": ({}, {"further": 16_384}),
    "bounce": ({"refuse_pinning": True}, {"further": 16_384}),
    "staged": ({}, {"further": 8192, "staged": 20_000}),
}
"""Options of the job, and its copy plan."""


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the waits for copies that these tests keep stuck."""
    monkeypatch.setattr(copy, "MAX_GRACE", 0.005)
    monkeypatch.setattr(controller, "CLOSE_TIMEOUT", 0.05)


def get_stuck(new_job: NewJob, mode: str = "pinned", **settings: str) -> DeviceJob:
    """Return a job whose snapshot of step 2 has window copies queued behind a dead peer."""
    options, plan = MODES[mode]
    job = new_job(windows=2, settings=SETTINGS | settings, **options).start()
    job.set_plan(**plan)
    job.begin()
    job.sim.drain()
    job.sim.hold(job.streams[0])
    job.forward()
    return job


@pytest.mark.sample(2)
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("after_barrier", [False, True])
def test_the_step_is_saved_and_survives_a_late_release(new_job: NewJob, mode: str, after_barrier: bool) -> None:
    job = get_stuck(new_job, mode)
    if after_barrier:
        job.fence()
        job.update()
    job.session.hurry()
    assert [(seal.step, seal.busy) for seal in job.seals] == [(1, False), (2, True)]
    if not after_barrier:
        job.fence()
        job.update()
    job.sim.release()
    job.sim.drain()
    assert job.is_correct(job.seals[-1]), "the stuck copies must not write the update's results into the slot"
    job.train(3)
    job.close()
    job.sim.assert_clean()
    assert job.restore() == 5


def test_a_step_that_the_device_never_computed_is_not_saved(new_job: NewJob) -> None:
    job = get_stuck(new_job, exit_wait="2 s")
    job.fence()
    job.update()
    job.begin()
    job.deliver(RankLost(token=job.session._state.token, rank=1))
    job.wait_for_seal(2)
    job.close()
    assert job.stuck
    assert job.sealed == [1, 2]
    assert job.restore() == 2


@pytest.mark.full
@pytest.mark.parametrize("vendor", ["cuda"])
@pytest.mark.parametrize("after_barrier", [False, True])
def test_each_call_of_the_emergency_snapshot_may_fail(new_job: NewJob, after_barrier: bool) -> None:
    counts = {"cudaStreamCreateWithFlags": 1, "cudaMemcpyAsync": 5, "cudaEventRecord": 1, "cudaEventQuery": 3}
    for function, index in [(function, index) for function, count in counts.items() for index in range(count)]:
        job = get_stuck(new_job)
        if after_barrier:
            job.fence()
            job.update()
        job.sim.fail(index, function=function)
        job.session.hurry()
        if not after_barrier:
            job.fence()
            job.update()
        job.sim.release()
        job.sim.drain()
        assert job.is_correct(job.seals[-1]), (function, index)
        job.close()
        job.sim.assert_clean(released=False)
        assert job.restore() == job.sealed[-1]


@pytest.mark.full
@pytest.mark.parametrize("vendor", ["cuda"])
def test_closing_does_not_wait_for_a_stuck_device_to_unpin(new_job: NewJob) -> None:
    job = new_job(settings={"exit_wait": "0.05 s"}).start()
    job.sim.hold(job.sim.create_stream())
    job.session.close()
    assert job.sim.misuses() == []
    job.sim.release()
    wait_until(lambda: job.sim.state().resources == 0, "the release in the background")
    assert job.restore() == 1


@pytest.mark.sample(1)
@pytest.mark.slow
@pytest.mark.parametrize("moment", ["before", "after", "queue"])
def test_sigterm_saves_the_step_and_ends_the_process(
    new_job: NewJob, shared_daemon: Daemon, vendor: str, moment: str
) -> None:
    name = f"sigterm-{vendor}-{moment}"
    command = [sys.executable, str(ROOT / "tests/support/programs/dead_peer_job.py"), name, vendor, moment]
    with subprocess.Popen(command, env=shared_daemon.environ(exit_wait="4 s"), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b"stuck\n"
            process.terminate()
            assert process.wait(TIMEOUT) == -signal.SIGTERM
        finally:
            process.kill()
    job = new_job(name=name)
    assert job.resume(takeover=True) == job.expected(2)
