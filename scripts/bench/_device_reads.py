"""Measure what a script's reads lose behind a snapshot's copy, and how soon status shows such a cost."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from math import hypot
from pathlib import Path

from _report import Report, mean
from _service import ROOT, Service

RANK_PROGRAM = Path(__file__).with_name("ranks") / "device_reads.py"
STEP_SECONDS = 6.0
STARTUP_STEPS = 3
HIDDEN_COST = 0.07


def time_steps(method: str, step_seconds: float, steps: int, gaps: str = "auto") -> tuple[float, float]:
    """Return the mean seconds of a step at a fixed interval of one, and their standard error."""
    with Service(durable=Path(tempfile.gettempdir()), settings={"device_copy_gaps": gaps}) as service:
        command = [sys.executable, str(RANK_PROGRAM), method, str(step_seconds), str(STARTUP_STEPS), str(steps)]
        done = subprocess.run(command, env=service.environ, capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise RuntimeError(f"the rank failed with exit code {done.returncode}:\n{done.stderr[-4000:]}")
    return mean(json.loads(done.stdout.splitlines()[-1]))


def find_noticed_steps(seeds: int, noise: float) -> list[float]:
    """Return for each seed the step at which the governor first reports a hidden cost, in virtual time."""
    arguments = map(str, (STEP_SECONDS, HIDDEN_COST, noise, seeds))
    command = [sys.executable, "-m", "tests.scheduling.hidden_cost", *arguments]
    return list(json.loads(subprocess.check_output(command, cwd=ROOT, timeout=600)))


def bench_reads(report: Report, *, quick: bool) -> None:
    """Report the true overhead with and without gaps, and the step at which a hidden cost is noticed."""
    step_seconds, steps, seeds = (1.0, 2, 1) if quick else (STEP_SECONDS, 10, 20)
    plain, plain_error = time_steps("plain", step_seconds, steps)
    for name, gaps, goal in (("reads_overhead_percent", "auto", 1), ("reads_overhead_percent_no_gaps", "false", None)):
        seconds, error = time_steps("baftd", step_seconds, steps, gaps)
        overhead = 100 * (seconds / plain - 1), 100 * hypot(error, plain_error) / plain
        how = (
            f"simulated: {steps} steps of {step_seconds:g} s with device_copy_gaps={gaps}, against as many without "
            "baftd; each has 32 reads and a snapshot whose copy takes 7% of it"
        )
        report.add(name, overhead, unit="%", goal=goal, better="lower", how=how)

    for name, noise, goal in (("hidden_cost_noticed_step", 0.01, 100), ("hidden_cost_noticed_step_noisy", 0.03, None)):
        noticed = find_noticed_steps(seeds, noise)
        how = (
            f"virtual time: the real governor and a modeled cost of 7%, with step times that vary by {noise:.0%}; "
            f"the worst of {seeds} seeds, whose median is {statistics.median(noticed):g}"
        )
        report.add(name, (max(noticed), 0.0), unit="steps", goal=goal, better="lower", how=how)
