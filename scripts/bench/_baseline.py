"""Compare the snapshot stall of this checkout with another one, in alternating steps of one run."""

from __future__ import annotations

import statistics
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from _report import Report, interleave, median, ratio
from _service import ROOT, Service
from _training import Trainer

__all__ = ["compare_stall"]


def compare_stall(report: Report, baseline: Path, *, nbytes: int, rounds: int, work: float, disk: Path) -> None:
    """Report `stall_ratio` and each checkout's median and mean stall. Each gets its own daemon and trainer."""

    def start(root: Path) -> Callable[[], float]:
        service = stack.enter_context(Service(durable=disk, root=root))
        trainer = stack.enter_context(closing(Trainer(service, mode="steps", nbytes=nbytes, work=work)))
        lines = trainer.lines()

        def step() -> float:
            trainer.proceed()
            return float(next(lines)["stall"]) * 1e3

        return step

    with ExitStack() as stack:
        series = interleave({"current": start(ROOT), "baseline": start(baseline.resolve())}, rounds, warm_up=6)
    measured = ratio(series["current"], series["baseline"])
    report.add("stall_ratio", measured, unit="", goal=None, better="lower", how="median stall / the baseline's")
    for name, stalls in series.items():
        mean = statistics.fmean(stalls), statistics.stdev(stalls) / rounds**0.5
        report.add(f"{name}_median", median(stalls), unit="ms", goal=None, better="lower", how="step() and fence()")
        report.add(f"{name}_mean", mean, unit="ms", goal=None, better="lower", how="includes occasional audits")
