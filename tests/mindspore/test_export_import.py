"""Export a MindSpore job to MindSpore's files, import it under another name, and continue training."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon
from tests.support.rank_launch import Launcher, losses, weights

pytestmark = pytest.mark.slow


def baftd(daemon: Daemon, *arguments: str) -> str:
    """The command, which must succeed."""
    done = subprocess.run(
        [sys.executable, "-m", "baftd.cli.main", *arguments],
        env=daemon.environ(), cwd=ROOT, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.mark.timeout(240)
@pytest.mark.parametrize("world", [1, 2])
@pytest.mark.sample(1)
def test_out_and_in_again(world: int, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    env, out = daemon.environ(), tmp_path / "files"
    died = launcher.run("pynative", world, 18, tmp_path, env=env, start="a", kill="8")
    assert -9 in died.codes
    baftd(daemon, "restore", "--job", "job", "--to", str(out), "--format", "mindspore")
    baftd(daemon, "import", str(out), "--job", "other")
    again = launcher.run("pynative", world, 18, tmp_path, env=env, start="b", job="other").check()
    (first,) = set(again.first_steps)
    assert first in (6, 7)
    for rank in range(world):
        assert weights(tmp_path, "b", rank)[first] == weights(tmp_path, "a", rank)[first]
        assert len(losses(tmp_path, "b", rank)) == 18 - first
    assert "[imported]" in again.outputs[0], "the reset of the seeds is logged"
