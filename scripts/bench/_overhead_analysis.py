"""Compute overheads, the share of bytes copied in bubbles and gap lengths from rank records. Performs no I/O.

A step's time runs from one step boundary to the next and is averaged over ranks. A step is clean if all ranks used the
same checkpoint method and other processes used at most MAX_FOREIGN_CORES cores. Its excess is measured against the
median of the control steps (no checkpoint in the step or the one before) at most WINDOW steps away.

That comparison cannot see the stall that every step has. `total_overhead` can, because its controls run without baftd.
"""

from __future__ import annotations

import random
import statistics
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any

from baftd.scheduling.events import Event, EventKind

__all__ = [
    "BLOCK",
    "Overhead",
    "Series",
    "daemon_cpu_ms",
    "gap_errors",
    "inside_share",
    "measured_gaps",
    "total_overhead",
]

MAX_FOREIGN_CORES = 0.2
WINDOW = 8
BLOCK, BLOCK_WARMUP = 8, 2
"""Steps per block with or without baftd, and how many are ignored because they follow a block of the other kind."""
ALLOCATION_FACTOR = 4
"""A step in which the daemon uses this many times its median CPU time is taken for the allocation of a slot."""
_MULTIPROCESS_METHODS = frozenset({"torch_save", "dcp_default", "dcp_thread", "dcp_process", "dlrover"})
"""Methods that also use helper processes or the kernel, whose CPU time would otherwise count as foreign load."""
_COPIES = frozenset({EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE})


@dataclass(frozen=True)
class Overhead:
    """Overhead in percent of a step, with its standard error and the number of samples."""

    value: float
    error: float
    samples: int


@dataclass
class Series:
    """The steps of a job, each with its checkpoint method and its excess over nearby control steps."""

    seconds: list[float]
    modes: list[str]
    clean: list[bool]
    excess: list[float | None]
    dropped: int
    stall_ms: list[float] = field(default_factory=list)

    @classmethod
    def from_ranks(cls, ranks: Sequence[dict[str, Any]], skip: int) -> Series:
        """Build a series from the records of all ranks, ignoring the first `skip` steps."""
        rows = list(zip(*(rank["steps"] for rank in ranks), strict=True))
        seconds = [statistics.fmean(step["end"] - step["begin"] for step in row) for row in rows]
        modes = [row[0]["mode"] if len({step["mode"] for step in row}) == 1 else "mixed" for row in rows]
        clean = []
        for number, (row, time, mode) in enumerate(zip(rows, seconds, modes, strict=True)):
            own = sum(step["cpu"] for step in row) + row[0].get("daemon", 0.0)
            foreign = (statistics.fmean(step["busy"] for step in row) - own) / time
            clean.append(
                number >= skip and mode != "mixed" and (foreign <= MAX_FOREIGN_CORES or mode in _MULTIPROCESS_METHODS)
            )
        controls = [n for n in range(1, len(rows)) if clean[n] and modes[n] == "none" and modes[n - 1] != "ours"]
        excess: list[float | None] = []
        for number, time in enumerate(seconds):
            near = controls[bisect_left(controls, number - WINDOW) : bisect_right(controls, number + WINDOW)]
            around = [seconds[n] for n in near if n != number]
            good = clean[number] and len(around) >= 2
            excess.append(time / statistics.median(around) - 1 if good else None)
        stalls = [step["held_ms"] for row in rows[skip:] for step in row if "held_ms" in step]
        return cls(seconds, modes, clean, excess, sum(not step for step in clean[skip:]), stalls)

    def baseline(self) -> tuple[float, float]:
        """Return the median control step in seconds and the standard deviation of the control steps' excess."""
        plain = [s for s, m, c in zip(self.seconds, self.modes, self.clean, strict=True) if m == "none" and c]
        scatter = [e for e, m in zip(self.excess, self.modes, strict=True) if m == "none" and e is not None]
        return (statistics.median(plain) if plain else 0.0, statistics.pstdev(scatter) if scatter else 0.0)

    def interval(self, skip: int) -> int | None:
        """Return the median steps between baftd's snapshots after the first `skip` steps, or None without two."""
        saved = [number for number in range(skip, len(self.modes)) if self.modes[number] == "ours"]
        return statistics.median_low(b - a for a, b in pairwise(saved)) if len(saved) > 1 else None

    def method_overhead(self, mode: str) -> Overhead | None:
        """Return the overhead of a method that leaves no background work, or None if there are too few steps."""
        found = [e for e, m in zip(self.excess, self.modes, strict=True) if m == mode and e is not None]
        return _overhead(found, statistics.median)


