"""MindSpore quickstart, run by `scripts/quickstart.sh mindspore`: train PanGu on two nodes and replace one of them.

Runs the unmodified pangu_ascend.py under `baftd run` and msrun. scripts/harness/auto_parallel executes its graphs on
CPUs. It ends with the share of bytes that `launch_callback` copied in pipeline bubbles, and a picture of the trace.
Exits with 0 only if all losses match an uninterrupted run without the callback.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from statistics import fmean
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[2]))

import numpy as np
from demonstration import HOME, LOGS, DemoError, compare, echo, run_demo
from nodes import Nodes, start_nodes
from plot_trace import copied_bytes, plot

from baft_mindspore._launch.build import build_library
from baftd.errors import Degraded
from baftd.settings import Settings
from baftd.text.display import format_bytes
from baftd.tools.selftest.decision import decide
from scripts.harness import auto_parallel
from scripts.harness.auto_parallel.build import find_mindspore

TRAINER = Path(__file__).resolve().with_name("pangu_ascend.py")
MODEL = "--width 32 --layers 2 --heads 2 --length 16 --micro-batches 2 --learning-rate 0.003"
NODES, REPLACEMENT = ("node-a", "node-b"), "node-c"
TIMEOUT = 600.0
"""Seconds that a job may go without finishing a step, including its imports and compilation."""

SETUP = """\
Real:      the training script for Ascend, msrun, MindSpore's partitioning of the graph, baftd and Redis.
Replaced:  CPUs run the graph, with stand-ins for HCCL, the overflow status and the device's data queue.
           Snapshots therefore copy host memory. A node is a set of processes and directories on this machine.
