"""Run the adapter and a daemon with MindSpore's parameters on the simulated device."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon, RunDirs
from tests.support.rank_launch import Launcher, weights

pytestmark = pytest.mark.slow

PROGRAM = "mindspore_device_checks"
CHECKS = re.findall(r"^def check_(\w+)", (ROOT / f"tests/support/programs/{PROGRAM}.py").read_text(), re.MULTILINE)
INTERVALS = {"steps_without_a_snapshot_never_wait": "100 steps", "default_settings_wait_only_for_audits": "auto"}


@pytest.mark.sample("mixed_state_is_saved_and_restored", "a_failed_launch_reaches_the_training_loop")
@pytest.mark.parametrize("name", CHECKS)
def test_check(name: str, run_dirs: RunDirs, launcher: Launcher, tmp_path: Path) -> None:
    with Daemon(run_dirs, interval=INTERVALS.get(name, "1 step")) as daemon:
        launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=PROGRAM).check()


@pytest.mark.parametrize("mode", ["graph", "pynative"])
@pytest.mark.sample(1)
def test_a_killed_job_resumes_bit_exactly(mode: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    def train(start: str, **options: str) -> list[int]:
        env = daemon.environ()
        ended = launcher.run(mode, 1, 8, tmp_path, env=env, start=start, program="mindspore_device_job", **options)
        return (ended if "kill" in options else ended.check()).codes

    train("reference", job="reference")
    assert train("killed", kill="7") == [-signal.SIGKILL]
    train("resumed")
    reference, resumed = weights(tmp_path, "reference", 0), weights(tmp_path, "resumed", 0)
    assert 4 < min(resumed) <= 7
    assert resumed == {step: reference[step] for step in range(min(resumed), 9)}
