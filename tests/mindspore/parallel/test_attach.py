"""Run the checks of `attach` with `AutoParallel`."""

from __future__ import annotations

import pytest

from scripts.harness.daemon import Daemon
from scripts.harness.zygote import Zygote
from tests.support.auto_parallel import GraphJobs

pytestmark = pytest.mark.slow


@pytest.mark.sample("stage-2")
@pytest.mark.parametrize(("check", "world"), [("stage", 2), ("unknown_owner", 2), ("one_device", 1)])
def test_check(check: str, world: int, graphs: Zygote, daemon: Daemon) -> None:
    jobs = GraphJobs(graphs, daemon.dirs, program="tests.support.programs.mindspore_auto_parallel_job")
    jobs.run(world=world, check=check, timeout=120).check()
