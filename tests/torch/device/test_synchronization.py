"""Scripts and frameworks that synchronize the whole simulated device while a snapshot is copied."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = "tests.support.programs.synchronizing_device_job"


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    build_backend()  # outside the timeout of the first job
    with Zygote(PROGRAM, path=[framework_path("deepspeed"), framework_path("megatron")]) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs) -> Iterator[Jobs]:
    with Daemon(run_dirs, zygote=node_zygote):
        yield Jobs(zygote, PROGRAM, run_dirs)


def warnings(run: Run) -> list[str]:
    return re.findall(".*device_synchronized.*", run.output)


def stalls_for_the_copy(step: dict[str, float]) -> bool:
    """The copy starts no earlier than the synchronization, and the device has no other work."""
    return step["stall"] >= 0.99 * step["copy"] > 0


@pytest.mark.full
@pytest.mark.parametrize("flavor", ["cuda", pytest.param("npu", marks=pytest.mark.full)])
def test_each_way_to_synchronize_the_device_counts_as_stall(jobs: Jobs, flavor: str) -> None:
    run = jobs.run(scenario="script", flavor=flavor).check()
    (steps,) = run.reports
    for name in ("imported early", "accelerator", "by name", "empty_cache"):
        step = steps.pop(name)
        assert stalls_for_the_copy(step), (name, step)
        assert step["work_after_copy"] == 1
    assert {name: step["stall"] for name, step in steps.items()} == dict.fromkeys(steps, 0)
    (warning,) = warnings(run)
    assert re.search(rf"torch.{flavor}.synchronize\(\) at \S+/synchronizing_device_job.py:\d+ ", warning)


@pytest.mark.full
@pytest.mark.parametrize("more", [{}, pytest.param({"old_timer": True}, marks=pytest.mark.full)])
def test_deepspeeds_timer_does_not_wait_for_the_copy(jobs: Jobs, more: dict[str, Any]) -> None:
    run = jobs.run(scenario="deepspeed", flavor="cuda", zero={"stage": 1}, **more).check()
    assert run.reports[0]["synchronizations_without_baftd"] == 2
    for step in run.reports[0]["steps"]:
        assert (step["synchronizations"], step["work_after_copy"], step["stall"]) == (0, 0, 0)
    assert not warnings(run)


@pytest.mark.full
def test_the_synchronization_that_zero_needs_stays_and_counts_as_stall(jobs: Jobs) -> None:
    run = jobs.run(scenario="deepspeed", flavor="cuda", zero={"stage": 2, "overlap_comm": True}).check()
    assert all(map(stalls_for_the_copy, run.reports[0]["steps"]))
    (warning,) = warnings(run)
    assert "overlap_comm" in warning


@pytest.mark.full
def test_megatrons_synchronization_is_stall_and_not_window(jobs: Jobs) -> None:
    run = jobs.run(scenario="megatron", flavor="cuda", world=2).check()
    for rank in run.reports:
        for step in rank["default"]:
            assert stalls_for_the_copy(step)
        assert (rank["without"]["synchronizations"], rank["without"]["stall"]) == (0, 0)
    assert ["batch_p2p_sync=False" in warning for warning in warnings(run)] == [True, True]
