"""Generated training scripts resume exactly, or are stopped with advice that makes them do so."""

import subprocess
import sys

import pytest

from scripts.harness.daemon import ROOT

FURTHER_SEEDS = [pytest.param(seeds, marks=pytest.mark.full) for seeds in ("4:100", "100:200", "200:300")]


@pytest.mark.timeout(1900)
@pytest.mark.parametrize("seeds", ["0:4", *FURTHER_SEEDS])
def test_generated_scripts(seeds):
    command = [sys.executable, "-m", "tests.torch.loops", seeds]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1800, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
