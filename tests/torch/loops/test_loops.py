"""Generated training scripts resume exactly, or are stopped with advice that makes them do so."""

import subprocess
import sys

import pytest

from scripts.harness.daemon import ROOT


@pytest.mark.timeout(1900)
@pytest.mark.parametrize("seeds", ["0:4", pytest.param("4:300", marks=pytest.mark.full)])
def test_generated_scripts(seeds):
    command = [sys.executable, "-m", "tests.torch.loops", seeds]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1800, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
