"""Each edit that a warning of another adapter or an integration suggests leads to an exact resume."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import Daemon
from tests.support.framework_jobs import framework_path

pytestmark = [pytest.mark.slow, pytest.mark.full, pytest.mark.timeout(960)]


@pytest.mark.parametrize("framework", ["trainers", "mindspore", "deepspeed", "jax"])
def test_edits_give_an_exact_resume(framework: str, daemon: Daemon, tmp_path: Path) -> None:
    environ = {**daemon.environ(), "JAX_PLATFORMS": "cpu", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}
    if framework in ("deepspeed", "jax"):
        environ["PYTHONPATH"] = f"{framework_path(framework)}{os.pathsep}{environ['PYTHONPATH']}"
    command = [sys.executable, "-m", f"tests.support.programs.advice_{framework}"]
    done = subprocess.run(command, env=environ, cwd=tmp_path, capture_output=True, text=True, timeout=900, check=False)
    assert done.returncode == 0, done.stderr[-20000:]
