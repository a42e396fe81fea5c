"""Run the adapter's kill-and-resume tests and checks on each older MindSpore release.

Pytest collects the imported tests again in this module, where they get this module's `launcher`.
"""

# ruff: noqa: F401

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.mindspore.device import test_device_session
from tests.mindspore.launch.test_gate import test_a_slow_copy_beside_the_update
from tests.mindspore.state.test_unsaved import test_unsaved_state
from tests.mindspore.test_on_demand import test_a_failed_run_resumes_exactly
from tests.mindspore.test_resume_equality import (
    test_data_parallel_ranks_come_and_go,
    test_losses_after_a_kill_are_those_of_the_uninterrupted_run,
)
from tests.mindspore.test_subprocess_checks import test_check
from tests.support.framework_jobs import framework_path
from tests.support.rank_launch import Launcher

pytestmark = pytest.mark.full


@pytest.fixture(scope="module", params=["2.7.0", "2.7", "2.8", "2.9"])
def launcher(request: pytest.FixtureRequest) -> Iterator[Launcher]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(framework_path(f"mindspore-{request.param}")), prepend=os.pathsep)
        with Launcher("mindspore") as made:
            assert made.version.startswith(request.param)
            yield made


@pytest.mark.parametrize("mode", ["graph", "pynative"])
def test_simulated_device(mode: str, daemon: Daemon, launcher: Launcher, tmp_path: Path) -> None:
    if launcher.version == "2.7.0":
        pytest.skip("accelerators are refused")
    test_device_session.test_a_killed_job_resumes_bit_exactly(mode, daemon, launcher, tmp_path)


def test_2_7_0_is_refused_on_an_accelerator(daemon: Daemon, tmp_path: Path) -> None:
    script = """
import mindspore as ms
from baft_mindspore import attach
net = ms.nn.Dense(2, 2)
optimizer, get_context = ms.nn.SGD(net.trainable_params()), ms.get_context
ms.get_context = lambda key: "Ascend" if key == "device_target" else get_context(key)
attach(net, optimizer, job="job")
"""
    env = daemon.environ()
    env["PYTHONPATH"] = os.pathsep.join([str(framework_path("mindspore-2.7.0")), env["PYTHONPATH"]])
    ended = subprocess.run(
        [sys.executable, "-c", script], env=env, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert "Use MindSpore 2.7.1 or newer" in ended.stderr.rpartition("UsageError: ")[2], ended.stderr
