"""Cluster demo, run by cluster.sh: eight ranks on four nodes survive the loss of a rank, a daemon, Redis and all ranks.

After each failure the job resumes from the last committed step, and every loss matches an uninterrupted run.
"""

from __future__ import annotations

import json
import os
import secrets
import signal
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from demonstration import LOGS, DemoError, Host, Run, echo, kill, resume_result, run_demo
from nodes import Nodes, start_nodes

TRAINER = Path(__file__).with_name("cluster_job.py")
NAMES = ("node-a", "node-b", "node-c", "node-d")
GRACE = 5.0
"""Seconds that the surviving ranks get to detect a dead rank."""
FOREVER = 1_000_000
"""Step count for runs that will be killed."""


def train(title: str, steps: int, hosts: Sequence[Host], runs: list[Run], job: str = "cluster") -> Run:
    """Start all ranks, as a launcher would on each node."""
    attempt = {"BAFTD_INCARNATION": secrets.token_hex(16)}  # not needed under torchrun and other launchers
    hosts = [replace(host, env=host.env | attempt) for host in hosts]
    runs.append(Run(title, [str(TRAINER), "--steps", str(steps), "--job", job], hosts))
    return runs[-1]


def wait_committed(nodes: Nodes, run: Run, node: str, step: int) -> int:
    """Wait until `node` reports a commit of `step` or later, and return the committed step."""
    deadline = time.monotonic() + 60
    while (found := nodes.committed_step(node, "cluster")) < step:
        if time.monotonic() > deadline or run.processes[0].poll() is not None:
            raise DemoError(f"expected {node} to commit step {step}, but its newest committed step is {found}")
        time.sleep(0.1)
    return found


def completed_steps(run: Run) -> int:
    """Return the number of steps that all ranks have completed."""
    return min(lines[-1].step + 1 if (lines := run.records(rank)) else 0 for rank in range(run.ranks))


def kill_all(run: Run) -> int:
    """Send SIGKILL to all ranks and return the number of completed steps."""
    for process in run.processes:
        process.kill()
    for process in run.processes:
        process.wait()
    echo(f"      kill -9 of all {run.ranks} ranks after step {completed_steps(run)}")
    return completed_steps(run)


def check_resumed(run: Run, complete: int) -> int:
    """Print and return the step that `run` resumed from, which must not exceed the `complete` steps."""
    run.wait_for_step(0, 60.0)
    first, seconds = resume_result(run)
    if not 0 < first <= complete:
        raise DemoError(f"expected to resume from a step between 1 and {complete}, got {first}")
    echo(f"      restarted: resumed from step {first} in {seconds:.2f} s (steps lost: {complete - first})")
    return first


def demo(nodes: Nodes, runs: list[Run]) -> None:
    """Run the demo, raising DemoError if a check fails."""
    start = time.monotonic()
    a, b, c, d = nodes.hosts
    spread = nodes.ranks(a, b, c, d)
    network = "one network namespace each" if spread[0].prefix else "all on loopback"
    echo(f"1/6  Start four nodes ({network}) and Redis at {nodes.redis.address}; train on eight ranks")
    run = train("initial", FOREVER, spread, runs)

    echo("2/6  Kill one rank, then restart all ranks")
    complete = kill(run, 5, 30, GRACE)
    echo("      baftd restore --job cluster, run on another node:")
    for line in nodes.baftd(d, "restore", "--job", "cluster").splitlines():
        echo(f"        {line}")
    run = train("after rank failure", FOREVER, spread, runs)
    first = check_resumed(run, complete)

    echo("3/6  Kill a daemon: training continues, and a new daemon reopens the snapshots in memory")
    run.wait_for_step(first + 20, 60.0)
    pid = json.loads(nodes.baftd(b, "status", "--json"))["pid"]
    os.kill(pid, signal.SIGKILL)
    at = completed_steps(run)
    run.wait_for_step(at + 10, 60.0)
    echo(f"      kill -9 {pid} ({b}) after step {at}; training has reached step {completed_steps(run)}")
    nodes.baftd(b, "start")  # It comes back by itself, so this only waits for it.
    echo(f"      it is back; step {wait_committed(nodes, run, b, completed_steps(run))} is committed on all nodes")
    complete = kill_all(run)
    run = train("after daemon failure", FOREVER, spread, runs)
    first = check_resumed(run, complete)

    echo("4/6  Kill Redis and restart it empty: training continues, and the daemons republish their state")
    run.wait_for_step(first + 20, 60.0)
    pid = nodes.redis.kill_and_wipe()
    at = completed_steps(run)
    run.wait_for_step(at + 10, 60.0)
    echo(f"      kill -9 {pid} after step {at}; step {completed_steps(run)} completed without it")
    if (outage := json.loads(nodes.baftd(c, "status", "--json")).get("coordinator_away")) is not None:
        echo(f"      baftd status: degraded, the coordinator has been unreachable for {outage:.1f} s")
    nodes.redis.start()
    echo(f"      Redis restarted; step {wait_committed(nodes, run, c, completed_steps(run))} is committed on all nodes")
    complete = kill_all(run)

    echo("5/6  Restart every rank on a different node: each shard is fetched from its previous node")
    steps = complete + 40
    run = train("after Redis failure", steps, nodes.ranks(b, c, d, a), runs)
    check_resumed(run, complete)
    run.wait(300.0)

    echo(f"6/6  Train {steps} steps without interruption, as the reference")
    reference = train("uninterrupted", steps, spread, [], job="uninterrupted")
    runs.append(reference)
    reference.wait(300.0)
    compare(steps, reference, runs[:-1])
    echo(f"\nFinished in {time.monotonic() - start:.0f} s. Logs are in {LOGS}")


def compare(steps: int, reference: Run, others: Sequence[Run]) -> None:
    """Check that every loss of the interrupted runs equals that of the reference run."""
    expected = reference.losses()
    if sorted(expected) != list(range(steps)) or max(others[-1].losses()) != steps - 1:
        raise DemoError("some steps have no logged loss")
    echo("\n      run                     steps            last loss  compared with the reference")
    for run in others:
        losses = run.losses()
        different = [step for step, loss in losses.items() if loss != expected[step]]
        last = float.fromhex(losses[max(losses)])
        verdict = f"{len(different)} DIFFERENT" if different else "bit-identical"
        echo(f"      {run.title:20} {min(losses) + 1:4} to {max(losses) + 1:4}  {last:14.10f}  {verdict}")
        if different:
            raise DemoError(f"losses differ from the reference at steps {different[:10]}")


def main() -> int:
    """Run the demo and stop every process that it started."""
    return run_demo(demo, start_nodes(NAMES, 200, {"BAFTD_INTERVAL": "4 steps"}, isolate=True))


if __name__ == "__main__":
    sys.exit(main())
