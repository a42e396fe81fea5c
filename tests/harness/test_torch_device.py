"""PyTorch on the simulated device."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.harness.daemon import ROOT
from scripts.harness.device.build import build_cached
from tests.support.framework_jobs import framework_path

PROGRAM = ROOT / "tests" / "support" / "programs" / "simulated_torch_checks.py"
FLAVORS = [("cuda", True), ("npu", True), ("other", False)]


def run_checks(flavor: str, distributed: bool, tmp_path: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "scripts.harness.device.torch_run", "--flavor", flavor, str(PROGRAM)]
    return subprocess.run(
        [*command, *[str(tmp_path / "store")] * distributed],
        cwd=ROOT,
        env=os.environ | {"GLOO_SOCKET_IFNAME": "lo"} | variables,
        capture_output=True,
        text=True,
        timeout=280,
    )


@pytest.mark.full
@pytest.mark.parametrize(("flavor", "distributed"), FLAVORS)
def test_an_unmodified_program_runs_on_the_simulated_device(flavor: str, distributed: bool, tmp_path: Path) -> None:
    """A runtime without a driver is loaded first, as it is by a CUDA build of torch."""
    pytest.importorskip("torch")
    source = "int cudaMemcpyAsync(void) { return 35; }"
    runtime = build_cached("libdriverless.so", ["gcc", "-shared", "-fPIC", "-x", "c", "-"], source=source)
    done = run_checks(flavor, distributed, tmp_path, LD_PRELOAD=str(runtime))
    assert done.returncode == 0, done.stderr[-4000:]


@pytest.mark.full
@pytest.mark.parametrize(("flavor", "distributed"), FLAVORS)
def test_the_device_works_with_a_cuda_build(flavor: str, distributed: bool, tmp_path: Path) -> None:
    done = run_checks(flavor, distributed, tmp_path, PYTHONPATH=str(framework_path("torch-cuda")))
    assert done.returncode == 0, done.stderr[-4000:]
