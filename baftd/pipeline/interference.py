"""Measure how much copying slows down concurrent operations. Retired: `_cost/` replaces it.

An operation's baseline is its median duration while nothing on the node is copying. A step's loss is the mean slowdown
per second of overlap, times the seconds in which any rank computed during a copy.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Sequence
from math import sqrt
from statistics import fmean, median
from typing import NamedTuple

from baftd.pipeline.events import EventKind
from baftd.pipeline.operations import Operation
from baftd.pipeline.overhead import median_and_error
from baftd.pipeline.recent import FORGOTTEN
from baftd.pipeline.timeline import Span, Step, merged

__all__ = ["Interference", "SecondCost"]

_KINDS = (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE)
_HISTORY, _MIN_BASELINE_RUNS, _MIN_STEPS = 65, 3, 4
_MAX_OVERLAP = 0.01
"""An operation counts as undisturbed if copying overlaps at most this fraction of it."""


class SecondCost(NamedTuple):
    """Step time lost per second of copying on each rank, its standard error, and the number of steps measured."""

    value: float
    error: float
    steps: int


class Interference:
    """Estimates the cost of copying from the operations of all ranks on a node."""

    def __init__(self) -> None:
        self._baselines: defaultdict[tuple[int, Operation], deque[float]] = defaultdict(lambda: deque(maxlen=_HISTORY))
        self._samples: dict[EventKind, deque[tuple[int, float, int]]] = {k: deque(maxlen=_HISTORY) for k in _KINDS}
        """The step, its cost, and the fewest runs in any baseline that it was compared with."""

    def add(self, steps: Sequence[Step]) -> None:
        """Record one training step, given as one `Step` for each rank on the node."""
        shifted = [(step, (step.begun - steps[0].begun) * 1e-9) for step in steps]
        copies = {
            kind: merged((at + c.begin, at + c.end) for step, at in shifted for c in step.copying if c.kind is kind)
            for kind in _KINDS
        }
        timed = [((step.rank, op), at + begin, at + end) for step, at in shifted for op, begin, end in step.operations]
        overlapped = dict.fromkeys(_KINDS, 0.0)
        compared: dict[EventKind, list[tuple[float, float, int]]] = {kind: [] for kind in _KINDS}
        for key, begin, end in timed:
            baseline, shares = self._baselines[key], {kind: _overlap(copies[kind], begin, end) for kind in _KINDS}
            if (total := sum(shares.values())) <= _MAX_OVERLAP * (end - begin):
                baseline.append(end - begin)
                continue
            for kind, share in shares.items():
                overlapped[kind] += share
                if share > 0 and len(baseline) >= _MIN_BASELINE_RUNS:
                    compared[kind].append((share, (end - begin - median(baseline)) * share / total, len(baseline)))
        busy = merged((begin, end) for _, begin, end in timed)
        for kind, samples in self._samples.items():
            if steps and samples and steps[0].step - samples[-1][0] > FORGOTTEN:
                samples.clear()
            if not busy or (copied := fmean(step.copied_seconds(kind) for step in steps)) <= 0:
                continue
            if overlapped[kind] < _MAX_OVERLAP * copied:
                samples.append((steps[0].step, 0.0, _HISTORY))
            elif (measured := sum(share for share, _, _ in compared[kind])) >= overlapped[kind] / 2:
                _, losses, runs = zip(*compared[kind], strict=True)
                concurrent = sum(_overlap(copies[kind], begin, end) for begin, end in busy)
                samples.append((steps[0].step, sum(losses) / measured * concurrent / copied, min(runs)))

    def cost(self, kind: EventKind) -> SecondCost | None:
        """Return the cost of COPY_INSIDE or COPY_OUTSIDE, or None if there are too few samples or no operations."""
        samples = self._samples[kind]
        if len(samples) < _MIN_STEPS:
            return None
        value, error = median_and_error([cost for _, cost, _ in samples])
        return SecondCost(value, error * sqrt(1 + len(samples) / samples[-1][2]), len(samples))

    def forget(self, rank: int) -> None:
        """Discard the baselines of a rank that left or was reconfigured."""
        for key in [candidate for candidate in self._baselines if candidate[0] == rank]:
            del self._baselines[key]


def _overlap(spans: Sequence[Span], begin: float, end: float) -> float:
    return sum(max(0.0, min(end, last) - max(begin, first)) for first, last in spans)
