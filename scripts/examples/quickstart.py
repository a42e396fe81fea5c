"""Quickstart demo, run by scripts/quickstart.sh: train, crash, restore, resume and compare every loss.

Starts a private daemon, runs scripts/examples/pipeline_gpt.py as two processes, and stops everything it started. Exits
with 0 only if all losses match the uninterrupted run.
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from pathlib import Path
from statistics import median, stdev

from demonstration import HOME, LOGS, DemoError, Host, Run, baftd, compare, daemon, echo, kill, resume_result, run_demo

TRAINER = Path(__file__).with_name("pipeline_gpt.py")
RANKS = 2
GRACE = 15.0
"""Seconds that the surviving rank gets to detect the failure."""


def train(title: str, job: str, steps: int, env: dict[str, str], *, every: int = 1) -> Run:
    """Start the trainers, with one transformer block per stage to keep the demo short."""
    options = ["--job", job, "--steps", str(steps), "--every", str(every), "--blocks", str(RANKS)]
    return Run(title, [str(TRAINER), *options], [Host(env)] * RANKS)


def overhead(run: Run) -> tuple[float, float, int]:
    """Return the median relative cost of a snapshot, its standard error and the number of samples.

    The run took a snapshot after every second step, and the copy runs during the following step. Each such step is
    compared with the mean of its two neighbors.
    """
    lines = {line.step: line.seconds for line in run.records(RANKS - 1)}
    ratios = [
        lines[step] / ((lines[step - 1] + lines[step + 1]) / 2) - 1
        for step in range(10, max(lines), 2)
        if {step - 1, step, step + 1} <= set(lines)
    ]
    error = 1.2533 * stdev(ratios) / len(ratios) ** 0.5  # standard error of a median
    return median(ratios), error, len(ratios)


def demo(steps: int, env: dict[str, str], runs: list[Run]) -> None:
    """Run the demo, raising DemoError if a check fails."""
    start = time.monotonic()
    echo("1/5  Start a private daemon")
    echo(f"      snapshots:           {env['BAFTD_SHM_DIR']}")
    echo(f"      durable checkpoints: {HOME / 'durable'}")
    echo(f"2/5  Train {steps} steps without interruption, with a snapshot every second step")
    reference = train("uninterrupted", "gpt-uninterrupted", steps, env, every=2)
    runs.append(reference)
    reference.wait(300.0)

    at = int(steps * 0.7)
    echo(f"3/5  Train again and kill a rank (snapshot every step, durable every {steps // 4})")
    crashed = train("crashed", "gpt", steps, env)
    runs.append(crashed)
    complete = kill(crashed, 1, at, GRACE)

    echo("4/5  baftd restore --job gpt")
    restore_start = time.perf_counter()
    plan = baftd("restore", "--job", "gpt", env=env)
    for line in plan.splitlines():
        echo(f"      {line}" if line else "")
    restore_seconds = time.perf_counter() - restore_start

    echo("5/5  Restart the trainers")
    restarted = train("resumed", "gpt", steps, env)
    runs.append(restarted)
    restarted.wait(300.0)
    first, resume_seconds = resume_result(restarted)
    if not re.search(rf"\bstep {first}\b", plan):
        raise DemoError(f"the trainers resumed at step {first}, not at the step that `baftd restore` selected")
    compare(steps, first, reference.losses(), crashed.losses(), restarted.losses())
    cost, error, samples = overhead(reference)
    echo(f"\nsteps lost to the crash   {complete - first}  ({complete} completed, {first} restored)")
    took = f"baftd restore {restore_seconds:.2f} s, resume() {resume_seconds:.2f} s"
    echo(f"restore time              {restore_seconds + resume_seconds:.2f} s  ({took})")
    echo(f"overhead of snapshots     {100 * cost:+.1f} % +- {100 * error:.1f} of a step  (median of {samples} samples)")
    echo(f"losses                    bit-identical  ({steps - first} after the restart, {complete} before the crash)")
    echo("\nThis demo forces a snapshot at every short step. By default, the interval keeps the overhead within 1%.")
    echo(f"Finished in {time.monotonic() - start:.0f} s. Logs are in {LOGS}")


def main() -> int:
    """Run the demo and stop every process that it started."""
    parser = argparse.ArgumentParser(description="Train, crash, restore, resume and compare every loss.")
    parser.add_argument("--steps", type=int, default=80, help="training steps (default: 80)")
    args = parser.parse_args()
    if args.steps < 40:
        parser.error("--steps must be at least 40")
    return run_demo(lambda env, runs: demo(args.steps, env, runs), daemon(args.steps))


if __name__ == "__main__":
    sys.exit(main())
