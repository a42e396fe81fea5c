"""A finished job comes back as it was at its last step, also from MindSpore's compile cache."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from tests.support.rank_launch import Launcher

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

PROGRAM = "mindspore_restart_checks"


def test_the_final_checkpoint_holds_the_last_step(run_dirs: RunDirs, launcher: Launcher, tmp_path: Path) -> None:
    with Daemon(run_dirs, interval="1000 steps", durable_dir=str(run_dirs.durable)) as daemon:
        launcher.run("final_step", 1, 1, tmp_path, env=daemon.environ(), program=PROGRAM, timeout=180).check()


@pytest.mark.full
@pytest.mark.parametrize("check", ["cached_model", "cached_function"])
def test_compile_cache(check: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    env = daemon.environ() | {"CACHE": str(tmp_path / "cache")}
    for _ in range(2):
        launcher.run(check, 1, 1, tmp_path, env=env, program=PROGRAM, timeout=90).check()
