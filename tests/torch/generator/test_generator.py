"""Generated data pipelines resume exactly or warn truly, and the oracle notices if they do not."""

from __future__ import annotations

import subprocess
import sys

import pytest

from scripts.harness.daemon import ROOT
from tests.torch.generator.cases import Case, Failure, Part
from tests.torch.generator.oracle import INEXACT, NOT_RESUMABLE, UNVERIFIED, History, Logged, Outcome, Step, judge

WITHOUT_TRAINERS = "--front-end batches --front-end epoch_loop --front-end attached --front-end accelerate"


@pytest.mark.sample("quick-regressions")
@pytest.mark.timeout(1900)
@pytest.mark.parametrize(
    "arguments",
    [
        # Seed 149 must seek.
        pytest.param(f"0:16 149 {WITHOUT_TRAINERS} --min-equal 65 --min-seeks 25", id="quick"),
        # Many of these can only warn, so they have no floor.
        pytest.param(f"--regressions {WITHOUT_TRAINERS}", id="quick-regressions"),
        pytest.param("--regressions", id="regressions", marks=pytest.mark.full),
        # Release 0.4.0 has equal batches for 64% of these seeds.
        pytest.param("0:300 --min-equal 72 --min-seeks 40", id="wide", marks=pytest.mark.full),
    ],
)
def test_generated_pipelines(arguments):
    command = [sys.executable, "-m", "tests.torch.generator", *arguments.split()]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=1800, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


PLAIN = Case(0, failures=(Failure(1, "first"),))
POOLED = Case(0, transforms=(Part("pool"),), failures=PLAIN.failures)
EXPECTED = [Step([index], [0.5], None) for index in range(3)]
OTHER_SAMPLE = [*EXPECTED[:2], Step([7], [0.5], None)]


@pytest.mark.parametrize(
    ("case", "steps", "warning", "outcome"),
    [
        (PLAIN, EXPECTED, None, Outcome.EXACT),
        (PLAIN, EXPECTED[:2], None, Outcome.SILENTLY_WRONG),
        (PLAIN, EXPECTED, Logged(1, UNVERIFIED, ""), Outcome.FALSELY_WARNED),
        (PLAIN, OTHER_SAMPLE, Logged(1, INEXACT, ""), Outcome.AVOIDABLE),
        (POOLED, EXPECTED, Logged(1, UNVERIFIED, ""), Outcome.EXACT_UNVERIFIED),
        (POOLED, EXPECTED, Logged(1, INEXACT, ""), Outcome.FALSELY_WARNED),
        (POOLED, EXPECTED, Logged(1, INEXACT, "did not reproduce a batch"), Outcome.EXACT_AFTER_MISMATCH),
        (PLAIN, EXPECTED, Logged(1, INEXACT, "did not reproduce a batch"), Outcome.FALSELY_WARNED),
        (POOLED, EXPECTED, Logged(1, NOT_RESUMABLE, ""), Outcome.FALSELY_WARNED),
        (POOLED, OTHER_SAMPLE, Logged(1, INEXACT, ""), Outcome.WARNED),
        (POOLED, OTHER_SAMPLE, Logged(3, INEXACT, ""), Outcome.SILENTLY_WRONG),
        (POOLED, OTHER_SAMPLE, Logged(1, "slow_replay", ""), Outcome.SILENTLY_WRONG),
        (POOLED, OTHER_SAMPLE, Logged(1, INEXACT, "random transforms differ"), Outcome.FALSELY_WARNED),
        (POOLED, EXPECTED[::-1], Logged(0, INEXACT, ""), Outcome.SILENTLY_WRONG),
    ],
)
def test_oracle(case, steps, warning, outcome):
    history = History(steps, warnings=[warning] if warning else [], resumes=[1])
    assert judge(case, EXPECTED, history).outcome is outcome
