"""Reconstruct a rank's step from its events: operations, waits, copy windows, copies and gaps.

Events come from a trainer and are not trusted. A span that ends before it begins, or is outside its step, is dropped
and counted. A span that extends past the step is clipped, and overlapping windows are made disjoint. A step with more
than `MOST` events is rejected. Times are in seconds after the step boundary.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import NamedTuple

from baftd.errors import FormatError
from baftd.scheduling.events import OPERATIONS, WAITS, Event, EventKind
from baftd.scheduling.operations import GapKind, Operation, Timed, gap_kinds

__all__ = ["MOST", "Copying", "ObservedGap", "Span", "Step", "Window", "covered", "merged"]

MOST = 1 << 15
"""Maximum events per step. A rank with 8 of 512 stages and 256 micro-batches has about 16,000."""

Span = tuple[float, float]
"""A (begin, end) pair."""


class Window(NamedTuple):
    """A span in which copying was allowed."""

    ordinal: int
    waited: EventKind
    """The kind of wait that opened the window."""
    begin: float
    end: float
    gap: str
    """The kind of gap that contains the window: a `GapKind` value or "tail"."""
    before: Operation | None
    """The next operation, or None if there is none in this step."""

    @property
    def seconds(self) -> float:
        """Return the duration."""
        return self.end - self.begin


class Copying(NamedTuple):
    """A span in which the copy engine was running."""

    kind: EventKind
    """COPY_INSIDE, COPY_OUTSIDE or COPY_FENCE."""
    ordinal: int
    """Index of the window, -1 for none, or -2 - i for the i-th timer-based window."""
    begin: float
    end: float
    bytes: int


class ObservedGap(NamedTuple):
    """The time that a rank waited before an operation, or at the end of the step."""

    kind: str
    seconds: float
    before: Operation | None


@dataclass(frozen=True)
class Step:
    """One measured step of one rank."""

    rank: int
    step: int
    begun: int
    """Start of the step in CLOCK_MONOTONIC ns, which is comparable across the ranks of a node."""
    seconds: float
    operations: tuple[Timed, ...]
    waits: tuple[tuple[EventKind, float, float], ...]
    windows: tuple[Window, ...]
    copying: tuple[Copying, ...]
    gaps: tuple[ObservedGap, ...]
    bad: int
    """Number of invalid events."""
    barrier: float | None = None
    """Time at which the first staging barrier began, or None if none was recorded."""
    synchronization: float | None = None
    """Time of the first device-wide synchronization, or None if none was recorded."""

    @staticmethod
    def of(rank: int, step: int, begun: int, period: int, events: Iterable[Event]) -> Step:
        """Build a step from its events. `begun` and `period` are in ns.

        Raises:
            FormatError: The period is not positive or is longer than a year, or there are more than `MOST` events.
        """
        if not 0 < period < 32_000_000 * 10**9 or begun < 0:
            raise FormatError(
                f"rank {rank} reported invalid timing for step {step}: duration {period} ns, start {begun} ns."
            )
        operations: list[Timed] = []
        waits: list[tuple[EventKind, float, float]] = []
        granted: list[tuple[float, float, EventKind, int]] = []
        copying: list[Copying] = []
        barriers: list[float] = []
        synchronizations: list[float] = []
        bad = 0
        ended = begun + period
        for count, event in enumerate(events):
            if count >= MOST:
                raise FormatError(f"rank {rank} reported more than {MOST} events for step {step}.")
            kind, stage, micro, first, last, amount = event
            if last < first or last < begun or first > ended:
                bad += 1
                continue
            begin = (first - begun) * 1e-9 if first > begun else 0.0
            end = ((last if last < ended else ended) - begun) * 1e-9
            if kind in OPERATIONS:
                operations.append(Timed(Operation(kind, stage, micro), begin, end))
            elif kind in WAITS or kind is EventKind.TAIL:
                waits.append((kind, begin, end))
            elif kind is EventKind.WINDOW:
                waited = _KINDS.get(stage)
                if waited is None:
                    bad += 1
                else:
                    granted.append((begin, end, waited, micro))
            elif kind in _COPYING:
                copying.append(Copying(kind, micro, begin, end, amount))
            elif kind is EventKind.FENCE:
                barriers.append(begin)
            elif kind is EventKind.SYNCHRONIZE:
                synchronizations.append(begin)
        operations.sort(key=_begin_of_timed)
        waits.sort(key=_begin_of_wait)
        granted.sort()
        copying.sort(key=_begin_of_copying)
        windows, overlapping = _windows(granted, operations)
        gaps = _gaps(operations, waits)
        return Step(rank, step, begun, period * 1e-9, tuple(operations), tuple(waits), windows, tuple(copying), gaps,
                    bad + overlapping, min(barriers, default=None), min(synchronizations, default=None))  # fmt: skip

    def until_barrier(self) -> Step:
        """Drop the operations and waits after the first staging barrier: those of a launch's later steps."""
        barrier = self.barrier
        if barrier is None:
            return self
        operations = [item for item in self.operations if item.begin < barrier]
        waits = [item for item in self.waits if item[1] < barrier]
        return replace(self, operations=tuple(operations), waits=tuple(waits), gaps=_gaps(operations, waits))


