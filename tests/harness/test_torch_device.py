"""PyTorch on the simulated device."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT

PROGRAM = ROOT / "tests" / "support" / "programs" / "simulated_torch_checks.py"


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("flavor", "distributed"), [("cuda", True), ("npu", True), ("other", False)])
@pytest.mark.sample(1)
def test_an_unmodified_program_runs_on_the_simulated_device(flavor: str, distributed: bool, tmp_path: Path) -> None:
    pytest.importorskip("torch")
    command = [sys.executable, "-m", "scripts.harness.device.torch_run", "--flavor", flavor, str(PROGRAM)]
    done = subprocess.run(
        [*command, *[str(tmp_path / "store")] * distributed],
        cwd=ROOT,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"},
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert done.returncode == 0, done.stderr[-4000:]
