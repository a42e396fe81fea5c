"""Benchmark a job of real size on the simulated reference site: 4 nodes, each with 8 device ranks of 48 GB.

The job trains with default settings, and then every process receives SIGTERM. All rates are assumptions.
That job is a stress test. For one like the published ones, pass --shard-gb 11 --step-seconds 6 --devices-share-memory.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
from pathlib import Path

from _report import Report, make_parser

ROOT = Path(__file__).resolve().parents[2]
FIGURES = {
    "commit_gap_steps": (3, "the most steps between two commits, once all slots are pinned"),
    "wasted_snapshots_percent": (2, "the ranks' snapshots that never committed, from the first step on"),
    "startup_stall_s": (10, "all training time lost from resume() to the middle of the run"),
    "first_commit_s": (90, "from the end of the first step to the first commit"),
    "preempt_durable_s": (50, "from SIGTERM until the last step is durable"),
    "replication_s": (20, "mean from start to peer commit, after the two rounds that allocate"),
    "at_risk_s": (45, "mean age of the newest replicated or durable step, once there is one"),
    "commit_gap_mean_steps": (None, "mean steps between two commits, once all slots are pinned"),
    "commit_gap_startup_steps": (None, "the most steps without a commit before that"),
    "commit_gap_durable_steps": (None, "the most steps between commits during a scheduled durable write, or 0"),
    "slots_ready_s": (None, "from the first step until all slots are pinned, at most half of the run"),
    "longest_stall_s": (None, "the most time lost in one step"),
    "replication_max_s": (None, "the longest replication, including the first two"),
    "missed_steps": (None, "steps after start-up that have no commit, apart from those left out to measure the cost"),
    "interval_steps": (None, "mean steps between two snapshots in the second half of the run"),
    "overhead_percent": (None, "training time lost in the second half of the run"),
    "peak_memory_ratio": (None, "slots, replicas and parity of the fullest node, divided by its state"),
    "plan_interval_ratio": (None, "the prediction of baftd plan divided by interval_steps; the goal is 0.75 to 1.25"),
    "plan_at_risk_ratio": (None, "likewise for at_risk_s"),
    "plan_final_save_ratio": (None, "likewise for preempt_durable_s"),
    "plan_memory_ratio": (None, "likewise for peak_memory_ratio"),
}
"""The goal on the reference site with `bulk_tls = false`, and the definition."""
UNITS = {"steps": "steps", "percent": "%", "s": "s", "ratio": ""}
QUICK = {"nodes": 2, "ranks_per_node": 2, "shard_gb": 4, "seconds": 60}
PROCESSES = {"nodes": 2, "seconds": 270}


def positive(text: str) -> float:
    """Parse a positive number."""
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError(f"expected a positive number, got {text}")
    return float(text)


def count(text: str) -> int:
    """Parse a positive integer."""
    positive(text)
    return int(text)


def setting(text: str) -> tuple[str, str]:
    """Parse NAME=VALUE."""
    name, value = text.split("=", 1)
    return name, value


def parse_options() -> argparse.Namespace:
    """Parse the command line. The options that describe the site are the fields of `Measurement`."""
    parser = make_parser(__doc__ or "")
    add = parser.add_argument
    add("--processes", action="store_true", help="use real processes in real time, by default on 2 nodes for 270 s")
    add("--nodes", type=count, help="number of nodes (default: 4)")
    add("--ranks-per-node", type=count, help="ranks on each node (default: 8)")
    add("--shard-gb", type=positive, help="GB of state per rank (default: 48)")
    add("--step-seconds", type=positive, help="time of a step; the ranks' ends spread over a fifth of it (default: 3)")
    add("--network-gbit", type=positive, help="Gb/s of each node's link (default: 200)")
    add("--seconds", type=positive, help="time from the first step to SIGTERM (default: 900)")
    add("--memory-ratio", type=positive, help="memory_limit as a multiple of a node's state (default: no limit)")
    add("--devices-share-memory", action="store_true", help="charge the devices' copies to the node's memory bandwidth")
    add("--set", type=setting, action="append", default=[], metavar="NAME=VALUE", help="change a setting of baftd")
    add("--seed", type=int, default=0, help="seed of the simulation (default: 0)")
    add("--log", type=os.path.abspath, help="keep the log of all processes in this file")
    options = parser.parse_args()
    if options.processes and options.devices_share_memory:
        parser.error("--devices-share-memory cannot be used with --processes, whose devices have their own clocks")
    return options


def main() -> None:
    """Run the benchmark and print the report."""
    options, report = parse_options(), Report("real_size")
    given = {name: value for name, value in vars(options).items() if value and name not in ("json", "quick", "set")}
    site = (QUICK if options.quick else PROCESSES if options.processes else {}) | given
    command = [sys.executable, "-m", "tests.site.measure", json.dumps(site | {"settings": dict(options.set)})]
    run = json.loads(subprocess.check_output(command, cwd=ROOT, timeout=1000 + site.get("seconds", 0)))
    for name, value in run["figures"].items():
        (goal, how), unit = FIGURES[name], UNITS[name.rpartition("_")[2]]
        report.add(name, (value, 0.0), unit=unit, goal=goal, better="lower", how=f"simulated: {how}")
    report.note(f"Simulated at assumed rates, in one run with seed {options.seed}: {run['site']}.")
    if options.processes:
        report.note("Real processes slept for the time of each pass. Other load on this machine counts as stalls.")
    if not run["is_reference"]:
        report.note("The goals are those of the reference site, from which this run differs.")
    if math.inf in run["figures"].values():
        report.note("An infinite value means that the event did not happen during the run.")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
