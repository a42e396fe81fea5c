"""Compare the stall of this checkout with another one, in alternating steps of one run."""

from __future__ import annotations

import argparse
import statistics
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from _host_time import STANDBY_SETTINGS
from _report import Report, interleave, median, ratio
from _service import ROOT, Service
from _training import Trainer

__all__ = ["checkout", "compare_stall", "compare_standby"]


def checkout(text: str) -> Path:
    """Parse the path of another checkout."""
    if not (Path(text) / "clients" / "baft_client").is_dir():
        raise argparse.ArgumentTypeError(f"{text} is not a checkout of baftd")
    return Path(text).resolve()


def compare_stall(report: Report, baseline: Path, *, nbytes: int, rounds: int, work: float, disk: Path) -> None:
    """Compare steps that take a snapshot of `nbytes`."""
    trainer = partial(Trainer, mode="steps", nbytes=nbytes, work=work)
    _add_figures(report, _alternate(baseline, trainer, {}, disk, rounds=rounds, warm_up=6), goal=None)


def compare_standby(report: Report, baseline: Path, *, quick: bool, disk: Path) -> None:
    """Compare steps without a snapshot, for a model with many tensors, in a plain loop and over `batches()`."""
    rounds, warm_up = (3, 3) if quick else (600, 12)
    for prefix, batches in (("", False), ("batches_", True)):
        trainer = partial(Trainer, script="ranks/many_tensors.py", paced=True, batches=batches)
        series = _alternate(baseline, trainer, STANDBY_SETTINGS, disk, rounds=rounds, warm_up=warm_up)
        _add_figures(report, series, goal=1.1, prefix=prefix)


def _alternate(
    baseline: Path,
    start_trainer: Callable[[Service], Trainer],
    settings: Mapping[str, str],
    disk: Path,
    *,
    rounds: int,
    warm_up: int,
) -> dict[str, list[float]]:
    """Return each checkout's stalls in milliseconds. Each gets its own daemon and trainer."""

    def start(root: Path) -> Callable[[], float]:
        service = stack.enter_context(Service(durable=disk, root=root, settings=settings))
        trainer = stack.enter_context(closing(start_trainer(service)))
        lines = trainer.lines()

        def step() -> float:
            trainer.proceed()
            return float(next(lines)["stall"]) * 1e3

        return step

    with ExitStack() as stack:
        return interleave({"current": start(ROOT), "baseline": start(baseline)}, rounds, warm_up=warm_up)


def _add_figures(report: Report, series: Mapping[str, list[float]], *, goal: float | None, prefix: str = "") -> None:
    measured = ratio(series["current"], series["baseline"])
    report.add(
        f"{prefix}stall_ratio", measured, unit="", goal=goal, better="lower", how="median stall / the baseline's"
    )
    for name, stalls in series.items():
        mean = statistics.fmean(stalls), statistics.stdev(stalls) / len(stalls) ** 0.5
        report.add(
            f"{prefix}{name}_median", median(stalls), unit="ms", goal=None, better="lower", how="step() and fence()"
        )
        report.add(f"{prefix}{name}_mean", mean, unit="ms", goal=None, better="lower", how="includes occasional audits")
