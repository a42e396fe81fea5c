"""`fresh=True` starts a job over once for each launch, whichever launcher restarts it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from unittest.mock import patch
from uuid import uuid4

import numpy as np
import pytest

import baft_client
from baft_client import session
from baft_client.process.launcher import find_launch
from baftd.checkpoint.model.launch import find_origin, next_record
from baftd.errors import Unreachable
from scripts.harness.daemon import Daemon, RunDirs


def baftd_run(launch: str, restarts: int, revision: str = "") -> dict[str, str]:
    return {"BAFT_LAUNCHER": f"{launch}:{revision}", "BAFT_RESTART_COUNT": str(restarts)}


def slurm(launch: str, restarts: int) -> dict[str, str]:
    return {"SLURM_JOB_ID": launch, "SLURM_RESTART_COUNT": str(restarts), **baftd_run(uuid4().hex, 0)}


def torchrun(launch: str, restarts: int) -> dict[str, str]:
    """The count stays 0, as after a failure on another node."""
    return {"TORCHELASTIC_RUN_ID": "none", "TORCHELASTIC_ERROR_FILE": f"/logs/none_{launch}/attempt_0/0/error.json"}


def kubernetes(launch: str, restarts: int) -> dict[str, str]:
    return {"BAFT_LAUNCH_ID": launch, **baftd_run(uuid4().hex, 0)}


def attempt(daemon: Daemon, job: str, environ: dict[str, str], steps: int = 2, *, is_new_process: bool = True) -> int:
    """Resume with `fresh=True`, train, and fail. Return the first step."""
    if is_new_process:
        session._stages.clear()
    arrays = {"weights": np.zeros(4)}
    with (
        patch.dict(os.environ, environ),
        closing(baft_client.attach_arrays(job, arrays, settings=daemon.dirs.settings())) as ckpt,
    ):
        start = ckpt.resume(fresh=True, timeout=30)
        assert arrays["weights"][0] == start
        for _ in range(steps):
            ckpt.fence()
            arrays["weights"] += 1
            ckpt.step()
        if steps:
            ckpt.save()
    return start


@pytest.fixture(scope="module")
def daemon() -> Iterator[Daemon]:
    with closing(RunDirs()) as dirs, Daemon(dirs, durable_dir=str(dirs.durable)) as running:
        yield running


@pytest.mark.sample("baftd_run", "slurm")
@pytest.mark.parametrize("launcher", [baftd_run, slurm, torchrun, kubernetes])
def test_a_launch_starts_over_once(daemon: Daemon, launcher) -> None:
    job = uuid4().hex
    assert [attempt(daemon, job, launcher("1", restarts)) for restarts in range(3)] == [0, 2, 4]
    # The first attempt of this launch has failed before resume(), and the second one fails before its first commit.
    assert attempt(daemon, job, launcher("2", 1), steps=0) == 0
    assert [attempt(daemon, job, launcher("2", restarts)) for restarts in (2, 3)] == [0, 2]
    assert [attempt(daemon, job, {}) for _ in range(2)] == [0, 0]


def test_an_operators_restart_resumes(daemon: Daemon) -> None:
    job = uuid4().hex
    assert [attempt(daemon, job, baftd_run("1", count, str(count))) for count in range(2)] == [0, 2]


def test_each_command_in_an_allocation_is_a_launch(daemon: Daemon) -> None:
    job = uuid4().hex
    assert [attempt(daemon, job, slurm("1", 1)) for _ in range(2)] == [0, 0]


def test_a_sweep_under_one_name_never_resumes_another_trial(daemon: Daemon) -> None:
    job = uuid4().hex
    starts = [attempt(daemon, job, torchrun("1", 0), is_new_process=not trial) for _ in range(2) for trial in range(2)]
    assert starts == [0, 0, 0, 0]


@pytest.mark.slow
def test_a_requeue_has_only_the_durable_tier(tmp_path) -> None:
    def allocation(launch: str, restarts: int, steps: int = 2) -> int:
        with closing(RunDirs()) as dirs, Daemon(dirs, durable_dir=str(tmp_path / "store")) as daemon:
            return attempt(daemon, "job", slurm(launch, restarts), steps)

    assert [allocation("1", 0), allocation("1", 1, steps=0), allocation("1", 2)] == [0, 2, 2]
    assert [allocation("2", 0, steps=0), allocation("2", 1), allocation("2", 2)] == [0, 0, 2]


def test_a_restart_does_not_start_without_a_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SLURM_JOB_ID", "1")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    with (
        closing(RunDirs()) as dirs,
        closing(baft_client.attach_arrays("job", {"weights": np.zeros(4)}, settings=dirs.settings())) as ckpt,
        pytest.raises(Unreachable),
    ):
        ckpt.resume(fresh=True, timeout=0.1)


def test_one_surviving_node_shows_a_restart() -> None:
    def nodes(*agents: str):
        return [find_launch({"SLURM_JOB_ID": "1", **torchrun(agent, 0)}, 0) for agent in agents]

    record = next_record(nodes("a", "b"), None, "launch", 1, is_fresh=True)
    assert find_origin(nodes("c", "b"), record) == "restart"
    assert find_origin(nodes("c", "b"), record, was_rolled_back=True) == "operator"
    assert find_origin(nodes("c", "d"), record) == "launch"
