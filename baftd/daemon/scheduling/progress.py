"""Tracking of step boundaries, to tell a job that trains from one that hangs."""

from __future__ import annotations

import statistics
from collections import deque

__all__ = ["Pace"]

QUIET_AFTER = 60.0
"""A process that passed no boundary for max(this, three median steps) does not count as advancing."""


class Pace:
    """When a job's processes passed boundaries: tells one that trains from one that hangs.

    Times are monotonic seconds. `touch` counts as a sign of life without being a boundary (the end of a restore).
    """

    def __init__(self) -> None:
        self._last: float | None = None
        self._step = -1
        self._intervals: deque[float] = deque(maxlen=31)

    def boundary(self, step: int, now: float) -> None:
        """Note that some rank passed the boundary of `step`; only a new highest step counts."""
        if step <= self._step:
            return
        if self._last is not None and self._step >= 0:
            self._intervals.append((now - self._last) / (step - self._step))
        self._step = step
        self._last = now

    def touch(self, now: float) -> None:
        """Note a sign of life that is no boundary."""
        self._last = now

    @property
    def median_step(self) -> float:
        """Median seconds a step; 0 before two boundaries."""
        return statistics.median(self._intervals) if self._intervals else 0.0

    def advances(self, now: float) -> bool:
        """Whether a boundary was passed within max(60 s, three median steps)."""
        return self._last is not None and now - self._last <= self.quiet_after

    @property
    def quiet_after(self) -> float:
        """Seconds after which silence counts as not advancing."""
        return max(QUIET_AFTER, 3 * self.median_step)

    def age(self, now: float) -> float:
        """Seconds since the last boundary or sign of life; infinite before the first."""
        return float("inf") if self._last is None else now - self._last
