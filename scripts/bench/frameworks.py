"""Benchmark the training stall per save in Transformers, Lightning and DCP, with and without baftd, on distilgpt2.

Trainer and Lightning each run three times: without checkpoints, with their own, and with baftd. Both methods save at
every step. A step's stall is its time outside forward, backward and the optimizer's arithmetic, minus the median of
that time without checkpoints. The DCP backends take turns in one process.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from _report import Report, make_parser, median, ratio
from _service import Service
from _training import Trainer

GOAL = 1 / 20


def run_rank(service: Service, script: str, disk: Path, **spec: object) -> dict[str, Any]:
    """Run a script of `ranks/` with a scratch directory on `disk`, and return its result."""
    with tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk) as directory:
        trainer = Trainer(service, script=f"ranks/{script}", directory=directory, **spec)
        try:
            (result,) = trainer.lines()
        finally:
            trainer.close()
    return result


def add_stall(report: Report, name: str, seconds: Sequence[float], how: str) -> None:
    """Report the median of a series of stalls, with its mean in the description."""
    stalls = [1000 * value for value in seconds]
    how = f"{how}; mean {statistics.mean(stalls):.1f} ms"
    report.add(name, median(stalls), unit="ms", goal=None, better="lower", how=how)


def bench_framework(report: Report, framework: str, disk: Path, *, rounds: int, quick: bool) -> None:
    """Report the stall of a framework's own checkpointing and of baftd."""
    # The first steps create the optimizer state, and baftd's first snapshots allocate its slots.
    warm_up = {"none": 2, "own": 2, "baftd": 2 if quick else 8}
    idle = {}
    for method, skipped in warm_up.items():
        with Service(durable=disk) as service:
            steps = skipped + (max(3, rounds // 4) if method == "none" else rounds)
            spec = {"framework": framework, "method": method, "steps": steps, "tiny": quick}
            result = run_rank(service, "framework_stall.py", disk, **spec)
        idle[method] = result["idle"][skipped:]
    first_snapshot = result["idle"][1]
    base = statistics.median(idle["none"])
    own, ours = ([value - base for value in idle[method]] for method in ("own", "baftd"))
    add_stall(report, f"{framework}_own_ms", own, "stall per save with the framework's own checkpointing")
    add_stall(report, f"{framework}_baftd_ms", ours, "stall per snapshot with baftd")
    for name, average in (("stall_ratio", statistics.median), ("mean_stall_ratio", statistics.mean)):
        how = f"baftd / own, {average.__name__}s"
        report.add(f"{framework}_{name}", ratio(ours, own, average), unit="", goal=GOAL, better="lower", how=how)
    report.note(f"{framework}: baftd's first step, which registers the tensors, stalled {first_snapshot:.1f} s")


def bench_dcp(report: Report, disk: Path, *, rounds: int, quick: bool) -> None:
    """Report the stall of `dcp.async_save` to the file system and to baftd."""
    with Service(durable=disk) as service:
        stalls = run_rank(service, "dcp_stall.py", disk, rounds=rounds, tiny=quick)
    own, ours = stalls["file_system"], stalls["baftd"]
    add_stall(report, "dcp_own_ms", own, "async_save to the file system with a reused DefaultStager")
    add_stall(report, "dcp_baftd_ms", ours, "async_save to baftd")
    report.add("dcp_stall_ratio", ratio(ours, own), unit="", goal=1, better="lower", how="baftd / own")


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for the checkpoints")
    parser.add_argument("--only", choices=["transformers", "lightning", "dcp"], help="run only this part")
    options = parser.parse_args()
    report = Report("frameworks")
    rounds = 3 if options.quick else 24
    for framework in ("transformers", "lightning"):
        if options.only in (None, framework):
            bench_framework(report, framework, options.disk, rounds=rounds, quick=options.quick)
    if options.only in (None, "dcp"):
        bench_dcp(report, options.disk, rounds=rounds, quick=options.quick)
    if options.quick:
        report.note("--quick is a smoke test on a tiny model; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
