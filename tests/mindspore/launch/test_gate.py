"""With a copy slower than the compiled step, no snapshot is torn with a gate, and nearly all are without one."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow

STEPS = 12


@pytest.mark.parametrize(
    ("kind", "torn", "beside"),
    [("gate", 0, STEPS - 1), ("none", STEPS - 1, STEPS), ("late", 0, 0), ("twice", 0, 0)],
)
@pytest.mark.sample(1)
def test_a_slow_copy_beside_the_update(
    kind: str, torn: int, beside: int, daemon: Daemon, launcher: Launcher, tmp_path: Path
) -> None:
    program = "mindspore_gate_job"
    ended = launcher.run(kind, 1, STEPS, tmp_path, env=daemon.environ(), program=program).check()
    found = json.loads((tmp_path / "result.json").read_text())
    assert found["torn"] == torn, "compared byte for byte with the state of the boundary"
    assert found["sealed"] == STEPS - torn
    assert sum(found["beside"]) == beside, "the first one is copied at the end of its step"
    warned = "[no_gate]" in ended.outputs[0]
    assert warned == (kind in ("late", "twice")), "a gate that is not there, or not to be trusted, is told of"
