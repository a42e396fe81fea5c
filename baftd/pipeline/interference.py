"""Measure how much copying slows down concurrent pipeline operations.

Step times vary by several percent, but operations of one kind vary less, and within a step only some of them overlap
a copy. Operation slowdown therefore shows in a few steps what paired steps (`overhead.py`) need hundreds to show. It
misses the effect on communication and on Python code between operations, which only paired steps capture.

An operation's baseline is its median duration, for the same rank, stage, kind and micro-batch, while nothing on the
node is copying. The step's loss is the mean slowdown per second of overlap, times the seconds in which any rank
computed during a copy; ranks that are slowed at the same time delay the step only once. Dividing by the copy time
per rank gives the cost of one second of copying.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from itertools import accumulate
from math import sqrt
from statistics import median
from typing import NamedTuple

from baftd.pipeline.events import EventKind
from baftd.pipeline.operations import Operation
from baftd.pipeline.overhead import median_and_error
from baftd.pipeline.recent import FORGOTTEN
from baftd.pipeline.timeline import Span, Step, merged

__all__ = ["Interference", "SecondCost"]

_HISTORY = 65
"""History length, both for step samples and for the durations of each operation."""
_MIN_BASELINE_RUNS = 3
"""Undisturbed runs needed to establish an operation's baseline."""
_MIN_STEPS = 4
"""Steps needed for an estimate."""
_MAX_OVERLAP = 0.01
"""An operation counts as undisturbed if copying overlaps at most this fraction of it."""
_MAX_OPERATIONS = 1 << 17


class SecondCost(NamedTuple):
    """Step time lost per second of copying on each rank, its standard error, and the number of steps measured."""

    value: float
    error: float
    steps: int


class Interference:
    """Estimates the cost of copying from the operations of all ranks on a node."""

    def __init__(self) -> None:
        self._baselines: dict[tuple[int, Operation], deque[float]] = {}
        self._samples: dict[EventKind, deque[float]] = {
            EventKind.COPY_INSIDE: deque(maxlen=_HISTORY),
            EventKind.COPY_OUTSIDE: deque(maxlen=_HISTORY),
        }
        self._sample_step = dict.fromkeys(self._samples, 0)
        """Step of the newest sample."""
        self._baseline_runs = dict.fromkeys(self._samples, 0)
        """Smallest number of baseline runs among the operations that overlapped the last copy."""

    def add(self, steps: Sequence[Step]) -> None:
        """Record one training step, given as one `Step` for each rank on the node."""
        if not steps:
            return
        base = min(step.begun for step in steps)
        number = steps[0].step
        for kind, samples in self._samples.items():
            if number - self._sample_step[kind] > FORGOTTEN:
                samples.clear()
        shifts = [(step.begun - base) * 1e-9 for step in steps]
        copies = {
            kind: _SpanIndex(
                (shift + span.begin, shift + span.end)
                for step, shift in zip(steps, shifts, strict=True)
                for span in step.copying
                if span.kind is kind
            )
            for kind in self._samples
        }
        runs: dict[EventKind, int] = {}
        lost = dict.fromkeys(copies, 0.0)
        measured = dict.fromkeys(copies, 0.0)
        overlapped = dict.fromkeys(copies, 0.0)
        computing: list[Span] = []
        for step, shift in zip(steps, shifts, strict=True):
            for operation, begin, end in step.operations:
                begin, end = begin + shift, end + shift
                computing.append((begin, end))
                overlap = {kind: cover.overlap(begin, end) for kind, cover in copies.items()}
                self._add_operation((step.rank, operation), end - begin, overlap, lost, measured, overlapped, runs)
        busy = merged(computing)
        for kind, samples in self._samples.items():
            copied = sum(step.copied_seconds(kind) for step in steps) / len(steps)
            if copied <= 0 or not busy:
                continue
            if overlapped[kind] < _MAX_OVERLAP * copied:
                self._sample_step[kind] = number
                samples.append(0.0)  # No computation overlapped the copy.
                self._baseline_runs[kind] = _HISTORY
            elif measured[kind] >= overlapped[kind] / 2:
                concurrent = sum(copies[kind].overlap(begin, end) for begin, end in busy)
                self._sample_step[kind] = number
                samples.append(lost[kind] / measured[kind] * concurrent / copied)
                self._baseline_runs[kind] = runs.get(kind, 0)

    def _add_operation(
        self,
        key: tuple[int, Operation],
        seconds: float,
        overlap: dict[EventKind, float],
        lost: dict[EventKind, float],
        measured: dict[EventKind, float],
        overlapped: dict[EventKind, float],
        runs: dict[EventKind, int],
    ) -> None:
        """Add an undisturbed operation to its baseline, or accumulate the slowdown of one that overlapped a copy."""
        baseline = self._baselines.get(key)
        total_overlap = sum(overlap.values())
        if total_overlap <= _MAX_OVERLAP * seconds:
            if baseline is None:
                if len(self._baselines) >= _MAX_OPERATIONS:
                    return
                baseline = self._baselines[key] = deque(maxlen=_HISTORY)
            baseline.append(seconds)
            return
        for kind, share in overlap.items():
            overlapped[kind] += share
        if baseline is None or len(baseline) < _MIN_BASELINE_RUNS:
            return
        loss = seconds - median(baseline)
        for kind, share in overlap.items():
            if share > 0:
                runs[kind] = min(runs.get(kind, _HISTORY), len(baseline))
            measured[kind] += share
            lost[kind] += loss * share / total_overlap

    def cost(self, kind: EventKind) -> SecondCost | None:
        """Return the cost of COPY_INSIDE or COPY_OUTSIDE, or None if there are too few samples or no operations."""
        samples = self._samples[kind]
        if len(samples) < _MIN_STEPS:
            return None
        value, error = median_and_error(samples)
        # The baselines are as noisy as the samples, so widen the error according to the number of baseline runs.
        return SecondCost(value, error * sqrt(1 + len(samples) / max(1, self._baseline_runs[kind])), len(samples))

    def forget(self, rank: int) -> None:
        """Discard the baselines of a rank that left or was reconfigured."""
        for key in [candidate for candidate in self._baselines if candidate[0] == rank]:
            del self._baselines[key]


class _SpanIndex:
    """A set of time spans that answers overlap queries in O(log n)."""

    def __init__(self, spans: Iterable[Span]) -> None:
        self.spans = merged(spans)
        self._begins = [begin for begin, _ in self.spans]
        self._before = list(accumulate((end - begin for begin, end in self.spans), initial=0.0))

    def _until(self, moment: float) -> float:
        at = bisect_right(self._begins, moment)
        if at == 0:
            return 0.0
        begin, end = self.spans[at - 1]
        return self._before[at - 1] + min(moment, end) - begin

    def overlap(self, begin: float, end: float) -> float:
        """Return the seconds of [begin, end] that the spans cover."""
        return self._until(end) - self._until(begin)
