"""Convert between steps and periods, for jobs whose step boundaries advance by several steps at once.

A *period* lasts from one boundary to the next, and its *stride* is the number of steps in it. A snapshot can only start
at a boundary, so the governor measures and plans in periods: wherever its parts say "step", they mean a period. Only
its interface counts the job's steps.
"""

from __future__ import annotations

from collections import deque
from statistics import median_low

from baftd.scheduling.profile import KEPT

__all__ = ["Strides"]

MAX_JUMPS = 256
"""Periods of several steps whose numbers are remembered. No rank's report is later than that."""


class Strides:
    """Numbers the periods of one attempt consecutively, and tracks their typical stride."""

    def __init__(self) -> None:
        self.typical = 1
        """The median stride. It is kept while it is within the middle half of the recent ones."""
        self._recent: deque[int] = deque(maxlen=KEPT)
        self._reached = 0
        self._jumps: deque[tuple[int, int]] = deque(maxlen=MAX_JUMPS)
        """The last step of each recent period of several steps, and the steps up to it that were no boundary."""

    def add(self, step: int, stride: int) -> None:
        """Record the period that began at `step`. Only the first rank to report it counts."""
        if step < self._reached:
            return
        self._reached = step + stride
        if stride > 1:
            self._jumps.append((self._reached, step - self.number(step) + stride - 1))
        self._recent.append(stride)
        if stride != self.typical:
            ordered = sorted(self._recent)
            quarter = len(ordered) // 4
            if len(ordered) < 4 or not ordered[quarter] <= self.typical <= ordered[-1 - quarter]:
                self.typical = median_low(ordered)

    def number(self, step: int) -> int:
        """Return the number of the period that begins at `step`, or estimate it for a future step."""
        if step > self._reached:
            return self.number(self._reached) + -(-(step - self._reached) // self.typical)
        return step - next((skipped for end, skipped in reversed(self._jumps) if end <= step), 0)

    def periods(self, interval: int) -> float:
        """Return the average number of periods between snapshots at an interval of `interval` steps."""
        return max(1.0, interval / self.typical)