def total_overhead(attached: Series, unattached: Series, skip: int) -> Overhead | None:
    """Return how much longer a block of steps takes than the block without baftd before it, or None with too few.

    `attached` has `skip` initial steps that belong to no block. Means within a block count costs that only some of
    its steps have, and trimming a tenth of the blocks at each end removes disturbances.
    """

    def block(series: Series, start: int) -> list[float]:
        steps = range(start + BLOCK_WARMUP, start + BLOCK)
        return [series.seconds[number] for number in steps if series.clean[number]]

    excesses = []
    for start in range(0, len(attached.seconds) - skip - BLOCK + 1, BLOCK):
        ours, controls = block(attached, skip + start), block(unattached, start)
        if min(len(ours), len(controls)) >= BLOCK // 2:
            excesses.append(statistics.fmean(ours) / statistics.fmean(controls) - 1)
    trimmed = len(excesses) // 10
    return _overhead(excesses, lambda values: statistics.fmean(sorted(values)[trimmed : -trimmed or None]))


def daemon_cpu_ms(steps: Sequence[dict[str, Any]]) -> list[float]:
    """Return the daemon's CPU milliseconds per step in each complete block of rank 0's `steps`, timers included.

    Blocks in which it allocates a slot are left out. On a busy machine, that happens at random and would decide a mean.
    """
    seconds = [step["daemon"] for step in steps]
    blocks = [seconds[start : start + BLOCK] for start in range(0, len(seconds) - BLOCK + 1, BLOCK)]
    limit = ALLOCATION_FACTOR * statistics.median(seconds) if blocks else 0.0
    return [1e3 * statistics.fmean(block) for block in blocks if max(block) <= limit]


def _overhead(excesses: list[float], statistic: Callable[[list[float]], float]) -> Overhead | None:
    if len(excesses) < 3:
        return None
    rng = random.Random(len(excesses))
    resamples = [statistic(rng.choices(excesses, k=len(excesses))) for _ in range(400)]
    return Overhead(100 * statistic(excesses), 100 * statistics.stdev(resamples), len(excesses))


# ------------------------------------------------------------------------------------ windows


def inside_share(ranks: Sequence[dict[str, Any]], events: dict[tuple[int, int], list[Event]], skip: int) -> list[float]:
    """Return, for each snapshot of each rank, the fraction of bytes copied while the rank was not computing.

    Uses the benchmark's own record of operations, from the step boundary to the staging barrier.
    """
    shares = []
    for rank in ranks:
        operations = sorted((begin, end) for _, _, _, begin, end in rank["operations"])
        ends = [end for _, end in operations]
        for step in rank["steps"][skip:]:
            seen = events.get((rank["rank"], step["boundary"]))
            if step["mode"] != "ours" or seen is None:
                continue
            total = inside = 0.0
            for event in seen:
                if event.kind not in _COPIES or event.end <= event.begin:
                    continue
                begin, end = event.begin / 1e9, event.end / 1e9
                busy = 0.0
                for at in range(bisect_left(ends, begin), len(operations)):
                    if operations[at][0] >= end:
                        break
                    busy += min(end, operations[at][1]) - max(begin, operations[at][0])
                idle = 1 - busy / (end - begin) if end <= step["fence"] + 1e-3 else 0.0
                total += event.amount
                inside += event.amount * idle
            if total:
                shares.append(inside / total)
    return shares


# ------------------------------------------------------------------------------------ gaps


def measured_gaps(ranks: Sequence[dict[str, Any]], skip: int) -> list[list[float]]:
    """Return each rank's median idle time in seconds before each operation of a step, and after the last one."""
    found = []
    for rank in ranks:
        steps = [step for step in rank["steps"][skip:] if step["mode"] == "none"]
        rows = []
        for step in steps:
            inside = sorted((b, e) for *_, b, e in rank["operations"] if b >= step["begin"] and e <= step["end"])
            edges = [step["begin"], *(t for pair in inside for t in pair), step["fence"]]
            rows.append([edges[i + 1] - edges[i] for i in range(0, len(edges), 2)])
        width = statistics.mode(len(row) for row in rows)
        found.append([statistics.median(column) for column in zip(*(r for r in rows if len(r) == width), strict=True)])
    return found


def gap_errors(predicted: Sequence[Sequence[float]], measured: Sequence[Sequence[float]], least: float) -> list[float]:
    """Return the relative error in percent of each gap whose predicted or measured length reaches `least` seconds."""
    return [
        100 * abs(p - m) / m
        for rank_p, rank_m in zip(predicted, measured, strict=True)
        for p, m in zip(rank_p, rank_m, strict=True)
        if p >= least or m >= least
    ]
