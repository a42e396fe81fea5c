"""A per-epoch MindSpore loop either resumes exactly or warns."""

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow


def test_epoch_loops_warn_or_resume_exactly(daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    name, program = "epoch_loops_warn_or_resume_exactly", "mindspore_epoch_checks"
    launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=program).check()
