"""Run the checks of the search for unsaved state."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.support.rank_launch import Launcher

CHECKS = ["custom_loops", "model_train", "device_reads_are_bounded"]

pytestmark = pytest.mark.slow


@pytest.mark.sample("custom_loops")
@pytest.mark.parametrize("name", CHECKS)
def test_unsaved_state(name: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program="mindspore_unsaved_checks").check()
