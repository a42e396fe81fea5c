"""Summarize a rank's recent steps as medians.

The first step is dropped once three more are known. It includes compiler, cache and allocator warm-up, and is often
much slower than the rest.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from math import hypot
from statistics import median
from typing import NamedTuple

from baftd.scheduling.events import EventKind
from baftd.scheduling.operations import StageTimes
from baftd.scheduling.overhead import median_and_error
from baftd.scheduling.recent import Recent
from baftd.scheduling.timeline import Step, covered

__all__ = ["KEPT", "WAKE", "Basis", "GapSum", "Measurement", "Profile", "low_percentile"]

KEPT = 17
"""Number of steps in each median. A lasting change shows after nine."""
WAKE = 100e-6
"""Seconds at the start of a window that the copy thread needs to wake up (measured: 50 to 90 us)."""
BLOCK = 256 * 1024
"""Copy granularity in bytes. The engine stops only between blocks."""
MIN_SPEND, ASSUMED_RATE = 0.4, 4e9
"""Minimum fraction of a window that a plan uses, and the copy rate in bytes per second that is assumed until one is
measured (a third of the rate of one idle core).
"""
MAX_WINDOWS = 4096
"""Windows per step that are tracked individually. Any others are summed."""
MAX_BYTES = 1 << 44
"""Largest plausible copy span: 16 TiB, more than a node's memory."""
_MAX_KINDS = 4096
"""Maximum number of (stage, operation kind) pairs that are tracked."""
_WARMUP_STEPS = 3


@dataclass(frozen=True)
class GapSum:
    """The gaps of one kind: count and seconds per step, and bytes copied in them per snapshot."""

    count: float
    seconds: float
    bytes: int


class Measurement(NamedTuple):
    """A median and its standard error (0 for a single value)."""

    value: float
    error: float


@dataclass(frozen=True)
class Basis:
    """The measurements from which a plan was made."""

    step: Measurement
    windows: Measurement
    rate: Measurement
    count: int
    """Windows per step."""

    def drifted(self, now: Basis, by: float = 0.1) -> bool:
        """Return True if the step time, windows or rate changed significantly.

        A change must exceed both the fraction `by` and three standard errors.
        """
        return abs(now.count - self.count) > by * max(now.count, self.count) or any(
            abs(new.value - old.value) > max(by * old.value, 3 * hypot(old.error, new.error), 1e-12)
            for old, new in ((self.step, now.step), (self.windows, now.windows), (self.rate, now.rate))
        )