"""


class Job:
    """A job with one pipeline stage on each of two nodes, which all run the same command."""

    def __init__(self, nodes: Nodes, name: str, steps: int, ranks_per_node: int, *, launch_callback: str) -> None:
        """`launch_callback` is the value of that setting."""
        self.nodes, self.name, self.steps = nodes, name, steps
        self.launcher = f"run --job {name} --nnodes 2 -- msrun --local_worker_num {ranks_per_node}"
        self.options = f"--job {name} --steps {steps} --tensor-parallel {min(2, ranks_per_node)} {MODEL}"
        self._loss_ranks = range(ranks_per_node, 2 * ranks_per_node)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        threads = 1 if launch_callback == "false" else 2
        try:
            self._env = auto_parallel.environment(nodes.directories.run / name, timeout=TIMEOUT, threads=threads)
        except (OSError, RuntimeError) as error:
            hint = "" if shutil.which("g++") else ". As root: apt-get install g++"
            raise DemoError(f"cannot compile the stand-ins for Ascend: {error}{hint}") from error
        self._env |= {
            "PATH": f"{Path(sys.executable).parent}:{os.environ.get('PATH', os.defpath)}",  # for msrun and its `python`
            "BAFTD_LAUNCH_CALLBACK": launch_callback,
            "MS_DEV_RUNTIME_CONF": "new_pipeline:False",  # or one thread of each rank would spin on a core
            "OMP_NUM_THREADS": "1",
        }

    def start(self, *nodes: str) -> None:
        """Start the command on these nodes."""
        arguments = [*self.launcher.split(), str(TRAINER), *self.options.split()]
        for node in nodes:
            self._processes[node] = self.nodes.spawn(node, arguments, self._env, self._log(node, "run"))

    def output(self, node: str, log: str = "run") -> str:
        """Return what `baftd run`, or a process such as "worker_0", has printed on a node."""
        path = self._log(node, log)
        return path.read_text(errors="replace") if path.exists() else ""

    def losses(self, node: str) -> dict[int, str]:
        """Return the losses that the last stage has printed on a node, in hexadecimal, by zero-based step.

        Each rank prints the loss of its part of the batch. Their mean has double precision, so no bit is rounded off.
        """
        parts: dict[int, list[float]] = {}
        for rank in self._loss_ranks:
            # LossMonitor prints enough digits to identify a float32, and counts each sink of one step as an epoch.
            lines = re.findall(r"epoch: (\d+) step: 1, loss is ([-+.e\d]+)", self.output(node, f"worker_{rank}"))
            for step, loss in lines:
                parts.setdefault(int(step) - 1, []).append(float(np.float32(loss)))
        return {step: fmean(losses).hex() for step, losses in parts.items() if len(losses) == len(self._loss_ranks)}

    def last_stage(self) -> str:
        """Return the live node that has printed losses, or any live node before the first step."""
        return max(self._live(), key=lambda node: len(self.losses(node)))

    def finish(self) -> dict[int, str]:
        """Wait until the command has succeeded on all live nodes, and return the losses of its last attempt."""
        self.wait_until(lambda: all(process.poll() == 0 for process in self._live().values()), "its end")
        return self.losses(self.last_stage())

    def wait_until(self, done: Callable[[], bool], what: str) -> None:
        """Print some losses until `done()`. Raise DemoError if the job fails, stalls or ends first."""
        seen, deadline = set(self.losses(self.last_stage())), time.monotonic() + TIMEOUT
        while True:
            codes = {node: process.poll() for node, process in self._live().items()}
            losses = self.losses(self.last_stage())
            for step in sorted(losses.keys() - seen):
                if not seen or (step + 1) % (self.steps // 4) == 0:
                    echo(f"      step {step + 1:4}   loss {float.fromhex(losses[step]):.4f}")
                seen.add(step)
                deadline = time.monotonic() + TIMEOUT
            if done():
                return
            for node, code in codes.items():
                if code:
                    tail = self.output(node)[-2000:]
                    raise DemoError(f"`baftd run` exited with {code} on {node}; see {LOGS / self.name}\n{tail}")
            if None not in codes.values() or time.monotonic() > deadline:
                raise DemoError(f"job {self.name} stopped before {what}; see {LOGS / self.name}")
            time.sleep(0.1)

    def _live(self) -> dict[str, subprocess.Popen[bytes]]:
        return {node: process for node, process in self._processes.items() if node in self.nodes.hosts}

    def _log(self, node: str, name: str) -> Path:
        return LOGS / self.name / node / f"{name}.log"


def build_callback() -> bool:
    """Compile and test the launch callback, as the first rank otherwise would. Return whether it works."""
    try:
        build_library(find_mindspore(), metadata.version("mindspore"), os.environ)
    except Degraded as error:
        echo(f"      continuing without `launch_callback`: {error.message} {error.hint}")
        return False
    return True


def choose_setting() -> str:
    """Return the default of `launch_callback` if that turns the callback on here. Otherwise force it, and say so."""
    decision = decide(Settings(), os.environ)
    if decision.is_on:
        return "auto"
    text = (
        f"this demo forces the callback, because ranks that share a few cores cannot measure its cost. By default it "
        f"is off here, because {decision.reason}. On Ascend, `baftd run` tests it and needs no variable"
    )
    echo(textwrap.fill(text, 110, initial_indent=" " * 6, subsequent_indent=" " * 6))
    return "true"


def show_bubbles(trace: dict[str, Any]) -> None:
    """Print the share of bytes that were copied in bubbles, and write the trace and its picture."""
    (HOME / "trace.json").write_text(json.dumps(trace))
    inside, total = copied_bytes(trace)
    if not total:
        raise DemoError(f"the trace has no snapshot copies; see {LOGS}")
    (HOME / "bubbles.svg").write_text(plot(trace), encoding="utf-8")
    steps = "steps {first_step} to {last_step}".format(**trace["otherData"])
    state = f"{format_bytes(total)} of weights and optimizer state"
    echo(f"copied in bubbles         {inside / total:.1%}  (of {state} in {steps})")
    echo(f"picture of two steps      {HOME / 'bubbles.svg'}")
    echo(f"trace                     {HOME / 'trace.json'}  (for https://ui.perfetto.dev)")


def train_half(job: Job) -> None:
    """Wait until half of the steps are trained, and a snapshot is on both nodes."""
    job.wait_until(lambda: bool(job.losses(job.last_stage())), "its first step")
    node = job.last_stage()
    job.wait_until(lambda: job.nodes.committed_step(node, job.name, "peer") > 0, "a snapshot was replicated")
    job.wait_until(lambda: len(job.losses(node)) >= job.steps // 2, "half of its steps")


def lose_node(job: Job) -> dict[int, str]:
    """Destroy the node of the last stage, and return the losses that it had printed."""
    victim = job.last_stage()
    killed = job.nodes.destroy(victim)
    losses = job.losses(victim)
    if len(losses) == job.steps:
        raise DemoError("the job finished before its node was destroyed. Pass a larger --steps.")
    echo(f"      destroyed {victim} after step {len(losses)}: killed {killed} processes, deleted its memory and disk")
    (survivor,) = job.nodes.hosts
    job.wait_until(lambda: "Restart 1" in job.output(survivor), f"{survivor} noticed the loss")
    echo(f"      {survivor} has noticed the loss, stopped its ranks, and waits for another node")
    return losses


def demo(nodes: Nodes, steps: int, ranks_per_node: int) -> None:
    """Run the demo, raising DemoError if a check fails."""
    start = time.monotonic()
    echo(SETUP)
    echo(f"1/5  Start Redis at {nodes.redis.address} and daemons on {' and '.join(NODES)}; compile the stand-ins")
    reference = Job(nodes, "uninterrupted", steps, ranks_per_node, launch_callback="false")
    echo("      compile the launch callback, with which baftd copies while a pipeline stage waits for another")
    has_callback = build_callback()
    setting = choose_setting() if has_callback else "false"
    job = Job(nodes, "pangu", steps, ranks_per_node, launch_callback=setting)

    echo(f"2/5  Train {steps} steps without interruption: 2 pipeline stages on {2 * ranks_per_node} ranks")
    echo("      each launch first imports MindSpore and compiles the graph")
    reference.start(*NODES)
    expected = reference.finish()

    echo("3/5  Train again with a snapshot at every step, and destroy a node. Each node runs:")
    if setting == "true":
        echo("      export BAFTD_LAUNCH_CALLBACK=true")
    echo(f"      baftd {job.launcher} {TRAINER.name} \\\n          {job.options}")
    job.start(*NODES)
    train_half(job)
    trace = dict(nodes.trace(job.name, steps // 4))  # in the first steps, baftd only measures the bubbles
    before = lose_node(job)

    echo(f"4/5  Start the empty {REPLACEMENT}, and run `baftd restore --job {job.name}` there")
    nodes.add(REPLACEMENT)
    plan = nodes.baftd(REPLACEMENT, "restore", "--job", job.name)
    echo(textwrap.indent(plan.rstrip(), " " * 6))

    echo(f"5/5  Run the same training command on {REPLACEMENT}")
    job.start(REPLACEMENT)
    after = job.finish()
    first, complete = min(after, default=steps), len(before)
    if not re.search(rf"restore plan for job {job.name}: step {first}\b", plan):
        raise DemoError(f"the trainers resumed at step {first}, not at the step that `baftd restore` selected")
    compare(steps, first, expected, before, after)
    echo(f"\nsteps lost with the node  {complete - first}  ({complete} completed, {first} restored)")
    echo(f"losses                    bit-identical  ({steps - first} after the restart, {complete} before the crash)")
    if has_callback:
        show_bubbles(trace)
    else:
        echo("copied in bubbles         nothing, because `launch_callback` is unavailable: see step 1")
    echo(f"\nFinished in {time.monotonic() - start:.0f} s. Logs are in {LOGS}")


def main() -> int:
    """Run the demo and stop every process that it started."""
    parser = argparse.ArgumentParser(description="Train PanGu on two nodes, replace one and compare every loss.")
    parser.add_argument("--steps", type=int, default=200, help="training steps (default: 200)")
    parser.add_argument(
        "--ranks-per-node", type=int, choices=[1, 2, 4], default=2,
        help="1 is a plain pipeline, 2 adds tensor parallelism, and 4 also data parallelism (default: 2)",
    )  # fmt: skip
    args = parser.parse_args()
    if args.steps < 100:
        parser.error("--steps must be at least 100")
    # The default of 2 s between replications suits steps of seconds. These take milliseconds.
    cluster = start_nodes(NODES, args.steps, {"BAFTD_COPIES_EVERY": "100 ms"})
    return run_demo(lambda nodes, _: demo(nodes, args.steps, args.ranks_per_node), cluster)


if __name__ == "__main__":
    sys.exit(main())
