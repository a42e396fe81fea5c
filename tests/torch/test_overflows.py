"""A job whose loss scaler skips every update goes back to before its last one. Other overflows are healthy."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.device.torch_build import build_backend
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs, framework_path
from tests.support.overflows import LAST_UPDATE, STEPS, STUCK, resumed_step
from tests.support.supervised import SupervisedRun

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = "tests.support.programs.torch_overflow_job"
EVERY_STEP = {"interval": "1 step", "strict": "true", "durable_keep": "1"}
GOOD = LAST_UPDATE - 1
FRONT_ENDS = {
    "plain": {"save_at": 3},
    "fixed": {"save_at": 3, "is_fixed": True},
    "fused": {"fused": True},
    "sharded": {"sharded": True, "world": 2, "save_at": 3},
    "accelerate": {"front": "accelerate", "save_at": 3},
    "trainer": {"front": "trainer"},
    "lightning": {"front": "lightning"},
    "fabric": {"front": "fabric", "save_at": 3},
}
HEALTHY = {
    "warm-up": {"overflows": list(range(1, 60)), "scale": 2.0**70},
    "skipped batches": {"overflows": [9], "skips": STUCK[1:]},
    "ends in a few overflows": {"overflows": STUCK[-24:], "is_fixed": True},
    "many optimizers": {"overflows": STUCK[-3:], "optimizers": 30, "is_fixed": True},
    "recovers": {"overflows": STUCK[:-5], "is_fixed": True},
    "recovers without the scaler": {"overflows": STUCK, "unscaled_from": 60},
    "lightning skips batches": {"front": "lightning", "overflows": [9], "skips": STUCK[1:]},
}


@pytest.fixture(scope="module")
def zygote(make_torch_zygote: Callable[..., Zygote]) -> Iterator[Zygote]:
    with make_torch_zygote(PROGRAM, "torch._dynamo") as running:
        yield running


@pytest.fixture
def daemon(node_zygote: Zygote, run_dirs: RunDirs) -> Iterator[Daemon]:
    run_dirs.more |= EVERY_STEP | {"durable_dir": str(run_dirs.durable)}
    with Daemon(run_dirs, zygote=node_zygote) as running:
        yield running


@pytest.fixture
def jobs(zygote: Zygote, daemon: Daemon) -> Jobs:
    return Jobs(zygote, PROGRAM, daemon.dirs)


@pytest.mark.sample("plain")
@pytest.mark.parametrize("name", FRONT_ENDS)
def test_a_stuck_job_goes_back_to_before_its_last_update(jobs: Jobs, name: str) -> None:
    assert resumed_step(jobs, overflows=STUCK, **FRONT_ENDS[name]) == GOOD


@pytest.mark.full
@pytest.mark.parametrize(
    ("front", "more"), [("deepspeed", {"stage": 0}), ("deepspeed", {"stage": 2}), ("megatron", {})], ids=str
)
def test_frameworks_with_their_own_scaler(daemon: Daemon, front: str, more: dict[str, Any]) -> None:
    with Zygote(f"tests.support.programs.{front}_job", PROGRAM, path=[framework_path(front)]) as zygote:
        jobs = Jobs(zygote, PROGRAM, daemon.dirs)
        assert resumed_step(jobs, front=front, overflows=STUCK, **more) == GOOD
        assert resumed_step(jobs, 100, front=front, overflows=list(range(81, 101)), **more) == 100


@pytest.mark.sample("warm-up")
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_overflows(jobs: Jobs, daemon: Daemon, name: str) -> None:
    assert resumed_step(jobs, **HEALTHY[name]) == STEPS
    assert ("event=diverged" in daemon.log) == name.startswith("recovers")


def test_the_count_survives_a_restart(jobs: Jobs) -> None:
    story = {"overflows": STUCK, "is_fixed": True}
    jobs.run(kill_at=LAST_UPDATE + 15, save_at=3, **story).check_killed()
    # The end of the job frees the memory, so the good step of the earlier attempt must be durable.
    assert resumed_step(jobs, steps=LAST_UPDATE + 30, **story) == GOOD


@pytest.mark.full
def test_a_fused_optimizer_on_a_device(daemon: Daemon) -> None:
    build_backend()
    with Zygote(PROGRAM) as zygote:
        jobs = Jobs(zygote, PROGRAM, daemon.dirs)
        assert 0 < resumed_step(jobs, front="simulated_device", overflows=STUCK) <= GOOD


@pytest.mark.full
def test_the_host_does_not_wait_for_a_fused_optimizer(node_zygote: Zygote, run_dirs: RunDirs) -> None:
    build_backend()
    with Daemon(run_dirs, zygote=node_zygote, interval="1000 steps"), Zygote(PROGRAM) as zygote:
        run = Jobs(zygote, PROGRAM, run_dirs).run(front="simulated_device", counts_waits=True, steps=10).check()
    assert run.reports == [{"waits": [0] * 10, "last_update": 10}]


def test_nan_statistics_only_keep_the_last_clean_checkpoint(jobs: Jobs, daemon: Daemon) -> None:
    assert resumed_step(jobs, steps=30, front="batch_norm", overflows=[9], save_at=20) == 30
    assert "running_mean' on rank 0 is non-finite (NaN or infinity) from step 9" in daemon.log
    assert [path.name for path in daemon.dirs.durable.glob("job/step-*.e1")] == ["step-8.e1"]


@pytest.mark.full
def test_nan_statistics_stop_an_unattended_run_if_they_recur(daemon: Daemon) -> None:
    story = json.dumps({"front": "batch_norm", "overflows": [9], "steps": 100_000})
    command = [sys.executable, "-c", f"from {PROGRAM} import main; main()", story, "report.json", "300"]
    with closing(SupervisedRun(daemon.dirs, command, "--unattended")) as run:
        assert run.process.wait(300) == 5, run.output
    assert "going back to step 8," in run.output
    assert "resumed from step 8" in run.output
    assert "going back has not helped" in run.output
