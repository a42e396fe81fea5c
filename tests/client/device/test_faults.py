"""Fail each device call of a job in turn. No wrong bytes may be committed, and nothing may hang or raise."""

from __future__ import annotations

import contextlib
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from baft_client import _shutdown
from baft_client.snapshot import controller
from baftd.wire.messages import GcRequest
from scripts.harness.device.simulator import DeviceError
from scripts.harness.device.training import Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

NewJob = Callable[..., DeviceJob]

TENSORS = (Tensor("weight", 20_000), Tensor("bias", 100), Tensor("running_mean", 32, "volatile"))
PLAN = {"further": 8192, "staged": 4000}
MODES: dict[str, dict[str, Any]] = {
    "pinned": {},
    "bounce": {"refuse_pinning": True},
    "pageable": {"refuse_pinning": True, "refuse_host_alloc": True},
    "no stream": {"expose_stream": False},
    "audited": {"audit": 1},
    "two devices": {"tensors": (*TENSORS, Tensor("other", 5000, device=1))},
}
CONTEXT_CALLS = re.compile("Context|Ctx|[GS]etDevice|Exchange")
"""The calls that make a device current. They are half of all calls."""


def create(new_job: NewJob, mode: str, seed: int) -> DeviceJob:
    settings = {"device_staging": "1 MiB", "exit_wait": "0.01 s"}  # `run` leaves nothing to save at the exit
    options = {"tensors": TENSORS, "windows": 1, "settings": settings, **MODES[mode]}
    return new_job(seed=seed, **options)


@pytest.mark.parametrize(("vendor", "mode"), [*(("cuda", mode) for mode in MODES), ("ascend", "bounce")])
@pytest.mark.sample(1)
def test_a_failed_call_costs_at_most_one_snapshot(new_job: NewJob, mode: str) -> None:
    job = create(new_job, mode, seed=2).start()
    job.set_plan(**PLAN)
    job.train(3)
    job.wait_for_pinning()
    job.sim.clear_trace()
    job.train(1)
    for function, count in Counter(job.sim.calls()).items():
        for index in range(count):
            job.sim.fail(index, function=function)
            job.boundary(force=True)
            job.next_step()
            assert job.session.wait_for_copies(TIMEOUT)
            job.sim.fail(-1)
            job.sim.drain()
            assert job.is_correct(job.seals[-1]), (function, index)
            job.train(1)
            assert job.sealed[-1] == job.step, (function, index)
    assert job.sim.state().injected > 20
    assert job.session.counters.skipped
    job.close()
    job.sim.assert_clean()
    assert job.restore() == job.step


@pytest.mark.parametrize("vendor", ["cuda"])
def test_a_process_that_attaches_again_resumes_from_a_seal_that_the_daemon_missed(new_job, monkeypatch):
    job = create(new_job, "pinned", seed=2).start()
    job.train(1)
    job.sim.pause(True)
    job.begin()
    monkeypatch.setattr(_shutdown, "LEAVE_TIMEOUT", 0.1)
    with job.daemon.paused():
        job.sim.pause(False)
        job.next_step()
        assert job.session.wait_for_copies(TIMEOUT)
        job.close()
    assert job.restore() == job.sealed[-1] == 3


@pytest.mark.full
@pytest.mark.parametrize("vendor", ["cuda"])
def test_a_process_that_attaches_again_keeps_the_slots_of_its_stuck_session(new_job, monkeypatch):
    job = create(new_job, "pinned", seed=2).start()
    job.sim.pause(True)
    job.begin()
    monkeypatch.setattr(controller, "CLOSE_TIMEOUT", 0.0)
    job.session.close()
    assert job.session in _shutdown._retained
    assert job.restore() == 1
    assert f"event=left job={job.name} " not in job.daemon.log


def run(job: DeviceJob) -> None:
    """Register the layout and snapshot two steps. The second uses a window and the staging buffer."""
    job.resume()
    for _ in range(2):
        job.next_step()
        job.boundary(force=True)
        job.set_plan(**PLAN)
    job.next_step()
    assert job.session.wait_for_copies(TIMEOUT)
    job.sim.drain()


def fail_each_call(new_job: NewJob, mode: str, *, sticky: bool, context_calls: bool) -> None:
    """Run a new job for each call that one makes from registration to closing, and fail that call."""
    job = create(new_job, mode, seed=2)
    job.sim.clear_trace()
    run(job)
    job.close()
    assert job.sealed == [1, 2]
    for function, count in Counter(job.sim.calls()).items():
        for index in range(count if context_calls or not CONTEXT_CALLS.search(function) else 0):
            job = create(new_job, mode, seed=index)
            job.sim.fail(index, sticky=sticky, function=function)
            with contextlib.suppress(*[DeviceError] * sticky):  # the framework's next launch fails too
                run(job)
            job.close()
            job.sim.assert_clean(released=False)
            assert sticky or not job.stuck, (function, index)
            # A stuck session sends no Leave, so the new run may take over before its last seal is committed.
            assert job.restore() in [0, *job.sealed][0 if job.stuck else -1 :], (function, index)
            job.daemon.request(GcRequest(job=job.name, force=True))  # or the daemon would hold thousands of jobs


@pytest.fixture
def sticky(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Return whether failures are sticky. If so, do not let each session wait for its dead device."""
    if request.param == "sticky":
        monkeypatch.setattr(controller, "CLOSE_TIMEOUT", 0.0)
    return request.param == "sticky"


@pytest.mark.full
@pytest.mark.parametrize(("vendor", "sticky"), [("cuda", "transient"), ("ascend", "sticky")], indirect=["sticky"])
def test_each_call_of_a_job_may_fail(new_job: NewJob, sticky: bool) -> None:
    fail_each_call(new_job, "pinned", sticky=sticky, context_calls=False)


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("sticky", ["transient", "sticky"], indirect=True)
@pytest.mark.parametrize("mode", MODES)
def test_each_call_may_fail_in_every_mode(new_job: NewJob, mode: str, sticky: bool) -> None:
    fail_each_call(new_job, mode, sticky=sticky, context_calls=mode == "pinned")
