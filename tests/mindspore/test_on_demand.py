"""At an interval of 50 steps, `Model.train` resumes from the last step that finished before an exception."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", ["pynative", "graph"])
@pytest.mark.sample(1)
def test_a_failed_run_resumes_exactly(mode: str, run_dirs: RunDirs, launcher: Launcher, tmp_path: Path) -> None:
    with Daemon(run_dirs, interval="50 steps") as daemon:
        launcher.run(mode, 1, 1, tmp_path, env=daemon.environ(), program="mindspore_failing_job", timeout=200).check()
