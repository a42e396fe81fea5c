"""A job whose loss scaler skips every update goes back to before its last one. Other overflows are healthy."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import GraphJobs, graph_zygote
from tests.support.framework_jobs import Jobs
from tests.support.overflows import LAST_UPDATE, STEPS, STUCK, resumed_step

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROGRAM = "tests.support.programs.mindspore_overflow_job"
GOOD = LAST_UPDATE - 1
SCALERS = {
    "dynamic": {"front": "functional", "save_at": 3},
    "static": {"front": "functional", "is_fixed": True, "save_at": 3},
    "compiled": {"front": "functional", "is_compiled": True},
    "cell": {"front": "cell", "is_fixed": True, "save_at": 3},
    "graph cell": {"front": "cell", "graph": True},
    "model": {"front": "model_train", "graph": True},
    "device": {"front": "functional", "on_device": True, "save_at": 3},
    "device cell": {"front": "cell", "on_device": True, "graph": True, "is_fixed": True},
}
HEALTHY = {
    "warm-up": {"front": "functional", "overflows": list(range(1, 60)), "scale": 2.0**70},
    "skipped batches": {"front": "functional", "overflows": [9], "skips": STUCK[1:]},
    "static skips": {"front": "functional", "overflows": [9], "skips": STUCK[1:], "is_fixed": True},
    "cell skips": {"front": "cell", "overflows": [9], "skips": STUCK[1:], "is_fixed": True},
    "compiled static": {"front": "functional", "overflows": [9], "is_compiled": True, "is_fixed": True},
    "recovers": {"front": "model_train", "graph": True, "overflows": STUCK[:-5]},
}


@pytest.fixture(scope="module")
def zygote() -> Iterator[Zygote]:
    if importlib.util.find_spec("mindspore") is None:
        pytest.skip("MindSpore is not installed")
    with Zygote("mindspore", PROGRAM) as running:
        yield running


@pytest.fixture
def daemon(node_zygote: Zygote, run_dirs: RunDirs) -> Iterator[Daemon]:
    run_dirs.more |= {"interval": "1 step", "strict": "true", "durable_dir": str(run_dirs.durable)}
    with Daemon(run_dirs, zygote=node_zygote) as running:
        yield running


@pytest.mark.full
@pytest.mark.parametrize("name", SCALERS)
def test_a_stuck_job_goes_back_to_before_its_last_update(zygote: Zygote, daemon: Daemon, name: str) -> None:
    assert resumed_step(Jobs(zygote, PROGRAM, daemon.dirs), overflows=STUCK, **SCALERS[name]) == GOOD


@pytest.mark.sample("skipped batches")
@pytest.mark.parametrize("name", HEALTHY)
def test_healthy_overflows(zygote: Zygote, daemon: Daemon, name: str) -> None:
    assert resumed_step(Jobs(zygote, PROGRAM, daemon.dirs), **HEALTHY[name]) == STEPS
    assert ("event=diverged" in daemon.log) == (name == "recovers")


@pytest.mark.full
@pytest.mark.parametrize("is_fixed", [False, True])
def test_a_pipeline_with_data_sinking(daemon: Daemon, is_fixed: bool) -> None:
    with graph_zygote(PROGRAM) as zygote:
        jobs = GraphJobs(zygote, daemon.dirs, program=PROGRAM)
        assert resumed_step(jobs, world=2, front="pipeline", graph=True, overflows=STUCK, is_fixed=is_fixed) == GOOD
