"""The adapter and a daemon with PyTorch on the simulated device. Most assertions are in the program."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import numpy as np
import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, Run, framework_path
from tests.support.logs import unexpected_warnings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

PROGRAM = "tests.support.programs.torch_device_job"
OFFLOAD_PROGRAM = "tests.support.programs.torch_offload_job"
ASYNCHRONOUS = ("cuda", "npu")
FLAVORS = (*ASYNCHRONOUS, "other")
SLOW_LINK = {"to_host_rate": 2e6}
"""The copy then takes longer than the host needs to reach the next update."""


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    build_backend()  # outside the timeout of the first job
    with make_torch_zygote(PROGRAM) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs) -> Iterator[Jobs]:
    with Daemon(run_dirs, zygote=node_zygote, durable_dir=str(run_dirs.durable)):
        yield Jobs(zygote, PROGRAM, run_dirs)


def crash_and_resume(jobs: Jobs, simulator: dict[str, Any], resumed: dict[str, Any], **arguments: Any) -> Run:
    """Check that a killed job ends in the state of an uninterrupted one, and return the killed run."""
    expected = jobs.run(scenario="reference", **arguments).check().reports
    killed = jobs.run(scenario="crash", simulator=simulator, **arguments).check_killed()
    assert [(each["sealed"], each["torn"]) for each in killed.reports] == [(5, 0)] * len(expected)
    assert jobs.run(scenario="resume", **arguments, **resumed).check().reports == expected
    return killed


@pytest.mark.parametrize(("flavor", "amp"), [("cuda", False), ("cuda", True), ("npu", True), ("other", False)])
@pytest.mark.sample(1)
def test_a_killed_job_resumes_exactly_on_another_device(jobs: Jobs, flavor: str, amp: bool) -> None:
    killed = crash_and_resume(jobs, SLOW_LINK, {"first_device": 1}, flavor=flavor, amp=amp)
    assert killed.output.count("synchronous_copy") == (flavor == "other")
    assert killed.reports[0]["host_memory"] in (("",) if flavor == "other" else ("pinned", "bounce"))


@pytest.mark.full
@pytest.mark.parametrize("flavor", ASYNCHRONOUS)
def test_ddp_resumes_with_a_backend_that_serves_only_the_device(jobs: Jobs, flavor: str) -> None:
    crash_and_resume(jobs, SLOW_LINK, {"first_device": 1, "reshard": True}, flavor=flavor, ddp=True, world=2)


@pytest.mark.full
@pytest.mark.parametrize(("flavor", "memory"), [("cuda", "bounce"), ("cuda", "pageable"), ("npu", "bounce")])
def test_slots_that_cannot_be_pinned(jobs: Jobs, flavor: str, memory: str) -> None:
    simulator = {"refuse_pinning": True, "refuse_host_alloc": memory == "pageable"}
    killed = crash_and_resume(jobs, simulator, {}, flavor=flavor, amp=True)
    assert killed.reports[0]["host_memory"] == memory
    assert killed.output.count("not_registered") == 1
    assert "ulimit -l" in killed.output


@pytest.mark.sample(1)
@pytest.mark.parametrize(("flavor", "ranks"), [("cuda", {}), ("npu", {}), ("cuda", {"ddp": True, "world": 2})])
def test_an_exception_saves_the_last_step(
    zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, flavor: str, ranks: dict[str, Any]
) -> None:
    run_dirs.more["interval"] = "50 steps"
    with Daemon(run_dirs, zygote=node_zygote):
        jobs = Jobs(zygote, PROGRAM, run_dirs)
        expected = jobs.run(scenario="reference", flavor=flavor, amp=True, **ranks).check().reports
        jobs.run(scenario="out_of_memory", flavor=flavor, **ranks).check()
        assert jobs.run(scenario="resume", flavor=flavor, amp=True, **ranks).check().reports == expected


def test_a_step_is_not_saved_after_a_failed_collective(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs) -> None:
    run_dirs.more["interval"] = "50 steps"
    with Daemon(run_dirs, zygote=node_zygote):
        run = Jobs(zygote, PROGRAM, run_dirs).run(scenario="failed_group", flavor="cuda", world=2).check()
    assert run.output.count("standby_dropped") == 4


@pytest.mark.full
@pytest.mark.parametrize("device", ["cpu", "cuda", pytest.param("npu", marks=pytest.mark.full)])
def test_freed_storages_are_neither_read_nor_reallocated(
    zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, device: str
) -> None:
    scenarios = ["freed_after_the_boundary", "freed_at_the_boundary"]
    scenarios += ["moved_by_another_thread"] if device == "cpu" else ["replaced_at_the_same_address"]
    with Daemon(run_dirs, zygote=node_zygote):
        run = Jobs(zygote, OFFLOAD_PROGRAM, run_dirs).run(scenarios=scenarios, device=device).check()
    assert run.output.count("this job will never be saved") == 1


@pytest.mark.full
@pytest.mark.parametrize("device", [pytest.param("cpu", marks=pytest.mark.full), "cuda"])
def test_freeing_a_storage_withdraws_the_standby_snapshot(
    zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, device: str
) -> None:
    run_dirs.more["interval"] = "50 steps"
    with Daemon(run_dirs, zygote=node_zygote):
        Jobs(zygote, OFFLOAD_PROGRAM, run_dirs).run(scenarios=["freed_on_standby"], device=device).check()


@pytest.mark.full
@pytest.mark.parametrize("world", [2, pytest.param(3, marks=pytest.mark.full)])
def test_fsdp2_with_cpu_offload_resumes(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs, world: int) -> None:
    def rows(run: Run) -> list[Any]:
        return [
            np.concatenate(parts).tolist()
            for parts in zip(*(each["rows"] for each in run.check().reports), strict=True)
        ]

    with Daemon(run_dirs, zygote=node_zygote):
        run = partial(Jobs(zygote, OFFLOAD_PROGRAM, run_dirs).run, scenarios=["cpu_offload"], device="cuda")
        expected = rows(run(first=0, last=4, world=2))
        run(first=0, last=2, kill=True, world=2).check_killed()
        found = rows(run(first=2, last=4, reshard=world != 2, world=world))
    assert found == expected if world == 2 else np.allclose(found, expected, atol=1e-5)  # a mean of 3 is rounded


@pytest.mark.full
def test_paged_optimizer_state_is_device_memory(zygote: Zygote, node_zygote: Zygote, run_dirs: RunDirs) -> None:
    with Daemon(run_dirs, zygote=node_zygote):
        Jobs(zygote, OFFLOAD_PROGRAM, run_dirs).run(scenarios=["paged_state"], device="cuda").check()


@pytest.mark.full
def test_the_offloading_optimizer_of_torchao_resumes(daemon: Daemon) -> None:
    with Zygote(OFFLOAD_PROGRAM, "torchao.optim", path=[framework_path("quantization")]) as zygote:
        run = Jobs(zygote, OFFLOAD_PROGRAM, daemon.dirs).run(scenarios=["torchao_offload"], device="cuda").check()
    assert unexpected_warnings(run.output) == []


@pytest.mark.full
def test_default_settings_with_a_host_that_runs_ahead(zygote: Zygote, run_dirs: RunDirs) -> None:
    run_dirs.more["interval"] = "auto"
    with Daemon(run_dirs, durable_dir=str(run_dirs.durable)):
        jobs = Jobs(zygote, PROGRAM, run_dirs)
        trained = jobs.run(scenario="default_settings", flavor="cuda", simulator={"lead": 0.1}).check()
        assert jobs.run(scenario="load", flavor="cuda").check().reports == trained.reports


@pytest.mark.full
@pytest.mark.parametrize("flavor", ASYNCHRONOUS)
def test_dtensors_and_a_tensor_learning_rate_are_resharded(jobs: Jobs, flavor: str) -> None:
    jobs.run(scenario="sharded", flavor=flavor, first=0, world=2).check()
    jobs.run(scenario="sharded", flavor=flavor, first=2, world=3).check()


@pytest.mark.full
def test_a_pipeline_schedule_never_waits_for_the_device(jobs: Jobs) -> None:
    jobs.run(scenario="pipeline", flavor="cuda", world=2).check()


def test_only_waits_of_the_compute_stream_open_windows(jobs: Jobs) -> None:
    jobs.run(scenario="windows", flavor="cuda", world=2).check()


@pytest.mark.sample(
    "steady_state-cuda",
    "steady_state-npu",
    "graph_capture-cuda",
    "unannounced_write-cuda",
    "private_format-npu",
    "dcp_round_trip-cuda",
    "gaps-cuda",
)
@pytest.mark.parametrize(
    ("scenario", "flavor"),
    [
        *((name, flavor) for name in ("steady_state", "forked_workers", "graph_capture") for flavor in ASYNCHRONOUS),
        *((name, flavor) for name in ("moved_after_attach", "dcp_round_trip") for flavor in FLAVORS),
        *((name, "cuda") for name in ("modes", "unannounced_write", "released_format", "wide_samples", "gaps")),
        ("private_format", "npu"),
        *((name, "cuda") for name in ("private_streams", "bounce_buffers", "pinned_at_resume", "pooled_reads")),
        *(pytest.param(name, "npu", marks=pytest.mark.full) for name in ("private_streams", "bounce_buffers")),
    ],
)
def test_scenario(jobs: Jobs, scenario: str, flavor: str) -> None:
    assert "Traceback" not in jobs.run(scenario=scenario, flavor=flavor).check().output


@pytest.mark.full
def test_frozen_weights_are_not_transferred_again(jobs: Jobs) -> None:
    jobs.run(scenario="frozen_weights", flavor="cuda").check()
