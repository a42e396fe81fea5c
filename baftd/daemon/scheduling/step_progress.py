"""Tracking of step boundaries, to convert intervals from steps to seconds."""

from __future__ import annotations

import statistics
from collections import deque

__all__ = ["StepProgress"]


class StepProgress:
    """Records when a job's trainers passed step boundaries. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._last: float | None = None
        self._step = -1
        self._periods: deque[tuple[float, int]] = deque(maxlen=31)
        """The seconds and the steps from one reported boundary to the next."""

    def record_boundary(self, step: int, now: float) -> None:
        """Record that a rank passed the boundary of `step`. Only a new highest step counts."""
        if step <= self._step:
            return
        if self._last is not None and self._step >= 0:
            self._periods.append((now - self._last, step - self._step))
        self._step = step
        self._last = now

    def begin_attempt(self) -> None:
        """Reset the step count: the attempt may repeat steps, and the time of the restart is not a step."""
        self._step = -1

    @property
    def median_step(self) -> float:
        """Return the median seconds per step, or 0 before the second boundary."""
        return statistics.median(seconds / steps for seconds, steps in self._periods) if self._periods else 0.0

    def interval_seconds(self, every: int) -> float:
        """Return the seconds between events that are due every `every` steps, but only happen at a boundary."""
        stride = statistics.median_low(steps for _, steps in self._periods) if self._periods else 1
        return max(every, stride) * self.median_step
