"""Jobs that write their weights before the update resume exactly after a signal, on several ranks and on a device."""

from __future__ import annotations

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.device.torch_build import build_backend
from tests.support.framework_jobs import Jobs
from tests.support.programs.torch_early_writes_job import FAILING_STEP

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = "tests.support.programs.torch_early_writes_job"
LAST = FAILING_STEP - 1


@pytest.fixture(scope="module")
def zygote(make_torch_zygote):
    build_backend()
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.mark.sample(2)
@pytest.mark.parametrize(
    ("signal_name", "start", "arguments"),
    [
        ("SIGKILL", LAST - 1, {"write": "rare"}),
        ("SIGKILL", LAST, {"write": "data", "device": "cuda"}),
        ("SIGKILL", LAST, {"write": "tracked", "wrapper": "fsdp", "world": 2}),
        pytest.param("SIGKILL", LAST, {"write": "data", "wrapper": "fsdp", "world": 2}, marks=pytest.mark.full),
        pytest.param("SIGKILL", LAST, {"write": "data", "wrapper": "ddp", "world": 2}, marks=pytest.mark.full),
        ("SIGTERM", FAILING_STEP, {"write": "data"}),
        pytest.param("SIGTERM", FAILING_STEP, {"write": "tracked", "device": "cuda"}, marks=pytest.mark.full),
        pytest.param("SIGTERM", FAILING_STEP, {"write": "data", "wrapper": "ddp", "world": 2}, marks=pytest.mark.full),
    ],
    ids=str,
)
def test_a_resume_is_exact(zygote, node_zygote, run_dirs, signal_name, start, arguments):
    interval = "1000 steps" if signal_name == "SIGTERM" else "1 steps"
    with Daemon(run_dirs, zygote=node_zygote, interval=interval):
        jobs = Jobs(zygote, PROGRAM, run_dirs)
        expected = jobs.run(is_attached=False, **arguments).check().reports
        failed = jobs.run(signal_name=signal_name, **arguments)
        resumed = jobs.run(**arguments).check().reports
    assert {report["start"] for report in resumed} == {start}, failed.output
    assert [report["weights"] for report in resumed] == [report["weights"] for report in expected]


def test_fsdp_alone_does_not_wait(zygote, node_zygote, run_dirs):
    with Daemon(run_dirs, zygote=node_zygote, interval="1 steps"):
        run = Jobs(zygote, PROGRAM, run_dirs).run(write="", wrapper="fsdp", world=2).check()
    assert not any(report["has_waited"] for report in run.reports)
    assert "torn" not in run.output
