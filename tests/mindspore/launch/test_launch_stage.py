"""Test a pipeline stage whose step is compiled, with the real adapter and daemon, on the simulated Ascend device."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from scripts.harness.daemon import Daemon
from tests.support.fakes.launch_runtime import build_launcher
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.slow

MAX_STEPS = 200


@pytest.mark.full
@pytest.mark.parametrize("mode", ["graph", "jit"])
def test_copies_use_the_bubbles_and_a_silent_gate_commits_nothing(
    mode: str, daemon: Daemon, launcher: Launcher, tmp_path: Path
) -> None:
    env, library = daemon.environ(launch_callback="true"), str(build_launcher(tmp_path))

    def run(kind: str) -> Any:
        program = "mindspore_stage_job"
        ended = launcher.run(
            kind, 1, MAX_STEPS, tmp_path, env=env, start=kind, program=program, library=library, mode=mode
        )
        assert ended.codes == [-9], ended.outputs[0]
        return json.loads((tmp_path / f"result-{kind}.json").read_text())

    trained = run("train")
    assert trained["gates"][0] == "none"
    assert set(trained["gates"][1:]) == {"launch_callback"}
    assert set(trained["copies_in_gaps"]) == {True}
    assert (sum(trained["skipped"].values()), trained["misuses"]) == (1, [])
    resumed = run("resume")
    assert resumed["first"] == trained["last"] - 1, "the snapshot that overlapped the silent step was dropped"
    step = str(resumed["first"])
    assert resumed["digests"][step] == trained["digests"][step]
