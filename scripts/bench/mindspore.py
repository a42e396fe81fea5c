"""Benchmark MindSpore: the training stall of each checkpoint method, and the snapshot overhead in a pipeline.

The methods take turns saving the same network in one process. The pipeline is a larger version of
scripts/examples/pangu_mindspore.py. Its steps with and without a snapshot are compared within one run, as described in
_overhead_analysis.py.
"""

from __future__ import annotations

import statistics
import sys
import tempfile
from importlib import metadata
from pathlib import Path

from _budget import parse_minutes
from _overhead_analysis import Series
from _overhead_run import Job, run_job
from _report import Report, make_parser, median
from _service import Service
from _training import Trainer

if __name__ != "__main__":
    # This directory is on sys.path and the importer wants the MindSpore framework, which is not installed.
    raise ModuleNotFoundError("No module named 'mindspore'", name="mindspore")

DESCRIPTIONS = {
    "baftd": "step() and fence(), with forward and backward passes between them",
    "save_checkpoint": "mindspore.save_checkpoint",
    "async_save_thread": "save_checkpoint with async_save='thread'",
    "async_save_process": "save_checkpoint with async_save='process'",
    "model_checkpoint": "ModelCheckpoint, format='safetensors'",
}


def bench_stalls(report: Report, disk: Path, **sizes: float) -> None:
    """Report `held_ms_<method>`, the stall of each method.

    `sizes` gives the network's width and layers, work (seconds per step), settle (warm-up steps), rounds
    and, optionally, seconds, which replaces rounds as the limit.
    """
    with Service(durable=disk) as service, tempfile.TemporaryDirectory(prefix="baftd-bench-", dir=disk) as scratch:
        trainer = Trainer(service, script="ranks/mindspore_stall.py", scratch=scratch, **sizes)
        try:
            for line in trainer.lines():
                size = f"{line['nbytes'] / 1e6:.0f} MB of parameters and optimizer state"
                for name, seconds in line["stalls"].items():
                    report.add(
                        f"held_ms_{name}", median([1e3 * each for each in seconds]), unit="ms", goal=None,
                        better="lower", how=f"{DESCRIPTIONS[name]}; {size}",
                    )  # fmt: skip
        finally:
            trainer.close()


def bench_pipeline(
    report: Report, disk: Path, name: str, *, width: int, device: float, seconds: float, settle: int
) -> None:
    """Report `overhead_<name>_percent` and the stall per snapshot.

    `device` is the simulated accelerator time of a micro-batch's forward pass, in seconds; backward takes twice as
    long. With 0, only the CPU computes.
    """
    settings = {"interval": "auto", "overhead_probe": "2 steps"}
    length = 1 if device else 8  # short sequences give a large state relative to the step time
    spec = {"width": width, "layers": 4, "length": length, "device": device}
    job = Job("pangu", 2, spec, seconds, settings=settings, script="ranks/mindspore_pipeline.py")
    record = run_job(job, disk)
    series = Series.from_ranks(record.ranks, settle)
    pacing = record.pacing[-1]
    overhead = series.baftd_overhead(pacing.interval)
    step, scatter = series.baseline()
    state = record.ranks[0]["state"] / 1e6
    counts = {mode: series.modes.count(mode) for mode in sorted(set(series.modes))}
    report.note(
        f"overhead_{name}_percent: step {step * 1e3:.0f} ms, control steps vary by {scatter:.1%}, steps {counts}, "
        f"{series.dropped} dropped; strategy {pacing.rung}, interval {pacing.interval}: {pacing.why}"
    )
    if series.stall_ms:
        report.add(f"held_ms_{name}", median(series.stall_ms), unit="ms", goal=1.0, better="lower",
                   how=f"training stall per snapshot of {state:.0f} MB, in step() and fence()")  # fmt: skip
    if overhead is None:
        report.note(f"overhead_{name}_percent: too few clean steps; run longer or on a quieter machine")
        return
    where = "simulated accelerator" if device else "both cores busy"
    how = f"2 stages 1F1B, {where}, {state:.0f} MB per stage, interval {pacing.interval}, n={overhead.samples}"
    # The comparison cannot see the time that steps without a snapshot spend in baftd.
    standby = max(
        statistics.median(one["call_seconds"] for one in rank["steps"][settle:] if one["mode"] == "none")
        for rank in record.ranks
    )
    total = (overhead.value * step + 100 * standby) / (step - standby), overhead.error
    how += f"; includes {standby * 1e3:.2f} ms at every step"
    report.add(f"overhead_{name}_percent", total, unit="%", goal=1.0, better="lower", how=how)


def main() -> None:
    """Run the benchmark and print the report. A missed goal does not change the exit code."""
    parser = make_parser(__doc__ or "")
    parser.add_argument("--disk", type=Path, default=Path("/var/tmp"), help="directory for checkpoint files")
    parser.add_argument(
        "--minutes",
        type=parse_minutes,
        help="time to spend on the --only part, or else on each pipeline (default: 4.5)",
    )
    parser.add_argument("--only", choices=["held", "pipeline", "busy_pipeline"], help="run only this part")
    options = parser.parse_args()
    quick: bool = options.quick
    report = Report("mindspore")
    try:
        report.note(f"MindSpore {metadata.version('mindspore')}")
    except metadata.PackageNotFoundError:
        sys.exit("MindSpore is not installed. In the baftd checkout, run: pip install '.[mindspore]'")
    if options.only in (None, "held"):
        small = {"width": 128, "layers": 2, "work": 0.05, "settle": 6, "rounds": 2}
        large = {"width": 1024, "layers": 12, "work": 1.0, "settle": 16, "rounds": 12}
        if options.only and options.minutes:
            large["seconds"] = 60 * options.minutes
        bench_stalls(report, options.disk, **(small if quick else large))
    for name, device in (("pipeline", 0.08), ("busy_pipeline", 0.0)):
        if options.only in (None, name):
            seconds = 8.0 if quick else 60 * (options.minutes or 4.5)
            bench_pipeline(
                report, options.disk, name, width=64 if quick else 512, device=0.01 if quick and device else device,
                seconds=seconds, settle=4 if quick else 30,
            )  # fmt: skip
    if quick:
        report.note("--quick is a smoke test; these results are not meaningful")
    report.print(as_json=options.json)


if __name__ == "__main__":
    main()