def _windows(
    granted: list[tuple[float, float, EventKind, int]], operations: list[Timed]
) -> tuple[tuple[Window, ...], int]:
    """Return ordered, disjoint windows. Keep the reported indices if they increase; otherwise renumber."""
    begins = [item.begin for item in operations]
    kinds = gap_kinds([item.operation for item in operations])
    numbers = [number for _, _, _, number in granted]
    increasing = all(0 <= item < MOST for item in numbers) and all(a < b for a, b in pairwise(numbers))
    windows = []
    bad = 0
    cursor = 0.0
    for index, (begin, end, waited, number) in enumerate(granted):
        if begin < cursor:
            bad += 1
            begin, end = cursor, max(cursor, end)
        cursor = end
        following = bisect_left(begins, begin)
        before = operations[following].operation if following < len(operations) else None
        gap = _gap(waited, kinds[following] if before is not None else None, bool(operations))
        windows.append(Window(number if increasing else index, waited, begin, end, gap, before))
    return tuple(windows), bad


def _gap(waited: EventKind, kind: GapKind | None, pipeline: bool) -> str:
    """Classify the gap that contains a wait. `kind` is that of the next operation's gap, or None after the last one."""
    if waited is EventKind.WAIT_DATA:
        return GapKind.DATA.value
    if kind is not None:
        return _GAP_NAMES[kind]
    if waited is EventKind.WAIT_COLLECTIVE or pipeline:
        return GapKind.COLLECTIVE.value
    return "tail" if waited is EventKind.TAIL else GapKind.STEADY.value


def _gaps(operations: list[Timed], waits: list[tuple[EventKind, float, float]]) -> tuple[ObservedGap, ...]:
    """Return the time waited before each operation and after the last one.

    Time between operations without a wait is Python code or the optimizer update, not a bubble.
    """
    begins = [timed.begin for timed in operations]
    kinds = gap_kinds([timed.operation for timed in operations])
    collective_after = any(
        kind is EventKind.WAIT_COLLECTIVE and bisect_left(begins, begin) == len(begins) for kind, begin, _ in waits
    )
    spans: dict[tuple[str, int], list[Span]] = {}
    for kind, begin, end in waits:
        following = bisect_left(begins, begin)
        after_last = following == len(begins)
        if after_last and kind is EventKind.TAIL and collective_after:
            continue  # The collective inside the tail is counted separately.
        name = _gap(kind, None if after_last else kinds[following], bool(operations))
        spans.setdefault((name, following), []).append((begin, end))
    return tuple(
        ObservedGap(name, covered(group), operations[index].operation if index < len(operations) else None)
        for (name, index), group in sorted(spans.items(), key=lambda item: item[0][1])
    )


def merged(spans: Iterable[Span]) -> list[Span]:
    """Return the union of `spans` as sorted, disjoint spans."""
    union: list[Span] = []
    for begin, end in sorted(spans):
        if end <= begin:
            continue
        if union and begin <= union[-1][1]:
            if end > union[-1][1]:
                union[-1] = (union[-1][0], end)
        else:
            union.append((begin, end))
    return union


def covered(spans: Iterable[Span]) -> float:
    """Return the total length of the union of `spans`."""
    total = 0.0
    for begin, end in merged(spans):
        total += end - begin
    return total


_KINDS = {int(kind): kind for kind in EventKind}
_GAP_NAMES = {kind: kind.value for kind in GapKind}
_COPYING = frozenset({EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE})


def _begin_of_timed(timed: Timed) -> float:
    return timed.begin


def _begin_of_wait(wait: tuple[EventKind, float, float]) -> float:
    return wait[1]


def _begin_of_copying(span: Copying) -> float:
    return span.begin
