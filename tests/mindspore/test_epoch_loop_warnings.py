"""A per-epoch MindSpore loop either resumes exactly or warns."""

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow


@pytest.mark.full
def test_epoch_loops_warn_or_resume_exactly(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    name, program = "epoch_loops_warn_or_resume_exactly", "mindspore_epoch_checks"
    launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=program).check()


@pytest.mark.full
def test_saves_of_a_loop_that_reads_ahead(run_dirs: RunDirs, launcher: Launcher, tmp_path: Path) -> None:
    name, program = "saves_of_a_loop_that_reads_ahead", "mindspore_epoch_checks"
    with Daemon(run_dirs, interval="1000 steps") as daemon:
        launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=program).check()
