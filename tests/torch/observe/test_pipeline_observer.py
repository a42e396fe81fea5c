"""Trace every torch.distributed.pipelining schedule on real ranks, and check each operation and wait."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from tests.support.programs.torch_observe_job import CHECKS, CHUNKS, V_SHAPED
from tests.support.rank_launch import Launcher
from tests.support.torch_versions import needs_pipelining_on_gloo


@pytest.mark.sample(1)
@pytest.mark.timeout(120)
@pytest.mark.parametrize("name", CHUNKS)
@needs_pipelining_on_gloo
def test_every_operation_and_every_wait_of_a_schedule_is_seen(
    name: str, torch_launcher: Launcher, tmp_path: Path
) -> None:
    if name in V_SHAPED and torch.__version__ < "2.10":
        pytest.skip("in older torch, ZBV fails on Gloo, and DualPipeV is missing or does not scale its gradients")
    ended = torch_launcher.run(name, 2, 0, tmp_path, env={}, program="torch_observe_job").check()
    assert all(f"compared {name}" in text for text in ended.outputs)


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.parametrize("name", ["Schedule1F1B", "ScheduleZBVZeroBubble", "ScheduleDualPipeV"])
@needs_pipelining_on_gloo
def test_four_ranks(name: str, torch_launcher: Launcher, tmp_path: Path) -> None:
    torch_launcher.run(name, 4, 0, tmp_path, env={}, program="torch_observe_job").check()


@pytest.mark.full
@pytest.mark.timeout(120)
@pytest.mark.parametrize("what", CHECKS)
@needs_pipelining_on_gloo
def test_what_else_a_schedule_may_meet(what: str, torch_launcher: Launcher, tmp_path: Path) -> None:
    ended = torch_launcher.run(what, 2, 0, tmp_path, env={}, program="torch_observe_job").check()
    if what == "faults":
        assert "failed as it should: Failure" in ended.outputs[0]
        assert "failed as it should: RuntimeError" in ended.outputs[1]
