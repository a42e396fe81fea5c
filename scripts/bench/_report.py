"""Shared benchmark code: interleaved timing, ratios with standard errors, and text and JSON reports.

A comparison is the ratio of the medians of two series measured alternately in the same run. Its standard error comes
from bootstrapping the rounds. A goal is met only if the value clears it by two standard errors.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import statistics
import sys
import textwrap
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from typing import Literal

from _budget import count_rounds

__all__ = ["Figure", "Report", "interleave", "machine", "make_parser", "mean", "median", "ratio", "timed"]

Better = Literal["higher", "lower"]

WIDTH = 80
"""Columns of the text report."""


@dataclass(frozen=True)
class Figure:
    """One benchmark result."""

    name: str
    value: float
    se: float
    """Standard error, in `unit`."""
    unit: str
    goal: float | None
    """None if the result is informational."""
    better: Better
    met: bool | None
    how: str
    """One line that describes the measurement."""


def figure(
    name: str, measured: tuple[float, float], *, unit: str, goal: float | None, better: Better, how: str
) -> Figure:
    """Build a result from (value, standard error) and decide whether it meets its goal."""
    value, se = measured
    met = None if goal is None else value - 2 * se >= goal if better == "higher" else value + 2 * se <= goal
    return Figure(name, value, se, unit, goal, better, met, how)


def _bootstrap_error(rounds: int, statistic: Callable[[Sequence[int]], float]) -> float:
    """Return the bootstrap standard error of a statistic, from 400 deterministic resamples of the rounds."""
    if rounds < 2:
        return 0.0
    rng = Random(rounds)
    return statistics.stdev(statistic([rng.randrange(rounds) for _ in range(rounds)]) for _ in range(400))


def mean(samples: Sequence[float]) -> tuple[float, float]:
    """Return the mean and its standard error."""
    error = statistics.stdev(samples) / len(samples) ** 0.5 if len(samples) > 1 else 0.0
    return statistics.fmean(samples), error


def median(samples: Sequence[float]) -> tuple[float, float]:
    """Return the median and its standard error."""
    return statistics.median(samples), _bootstrap_error(
        len(samples), lambda picked: statistics.median(samples[i] for i in picked)
    )


def ratio(
    numerator: Sequence[float],
    denominator: Sequence[float],
    average: Callable[[Iterable[float]], float] = statistics.median,
) -> tuple[float, float]:
    """Return the ratio of the averages of two paired, non-empty series, and its standard error."""

    def statistic(picked: Sequence[int]) -> float:
        return average(numerator[i] for i in picked) / average(denominator[i] for i in picked)

    if len(numerator) != len(denominator):
        raise ValueError(f"expected series of equal length, got {len(numerator)} and {len(denominator)} samples")
    return statistic(range(len(numerator))), _bootstrap_error(len(numerator), statistic)


def timed(work: Callable[[], object]) -> float:
    """Return the seconds that `work` takes."""
    start = time.perf_counter()
    work()
    return time.perf_counter() - start


def interleave(
    methods: Mapping[str, Callable[[], float]], rounds: int, *, warm_up: int = 1, seconds: float | None = None
) -> dict[str, list[float]]:
    """Call each method once per round, in random order, and collect the times that they return.

    The `warm_up` rounds are discarded. If given, `seconds` replaces `rounds` as the limit. Element i of every returned
    series belongs to round i.
    """
    series: dict[str, list[float]] = {name: [] for name in methods}
    for number in count_rounds(rounds, seconds, warm_up=warm_up):
        # In a trainer, baftd would take a generator that outlives the round for state that is not saved.
        for name in Random(number).sample(sorted(methods), len(methods)):
            elapsed = methods[name]()
            if number >= warm_up:
                series[name].append(elapsed)
    return series


def machine() -> dict[str, object]:
    """Return the machine details needed to compare two runs."""
    cpu = next(
        (line.split(":", 1)[1].strip() for line in _lines("/proc/cpuinfo") if line.startswith("model name")),
        platform.machine(),
    )
    memory = next((int(line.split()[1]) << 10 for line in _lines("/proc/meminfo") if line.startswith("MemTotal")), 0)
    return {
        "cpu": cpu,
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": memory,
        "kernel": platform.release(),
        "python": platform.python_version(),
        "load": os.getloadavg()[0],
    }


def _lines(path: str) -> list[str]:
    try:
        return Path(path).read_text().splitlines()
    except OSError:  # not every kernel provides the file
        return []


class Report:
    """The results and notes of one benchmark run."""

    def __init__(self, bench: str) -> None:
        self.bench = bench
        self.machine = machine()
        self.figures: list[Figure] = []
        self.notes: list[str] = []

    def add(
        self, name: str, measured: tuple[float, float], *, unit: str, goal: float | None, better: Better, how: str
    ) -> Figure:
        """Add a result given as (value, standard error)."""
        made = figure(name, measured, unit=unit, goal=goal, better=better, how=how)
        self.figures.append(made)
        return made

    def note(self, text: str) -> None:
        """Add a note that qualifies the results, such as a missing method or a noisy baseline."""
        self.notes.append(text)

    def warn_if_noisy(self, name: str, baseline: Sequence[float], *, max_spread: float = 0.25) -> None:
        """Mark result `name` inconclusive if its baseline's relative interquartile range exceeds `max_spread`."""
        if len(baseline) < 4:
            return
        low, middle, high = statistics.quantiles(baseline, n=4)
        if (high - low) / middle > max_spread:
            share = (high - low) / middle
            self.note(f"{name} is inconclusive: the interquartile range of its baseline is {share:.0%} of the median.")

    def as_dict(self) -> dict[str, object]:
        """Return the report as printed by --json."""
        return {
            "bench": self.bench,
            "machine": self.machine,
            "figures": [asdict(one) for one in self.figures],
            "notes": self.notes,
        }

    def print(self, *, as_json: bool) -> None:
        """Write the report to stdout."""
        if as_json:
            json.dump(self.as_dict(), sys.stdout, indent=1)
            sys.stdout.write("\n")
            return
        print(self.format_table())

    def format_table(self) -> str:
        """Return the report as text that fits WIDTH columns, with each description below its result."""
        info = self.machine
        lines = _wrap(f"{self.bench}: {info['cpu']}, {info['cores']} cores, load {info['load']:.1f}", "", "  ")
        rows = [("result", "value ± se", "goal", "met"), *map(_cells, self.figures)]
        name_width, value_width, goal_width, met_width = (max(map(len, column)) for column in zip(*rows, strict=True))
        name_width = min(name_width, WIDTH - value_width - goal_width - met_width - 6)
        lines.append("")
        for (name, value, goal, met), how in zip(rows, ["", *(each.how for each in self.figures)], strict=True):
            left = name
            if len(name) > name_width:  # never truncate a name; give it a line of its own
                lines.append(name)
                left = ""
            lines.append(f"{left:{name_width}}  {value:{value_width}}  {goal:{goal_width}}  {met}".rstrip())
            lines += _wrap(how, "    ", "    ")
        if self.notes:
            lines.append("")
        for note in self.notes:
            first, *rest = note.split("\n")
            lines += _wrap(first, "- ", "  ")
            lines += [line for text in rest for line in _wrap(text, "  ", "  ")]
        return "\n".join(lines)


def _cells(result: Figure) -> tuple[str, str, str, str]:
    """Return the name, value, goal and verdict columns of a result."""
    goal = "" if result.goal is None else f"{'≥' if result.better == 'higher' else '≤'} {result.goal:g}"
    value = f"{result.value:.4g} ± {result.se:.2g} {result.unit}".rstrip()
    return result.name, value, goal, {None: "", True: "yes", False: "no"}[result.met]


def _wrap(text: str, first: str, rest: str) -> list[str]:
    return textwrap.wrap(text, WIDTH, initial_indent=first, subsequent_indent=rest, break_on_hyphens=False)


def make_parser(description: str) -> argparse.ArgumentParser:
    """Return a parser with the flags that all benchmarks share."""
    parser = argparse.ArgumentParser(description=description)
    parser.add_argument("--quick", action="store_true", help="run a short smoke test; its results are not meaningful")
    parser.add_argument("--json", action="store_true", help="print JSON instead of a table")
    return parser
