"""Demo that pangu_mindspore.py runs without a launcher: train, kill a stage, restart and compare every loss."""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

from demonstration import HOME, LOGS, Host, Run, baftd, compare, daemon, echo, kill, resume_result, run_demo

TRAINER = Path(__file__).with_name("pangu_mindspore.py")
GRACE = 1.0
"""Seconds before the surviving stages are killed, as a launcher would do. They would detect the failure only after
MS_CPU_COMM_OP_TIMEOUT, which must be longer than any step.
"""


def demo(args: argparse.Namespace, env: dict[str, str], runs: list[Run]) -> None:
    """Run the demo, raising DemoError if a check fails."""
    steps, stages = args.steps, args.stages
    env = {**env, "GLOG_v": "3", "MS_CPU_COMM_OP_TIMEOUT": "60"}

    def train(title: str, job: str) -> Run:
        options = ["--job", job, "--steps", str(steps), "--layers", str(args.layers), "--width", str(args.width)]
        run = Run(title, [str(TRAINER), *options], [Host(env)] * stages)
        runs.append(run)
        return run

    start = time.monotonic()
    echo(f"1/4  Start a private daemon: snapshots in {env['BAFTD_SHM_DIR']}, checkpoints in {HOME / 'durable'}")
    echo(f"2/4  Train without interruption: {stages} stages, {steps} steps, a snapshot at every step")
    reference = train("uninterrupted", "pangu-uninterrupted")
    reference.wait(300.0)

    echo("3/4  Train again and kill a stage")
    crashed = train("crashed", "pangu")
    complete = kill(crashed, stages // 2, int(steps * 0.6), GRACE)
    echo("      pipeline bubbles measured by the daemon (baftd show --bubbles --job pangu):\n")
    for line in baftd("show", "--bubbles", "--job", "pangu", env=env).splitlines():
        echo(f"      {line}" if line else "")

    echo("4/4  Restart all stages; they agree on the step to resume from")
    restarted = train("resumed", "pangu")
    restarted.wait(300.0)
    first, seconds = resume_result(restarted)
    compare(steps, first, reference, crashed, restarted)
    echo(f"\nsteps lost to the crash   {complete - first}  ({complete} completed, {first} restored)")
    echo(f"restore time              {seconds:.2f} s")
    echo(f"losses                    bit-identical  ({steps - first} after the restart, {complete} before the crash)")
    echo(f"\nFinished in {time.monotonic() - start:.0f} s. Logs are in {LOGS}")


def main() -> int:
    """Run the demo and stop every process that it started."""
    parser = argparse.ArgumentParser(description="Train a small PanGu as a pipeline, kill a stage, restore, compare.")
    parser.add_argument("--steps", type=int, default=60)
    parser.add_argument("--stages", type=int, choices=[2, 3, 4], default=2)
    parser.add_argument("--layers", type=int, default=4)
    parser.add_argument("--width", type=int, default=64)
    args = parser.parse_args()
    if args.steps < 12:
        parser.error("--steps must be at least 12")
    return run_demo(lambda env, runs: demo(args, env, runs), daemon(args.steps))


if __name__ == "__main__":
    sys.exit(main())