class Profile:
    """Medians over a rank's recent steps. Times are in seconds and rates in bytes per second; 0 means unknown."""

    def __init__(self, rank: int) -> None:
        self.rank = rank
        self.taken = 0
        """Number of steps recorded."""
        self.bad = 0
        """Number of invalid events."""
        self.overruns = 0
        self.has_stage_waits = False
        """Whether a wait for another pipeline stage was recorded."""
        self.stride = 1
        """The typical number of the job's steps in what is recorded as one step. See `baftd.scheduling.strides`."""
        self._seconds: deque[float] = deque(maxlen=KEPT)
        """Times divided by their stride."""
        self._windows: deque[tuple[float, ...]] = deque(maxlen=KEPT)
        self._overflow: deque[float] = deque(maxlen=KEPT)
        self._times: dict[tuple[int, EventKind], deque[float]] = {}
        self._gaps: deque[dict[str, tuple[int, float]]] = deque(maxlen=KEPT)
        self._copied_in: deque[dict[str, int]] = deque(maxlen=KEPT)
        self._rates: dict[EventKind, Recent[float]] = {kind: Recent(KEPT) for kind in _COPYING}
        self._copying: dict[EventKind, Recent[float]] = {kind: Recent(KEPT) for kind in _COPYING}
        self._stalls: dict[bool, Recent[float]] = {True: Recent(KEPT), False: Recent(KEPT)}
        self._fence: Recent[float] = Recent(KEPT)
        self._bytes: Recent[tuple[int, int, int]] = Recent(KEPT)
        self._link_rates: Recent[float] = Recent(KEPT)
        self._barriers: Recent[float] = Recent(KEPT)
        self._link_idle: Recent[float] = Recent(KEPT)
        self._traced_steps = 0
        self._cache: dict[str, object] = {}

    # ------------------------------------------------------------ recording

    def add(
        self,
        seconds: float,
        *,
        copied: bool,
        in_windows: int = 0,
        outside: int = 0,
        at_fence: int = 0,
        fence: float = 0.0,
        held: float = 0.0,
        overruns: int = 0,
        queued: bool = False,
        stride: int = 1,
    ) -> None:
        """Record a step's totals. `held` is the stall time, excluding the barrier wait `fence`.

        If `queued` is set, the snapshot waited for the previous one, and its whole stall counts as a barrier wait.
        """
        self._cache.clear()
        self.taken += 1
        if self.taken == _WARMUP_STEPS + 1 and len(self._seconds) > _WARMUP_STEPS - 1:
            self._seconds.popleft()
        self._seconds.append(seconds / stride)
        if queued:
            fence += held
        else:
            self._stalls[copied].add(self.taken, held)
        self.overruns += overruns
        if copied:
            self._fence.add(self.taken, fence)
            self._bytes.add(self.taken, (in_windows, outside, at_fence))

    def look(self, step: Step, copied: bool) -> None:
        """Record a step's events."""
        self._cache.clear()
        self.bad += step.bad
        self._traced_steps += 1
        if self._traced_steps == _WARMUP_STEPS + 1:
            if len(self._windows) == _WARMUP_STEPS:
                self._windows.popleft()
                self._overflow.popleft()
            self._gaps.popleft()
            for history in self._times.values():
                if len(history) == _WARMUP_STEPS:
                    history.popleft()
        if step.windows or copied:
            num_windows = 1 + max(
                (window.ordinal for window in step.windows if window.ordinal < MAX_WINDOWS), default=-1
            )
            lengths = [0.0] * num_windows
            overflow = 0.0
            for window in step.windows:
                if window.ordinal < MAX_WINDOWS:
                    lengths[window.ordinal] += window.seconds
                else:
                    overflow += window.seconds
            self._windows.append(tuple(lengths))
            self._overflow.append(overflow)
        self._add_operations(step)
        self.has_stage_waits = self.has_stage_waits or any(kind in _STAGE_WAITS for kind, _, _ in step.waits)
        sums: dict[str, tuple[int, float]] = {}
        for gap in step.gaps:
            count, seconds = sums.get(gap.kind, (0, 0.0))
            sums[gap.kind] = (count + 1, seconds + gap.seconds)
        self._gaps.append(sums)
        if copied:
            self._add_copies(step)

    def add_transfer(self, step: Step, fence: float) -> None:
        """Record the link rate and the barrier's position from a device-timed snapshot step that waited `fence` s."""
        spans = [span for span in step.copying if 0 < span.bytes <= MAX_BYTES]
        if seconds := covered((span.begin, span.end) for span in spans):
            self._link_rates.add(self.taken, sum(span.bytes for span in spans) / seconds)
        barrier = self.add_barrier(step, fence)
        self._link_idle.add(self.taken, barrier - covered((span.begin, min(span.end, barrier)) for span in spans))

    def add_barrier(self, step: Step, fence: float) -> float:
        """Record and return the time from the step boundary to a staging barrier that waited `fence` seconds."""
        # Without a barrier event, the update is assumed to be at the end of the first step.
        barrier = max(0.0, step.seconds - fence) / self.stride if step.barrier is None else step.barrier
        self._barriers.add(self.taken, barrier)
        return barrier

    def _add_operations(self, step: Step) -> None:
        lengths: dict[tuple[int, EventKind], list[float]] = {}
        for operation, begin, end in step.operations:
            lengths.setdefault((operation.stage, operation.kind), []).append(end - begin)
        for key, durations in lengths.items():
            if key not in self._times and len(self._times) >= _MAX_KINDS:
                continue
            self._times.setdefault(key, deque(maxlen=KEPT)).append(median(durations))

    def _add_copies(self, step: Step) -> None:
        gap_of = {window.ordinal: window.gap for window in step.windows}
        copied_in: dict[str, int] = {}
        for kind in _COPYING:
            # Ignore spans that are larger than any snapshot can be.
            spans = [span for span in step.copying if span.kind is kind and 0 <= span.bytes <= MAX_BYTES]
            nbytes = sum(span.bytes for span in spans)
            seconds = covered((span.begin, span.end) for span in spans)
            self._copying[kind].add(self.taken, seconds)
            if seconds > WAKE / 2 and nbytes > 0:
                self._rates[kind].add(self.taken, nbytes / seconds)
            if kind is EventKind.COPY_INSIDE:
                for span in spans:
                    gap = gap_of.get(span.ordinal if span.ordinal >= 0 else -2 - span.ordinal, "tail")
                    copied_in[gap] = copied_in.get(gap, 0) + span.bytes
        self._copied_in.append(copied_in)

    # ------------------------------------------------------------ queries

    @property
    def steps(self) -> int:
        """Return the number of steps in the medians."""
        return len(self._seconds)

    @property
    def looked_at(self) -> int:
        """Return the number of steps whose events were recorded."""
        return self._traced_steps

    @property
    def has_operations(self) -> bool:
        """Return True if pipeline operations were recorded."""
        return bool(self._times)

    @property
    def step_seconds(self) -> float:
        """Return the median time from one boundary to the next, at the typical stride."""
        return _median(self._seconds) * self.stride

    def windows(self) -> tuple[float, ...]:
        """Return the median duration of each window in order, up to the median number of windows per step."""
        cached = self._cache.get("windows")
        if not isinstance(cached, tuple):
            rows = self._windows
            count = int(_median([len(row) for row in rows]))
            cached = tuple(median([row[index] if index < len(row) else 0.0 for row in rows]) for index in range(count))
            self._cache["windows"] = cached
        return cached

    def usable(self) -> tuple[float, ...]:
        """Return the window time in which the engine can copy, for each recent step.

        Windows too short for half a block are excluded, however many there are, because a plan assigns them nothing.
        """
        cached = self._cache.get("usable")
        if not isinstance(cached, tuple):
            min_seconds = WAKE + BLOCK / 2 / (MIN_SPEND * (self.rate(EventKind.COPY_INSIDE) or ASSUMED_RATE))
            cached = tuple(
                sum([seconds - WAKE for seconds in row if seconds >= min_seconds]) + overflow
                for row, overflow in zip(self._windows, self._overflow, strict=True)
            )
            self._cache["usable"] = cached
        return cached

    @property
    def window_seconds(self) -> float:
        """Return the median total window time per step."""
        return _median([sum(row) + overflow for row, overflow in zip(self._windows, self._overflow, strict=True)])

    def rate(self, kind: EventKind) -> float:
        """Return the copy rate for COPY_INSIDE, COPY_OUTSIDE or COPY_FENCE.

        Old measurements expire and give 0. Otherwise a strategy that was slow once would never be tried again.
        """
        rates = self._rates[kind]
        return _median(rates) if rates.known(self.taken) else 0.0

    @property
    def link_rate(self) -> float:
        """Return the device-to-host copy rate. It is the same in every phase of a step, and does not expire."""
        return _median(self._link_rates)

    @property
    def barrier_seconds(self) -> float:
        """Return the time from the step boundary to the staging barrier, or the step time if it is unknown."""
        return min(median(self._barriers), self.step_seconds) if self._barriers else self.step_seconds

    @property
    def link_idle_seconds(self) -> float:
        """Return the time before the staging barrier in which the device was not copying to the host."""
        return _median(self._link_idle)

    def copying(self, kind: EventKind) -> float:
        """Return the median seconds of `kind` copying in a step with a snapshot."""
        return _median(self._copying[kind])

    @property
    def held(self) -> float:
        """Return the extra stall of the training thread in a step with a snapshot, compared with one without."""
        copied = self._stalls[True]
        if len(copied) < 3:
            return 0.0
        return max(0.0, median(copied) - self.base_stall)

    @property
    def base_stall(self) -> float:
        """Return the stall of the training thread in a step without a snapshot."""
        without = self._stalls[False]
        return median(without) if len(without) >= 3 else 0.0

    @property
    def held_error(self) -> float:
        """Return the standard error of the stall in a step with a snapshot."""
        return _measure(self._stalls[True]).error

    @property
    def held_seconds(self) -> float:
        """Return the total stall of the training thread in a step with a snapshot."""
        return _median(self._stalls[True]) + _median(self._fence)

    @property
    def fence_seconds(self) -> float:
        """Return the part of `held_seconds` spent waiting for copies at the staging barrier."""
        return _median(self._fence)

    def bytes(self) -> tuple[int, int, int]:
        """Return the bytes per snapshot copied inside windows, outside windows, and at the staging barrier."""
        inside, outside, fence = (int(_median([counts[index] for counts in self._bytes])) for index in range(3))
        return inside, outside, fence

    def gaps(self) -> Mapping[str, GapSum]:
        """Return the measured idle time by `GapKind` value, or "tail" for the wait before the staging barrier."""
        names = dict.fromkeys(name for row in self._gaps for name in row)
        copied = self._copied_in
        return {
            name: GapSum(
                median([row.get(name, _NONE)[0] for row in self._gaps]),
                median([row.get(name, _NONE)[1] for row in self._gaps]),
                int(_median([row.get(name, 0) for row in copied])),
            )
            for name in names
        }

    def stage_times(self) -> Mapping[int, StageTimes]:
        """Return the median operation durations of each stage on this rank."""
        by_stage: dict[int, dict[EventKind, float]] = {}
        for (stage, kind), lengths in self._times.items():
            by_stage.setdefault(stage, {})[kind] = median(lengths)
        return {
            stage: StageTimes(
                forward=times.get(EventKind.FORWARD, 0.0),
                backward=times.get(EventKind.BACKWARD, 0.0),
                input_grad=times.get(EventKind.INPUT_GRAD, 0.0),
                weight_grad=times.get(EventKind.WEIGHT_GRAD, 0.0),
                reduce=times.get(EventKind.REDUCE, 0.0),
            )
            for stage, times in by_stage.items()
        }

    def basis(self) -> Basis:
        """Return the current measurements, to detect drift from them later."""
        windows = [sum(row) + overflow for row, overflow in zip(self._windows, self._overflow, strict=True)]
        return Basis(
            _measure(self._seconds),
            _measure(windows),
            _measure(self._rates[EventKind.COPY_INSIDE]),
            len(self.windows()),
        )


def low_percentile(values: Iterable[float]) -> float:
    """Return the 10th percentile: the minimum for fewer than ten values, and 0 for none."""
    ordered = sorted(values)
    return ordered[len(ordered) // 10] if ordered else 0.0


_COPYING = (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE, EventKind.COPY_FENCE)
_STAGE_WAITS = (EventKind.WAIT_RECV, EventKind.WAIT_SEND, EventKind.WAIT_MIXED)
_NONE = (0, 0.0)


def _median(values: Sequence[float]) -> float:
    return median(values) if values else 0.0


def _measure(values: Sequence[float]) -> Measurement:
    return Measurement(*median_and_error(values)) if len(values) > 1 else Measurement(_median(values), 0.0)
