"""CANN reports why a device has failed only once, to the first thread that asks. That is often one of baftd's."""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from baft_client.process import run_reporter
from baftd.errors import Degraded
from baftd.supervision.rank_errors import Weight, classify, signature, weigh
from baftd.supervision.rank_file import DIRECTORY_VARIABLE, RankDirectory, RankIdentity
from baftd.supervision.rank_state import Phase, RankError
from scripts.harness.daemon import wait_until
from scripts.harness.device.simulator import Simulator
from scripts.harness.device.training import Tensor
from tests.support.device_job import TIMEOUT, DeviceJob

DETAIL = "A line of detail.\n" * 40
WAIT_TIMED_OUT = f"EZ9999: Inner Error!\n{DETAIL}EI0002: The wait has timed out. Remote rank: 5"
LINK_DOWN = f"EZ9999: Inner Error!\n{DETAIL}EI0009: Device 0 transport init error."
SCRIPT_ERROR = "the stream failed, error code is 507018"

FailRank = Callable[[], RankError]


@pytest.fixture
def vendor() -> str:
    return "ascend"


@pytest.fixture
def fail_rank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FailRank:
    """Return a function that ends a rank with an exception that has only a code, and returns what `baftd run` reads."""

    def fail() -> RankError:
        monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path / "run"))
        monkeypatch.setattr(run_reporter, "exit_after_handlers", lambda: None)
        with closing(RankDirectory(tmp_path / "run", probes=False)):
            reporter = run_reporter.RunReporter(RankIdentity("gpt", "a", 0, 2, os.getpid(), 0))
            try:
                raise RuntimeError(SCRIPT_ERROR)
            except RuntimeError:
                reporter.failed()
            reporter.close(Phase.LEFT)
            [path] = tmp_path.glob("run/*.error")
            return RankError(**json.loads(path.read_text()))

    return fail


@pytest.fixture
def sim() -> Iterator[Simulator]:
    with Simulator() as simulator:
        yield simulator


def logged_reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [message for message in caplog.messages if "[device_error]" in message]


def test_only_the_first_thread_gets_the_simulators_report(sim: Simulator) -> None:
    sim.crash(WAIT_TIMED_OUT)
    assert [sim.take_report(), sim.take_report()] == [WAIT_TIMED_OUT, ""]


@pytest.mark.parametrize("has_passed_barrier", [False, True])
def test_a_report_that_the_sealing_thread_has_taken_reaches_the_log_and_the_ranks_failure(
    new_job: Callable[..., DeviceJob], fail_rank: FailRank, caplog: pytest.LogCaptureFixture, has_passed_barrier: bool
) -> None:
    job = new_job([Tensor("weight", 20_000)], settings={"exit_wait": "0.01 s"}).start()
    job.wait_for_pinning()
    job.sim.pause()
    job.begin()
    if has_passed_barrier:
        job.forward()
        job.fence()
    with caplog.at_level(logging.WARNING, "baftd"):
        job.sim.crash(WAIT_TIMED_OUT)
        wait_until(lambda: logged_reports(caplog), "the report in the log", timeout=TIMEOUT)
        assert job.sim.take_report() == ""
        error = fail_rank()
        job.session.close()

    [logged] = logged_reports(caplog)
    assert " ".join(WAIT_TIMED_OUT.split()) in logged
    assert WAIT_TIMED_OUT in error.traceback
    assert SCRIPT_ERROR in error.summary
    assert "Remote rank: 5" in error.summary
    assert classify(error.summary, error.traceback) == "peer"
    assert signature(error.summary) == signature(f"rank 1 raised RuntimeError: {SCRIPT_ERROR}")


def test_a_reported_fault_of_the_device_outweighs_other_ranks_errors(sim: Simulator, fail_rank: FailRank) -> None:
    runtime = sim.runtime("ascend")
    sim.crash(LINK_DOWN)
    for _ in range(2):
        with pytest.raises(Degraded), runtime.current():
            pytest.fail("a failed device became current")
    assert weigh(fail_rank().summary) is Weight.DEVICE


def test_errors_of_a_healthy_device_are_not_added_to_a_later_failure(sim: Simulator, fail_rank: FailRank) -> None:
    runtime = sim.runtime("ascend")
    with runtime.current():
        stream, event = runtime.create_stream(), runtime.create_event()
        sim.fail(function="aclrtRecordEvent")
        with pytest.raises(Degraded):
            runtime.record(event, stream)
        runtime.record(event, stream)
        runtime.query(event)
        sim.fail(function="aclrtMalloc")
        with pytest.raises(Degraded):
            runtime.allocate_device(64)
    error = fail_rank()
    assert "EE9999" not in error.summary + error.traceback
