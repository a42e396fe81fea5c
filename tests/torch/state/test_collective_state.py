"""Ranks whose `state_dict()` runs a collective read their state only at the same steps."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote
from tests.support.framework_jobs import Jobs

pytestmark = pytest.mark.slow

PROGRAM = "tests.support.programs.collective_state_job"


def test_a_collective_turns_on_demand_snapshots_off(run_dirs: RunDirs, tmp_path: Path) -> None:
    with Daemon(run_dirs, interval="5 steps"), Zygote(PROGRAM) as zygote:
        run = Jobs(zygote, PROGRAM, run_dirs).run(world=2, out=str(tmp_path))
    run.check()
    assert [json.loads((tmp_path / f"reads-{rank}").read_text()) for rank in range(2)] == [[1, 5, 10, 12]] * 2
    assert "on_demand_off" in run.output
