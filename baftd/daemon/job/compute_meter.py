"""Measure for how long a rank works in a step, as opposed to waiting. No I/O."""

from __future__ import annotations

from collections import deque
from math import dist, inf, sqrt
from statistics import fmean

from baftd.scheduling.events import EVENT_BYTES, OPERATIONS, WAITS, EventKind, raw_events
from baftd.scheduling.timeline import covered
from baftd.wire.messages import Timings
from baftd.wire.messages.job_reports import COMPUTE_SAMPLES, ComputeTime

SAMPLE_INTERVAL = 0.25
INTERVAL_PER_EVENT = 0.002
"""The mean seconds between two samples. They grow with the number of events, which bounds the daemon's CPU time."""
MAX_MISSES = 4
"""Consecutive steps that cannot be measured, after which the earlier samples no longer describe the rank."""
_IDLE = WAITS | {EventKind.TAIL}
_GOLDEN_RATIO = (1 + sqrt(5)) / 2


class ComputeMeter:
    """Samples the steps of one rank in one attempt."""

    def __init__(self) -> None:
        self.obstacle = "measuring"
        """The key of `UNWATCHED_REASONS` that applies while there is no report."""
        self._seconds: deque[float] = deque(maxlen=COMPUTE_SAMPLES)
        self._due = -inf
        self._misses = 0
        self._first_stage = 0

    def add(self, step: Timings, now: float) -> None:
        """Sample a step if one is due, and if all of its waits are known."""
        is_timed = step.copied or not step.device_timed  # A device times its waits only during a snapshot.
        if now < self._due or step.apart or not is_timed or len(step.events) % EVENT_BYTES:
            return
        # Once nodes are compared, all must use the same steps, or the first to see the job slow down would be blamed.
        is_compared = len(self._seconds) == COMPUTE_SAMPLES
        if step.off_sample and (is_compared or not step.events):
            return
        events = list(raw_events(step.events))
        # At a fixed interval, one node could see only the long steps of a job, and another only the short ones.
        jitter = 0.5 + step.step * _GOLDEN_RATIO % 1
        self._due = now + jitter * (SAMPLE_INTERVAL + INTERVAL_PER_EVENT * len(events))
        begun, window = step.begun, EventKind.WINDOW.value
        ended = begun + step.period
        waits = [
            (begin - begun if begin > begun else 0, (end if end < ended else ended) - begun)
            for kind, stage, _, begin, end, _ in events
            if (stage if kind == window else kind) in _IDLE
        ]
        if step.hides_waits:
            self._on_miss("hidden_waits")
        elif step.lost:
            self._on_miss("too_many_waits")
        elif not waits:
            self._on_miss("no_waits")
        else:
            busy = step.period - covered(waits) - step.fence_ns - step.boundary_ns
            self._seconds.append(max(1e-3, busy * 1e-9 / step.stride))
            self._first_stage = min((event[1] for event in events if event[0] in OPERATIONS), default=0)
            self._misses = 0
            self.obstacle = "measuring"

    def _on_miss(self, reason: str) -> None:
        self._misses += 1
        if self._misses >= MAX_MISSES:
            self._seconds.clear()
            self.obstacle = reason

    def report(self, rank: int, stage: str) -> ComputeTime | None:
        """Return the times, or None if there are too few. `stage` describes what the rank has registered."""
        seconds, count = self._seconds, len(self._seconds)
        if count < COMPUTE_SAMPLES:
            return None
        mean = fmean(seconds)
        error = dist(seconds, [mean] * count) / sqrt(count * (count - 1))
        return ComputeTime(rank, f"{self._first_stage} {stage}", mean, error)
