"""Benchmark what incidents cost an unattended job on the simulated site, and whether any of them needs a person.

The job has 3 nodes and 2 spares, 8 ranks of 11 GB per node, and 6 s steps. A start takes 60 to 90 s per rank, and 108 s
of warm-up. As with NCCL, waiting ranks block, and abort after 600 s. A smaller job then meets 200 random incidents.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from _report import Report, make_parser

ROOT = Path(__file__).resolve().parents[2]
COSTS = {
    "crash": (15, "a rank is killed"),
    "lost": (25, "a node loses power"),
    "broken": (25, "a device has an uncorrectable ECC error in every step"),
    "hang": (180, "a rank blocks once, before its collective"),
    "nan": (120, "the weights turn NaN once"),
    "abort": (25, "an ECC error makes NCCL's watchdog abort a rank in every step"),
    "link": (25, "a node's link gives all ranks a hardware error in every step, and that node's first"),
    "late_link": (25 + 198, "that node has the error last, so that the two others are tried first"),
    "device_hang": (180, "a device hangs once, after its host has enqueued the step"),
    "overflow": (300, "the gradients overflow for good behind a loss scaler that starts at 65,536"),
    "blocked_member": (None, "a member's port has been blocked for a minute, and a rank is killed"),
    "blocked_spare": (None, "a spare's port is blocked, and a node loses power"),
    "partition": (None, "two members have not reached each other for a minute, and a rank is killed"),
    "slow_link": (None, "a member's link has run at 100 Mbit/s for a minute, and another node loses power"),
    "stalling_daemon": (None, "a daemon has stalled for 7 s in every 8 for a minute, and a rank is killed"),
    "failing_storage": (None, "a member cannot use the durable tier, and another node loses power"),
    "redis_clock_back": (None, "Redis's clock was set back by an hour, and a node loses power"),
    "hanging_redis": (None, "a rank is killed after Redis has hung for a minute, 5 s before it returns"),
}
COUNTS = {
    "needed_a_person": (0, "how often a baftd run exited, or the job did not recover within an hour"),
    "healthy_nodes_left_evicted": (0, "nodes that were evicted after a recovery, and were neither broken nor flaky"),
    "long_work_interrupted": (0, "restarts during 130 to 300 s of healthy work between two steps"),
    "healthy_nodes_left_set_aside": (None, "likewise for nodes that a trial left as last-choice spares"),
    "flaky_nodes_evicted": (None, "nodes on which transient faults happened to end two attempts in a row"),
    "incidents": (None, "injected incidents"),
    "overlapping_incidents": (None, "those that began before the job had recovered from the previous one"),
}
SERIES = 20
"""Each has ten incidents."""
TIMEOUT = 2000
"""Real seconds for one simulation. The site's own limit is shorter, and gives a better error."""


def measure(logs: Path | None, run: tuple[str, int]) -> dict[str, float]:
    """Run a scenario with a seed, and return its figures. Exit if it violates an invariant of the site."""
    scenario, seed = run
    command = [sys.executable, "-m", "tests.site", scenario, "--seed", str(seed), "--trace"]
    result = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT, check=False)
    if logs is not None:
        (logs / f"{scenario}.{seed}.log").write_text(result.stdout)
    lines = result.stdout.splitlines()
    if result.returncode:
        sys.exit("\n".join([*lines[-25:], f"The simulation has failed. Replay it with: {' '.join(command)}"]))
    return dict(json.loads(next(line for line in lines if line.startswith("figures ")).removeprefix("figures ")))


def main() -> None:
    """Run the benchmark and print the report."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--only", choices=["costs", "series"], help="measure only the costs, or the random incidents")
    parser.add_argument("--seed", type=int, default=0, help="the first seed (default: 0)")
    parser.add_argument("--logs", type=Path, metavar="DIR", help="keep the log of each simulation in this directory")
    options, report = parser.parse_args(), Report("incidents")
    if options.seed < 0:
        parser.error("--seed must be at least 0")
    if options.logs is not None:
        options.logs.mkdir(parents=True, exist_ok=True)
    runs = [(f"cost_of_{name}", options.seed) for name in COSTS if options.only != "series"]
    runs += [("random_incidents", options.seed + number) for number in range(SERIES) if options.only != "costs"]
    totals: dict[str, float] = defaultdict(int)
    with ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:  # virtual time does not depend on the load
        for figures in pool.map(partial(measure, options.logs), runs[:1] if options.quick else runs):
            for name, value in figures.items():
                totals[name] += value
    costs = {f"{name}_extra_s": (goal, f"lost beyond one restart if {how}") for name, (goal, how) in COSTS.items()}
    for name, (goal, how) in [*costs.items(), *COUNTS.items()]:
        if name in totals:
            unit = "s" if name in costs else ""
            report.add(name, (totals[name], 0.0), unit=unit, goal=goal, better="lower", how=f"simulated: {how}")
    report.note(f"Simulated at assumed rates, on default settings with unattended, from seed {options.seed}.")
    report.note("Each cost is one run. One restart is the time that its slowest rank spends on start-up and warm-up.")
    if interrupted := totals.get("crash_interrupted_s"):
        report.note(f"Costs count from the fault. The {interrupted:g} s that its step had run by then are lost too.")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
