"""Benchmark what a restart spends on its data and its first step.

Each resume is a new process, forked after the imports, with a real daemon. The dataset is shuffled, applies a random
transform and takes 5 ms per batch, which is a sleep. The model is one small layer, so that loading it hides nothing.
"""

from __future__ import annotations

import contextlib
import statistics
import tempfile
from functools import partial

import _restart_compile
from _report import Report, interleave, make_parser, median, ratio
from _service import ROOT

from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.zygote import Zygote

PROGRAM = "resumed_loader"
TIMEOUT = 900.0


def run(zygote: Zygote, dirs: RunDirs, *arguments: object) -> float:
    """Run ranks/resumed_loader.py, and return the figure that it prints."""
    with tempfile.TemporaryFile() as log:
        environ = {**dirs.environ(), "OMP_NUM_THREADS": "1"}
        rank = zygote.start(PROGRAM, list(map(str, arguments)), env=environ, cwd=dirs.base, stdout=log, stderr=log)
        code = rank.wait(TIMEOUT)
        log.seek(0)
        output = log.read().decode(errors="replace")
    if code or "dataloader_inexact" in output:
        raise RuntimeError(f"{arguments} exited with {code}:\n{output}")
    return float(output.rpartition("RESULT ")[2].split()[0])


def measure_data(report: Report, early: int, late: int, rounds: int) -> None:
    """Add the figures for resuming and tracking a loader."""
    with (
        Zygote(PROGRAM, path=[ROOT / "scripts/bench/ranks"]) as zygote,
        contextlib.closing(RunDirs()) as dirs,
        Daemon(dirs, interval="1000 steps"),
    ):
        call = partial(run, zygote, dirs)
        cases = {"early": ("loop", early), "late": ("loop", late), "trainer": ("trainer", late)}
        cases["trainer_own"] = ("trainer_own", late)
        for case in cases.values():
            call("train", *case)
        times = interleave({name: partial(call, "resume", *case) for name, case in cases.items()}, rounds)
        tracking = interleave({f"{n} workers": partial(call, "track", n) for n in (0, 2)}, rounds // 3 + 1, warm_up=0)
    add = partial(report.add, unit="x", better="lower")
    how = f"resume() to the first batch, at batch {late} relative to batch {early}, with 2 workers"
    add("late_resume_ratio", ratio(times["late"], times["early"]), goal=1.3, how=how)
    how = f"Trainer.train() to the first batch at batch {late}, with baftd relative to resume_from_checkpoint"
    add("trainer_resume_ratio", ratio(times["trainer"], times["trainer_own"]), goal=1.2, how=how)
    how = "resume() to the first batch in a plain loop, which omits attach(), relative to resume_from_checkpoint"
    add("loop_to_trainer_ratio", ratio(times["late"], times["trainer_own"]), goal=None, how=how)
    worse = max(tracking, key=lambda name: statistics.median(tracking[name]))
    how = f"time per batch through ckpt.batches() relative to a plain loop, with {worse} (the worse of 0 and 2)"
    add("loader_time_ratio", median(tracking[worse]), goal=1.05, how=how)
    for name, series in times.items():
        add(f"{name}_resume_seconds", median(series), unit="s", goal=None, how="time to the first batch")


def measure_compilation(report: Report, frameworks: list[str]) -> None:
    """Add the figures for the compile cache. Each is one measurement, so it has no standard error."""
    for name, value in _restart_compile.measure(frameworks).items():
        is_ratio = name.endswith("_ratio")
        node = "the first node" if "filling" in name else "a spare"
        how = f"{node}'s first step" + (" with the cache, relative to without" if is_ratio else "") + "; one run"
        unit, goal = ("x", 0.5) if is_ratio else ("s", None)
        report.add(name, (value, 0.0), unit=unit, goal=goal, better="lower", how=how)


def main() -> None:
    """Run the benchmark."""
    parser, parts = make_parser(__doc__), ["data", "torch", "mindspore"]
    parser.add_argument("--only", nargs="+", choices=parts, default=parts, help="the data, or a framework's compiler")
    args = parser.parse_args()
    report = Report("restart")
    if "data" in args.only:
        measure_data(report, *((20, 200, 1) if args.quick else (1000, 10_000, 21)))
    measure_compilation(report, [name for name in args.only if name != "data"])
    report.print(as_json=args.json)


if __name__ == "__main__":
    main()
