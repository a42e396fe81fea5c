"""Run each check of the MindSpore programs in `tests.support` in its own process, with a daemon."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT, Daemon
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow

PROGRAMS = (
    "mindspore_checks", "mindspore_train_checks", "mindspore_data_checks", "mindspore_state_checks",
    "mindspore_callback_checks", "mindspore_order_checks", "mindspore_stop_checks",
)  # fmt: skip
MATRIX = (pytest.mark.full, pytest.mark.timeout(700))
"""The marks of a check that restarts dozens of times."""
CHECKS = [
    pytest.param(program, name, id=name, marks=MATRIX if name.endswith("_matrix") else ())
    for program in PROGRAMS
    for name in re.findall(
        r"^def check_(\w+)", (ROOT / f"tests/support/programs/{program}.py").read_text(), re.MULTILINE
    )
]


@pytest.mark.parametrize(("program", "name"), CHECKS)
def test_check(program: str, name: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    timeout = 600 if name.endswith("_matrix") else 240
    launcher.run(name, 1, 1, tmp_path, env=daemon.environ(), program=program, timeout=timeout).check()
