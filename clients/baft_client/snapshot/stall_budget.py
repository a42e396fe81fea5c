"""The stall budget, which limits how long the staging barrier may wait, averaged over a few steps.

If the expected windows did not open, the snapshot is dropped as `late` instead of stalling training. The skip is
counted and logged, and the next snapshot is planned from the new window timings.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median_low

__all__ = ["StallBudget"]

MIN_BURST_STEPS = 8
"""The bucket holds the budget of this many steps, or of twice the snapshot interval if that is more."""
STEP_HISTORY = 9
"""Number of steps in the median step time, so that a compilation or one very short step does not skew it."""


class StallBudget:
    """A token bucket of time. Each step adds `budget` times its duration, and each barrier subtracts its wait."""

    def __init__(self) -> None:
        self._lengths: deque[int] = deque(maxlen=STEP_HISTORY)
        self._per_step = 0.0
        """The budget of a typical step, in ns."""
        self._credit = 0.0
        self._capacity = 0.0
        self._steps_since_snapshot = 0
        self._snapshot_interval = 1

    def record_step(self, period: int, budget: float, *, atypical: bool = False) -> None:
        """Add the credit for a finished step.

        Args:
            period: Duration of the step in ns.
            budget: Fraction of it that snapshots may cost, such as 0.01.
            atypical: The step included other work, such as an evaluation. It earns no credit and is left out of the
                median.
        """
        if not atypical:
            self._lengths.append(period)
        fresh = not self._capacity
        self._steps_since_snapshot = 1 if fresh else self._steps_since_snapshot + 1
        self._per_step = budget * median_low(self._lengths) if self._lengths else 0.0
        self._capacity = (
            max(MIN_BURST_STEPS, 2 * max(self._snapshot_interval, self._steps_since_snapshot)) * self._per_step
        )
        earned = 0.0 if atypical else budget * period
        self._credit = self._capacity if fresh else min(self._capacity, self._credit + earned)

    def record_snapshot(self) -> None:
        """Record that a snapshot has started, to track the snapshot interval."""
        self._snapshot_interval, self._steps_since_snapshot = max(1, self._steps_since_snapshot), 0

    @property
    def seconds(self) -> float:
        """Maximum wait of the next barrier, which is at least the budget of one typical step.

        Unlimited until a step has been measured.
        """
        return max(self._credit, self._per_step) * 1e-9 if self._capacity else inf

    def record_wait(self, nanoseconds: int) -> None:
        """Charge the wait of a budgeted barrier. An overrun is not carried over to the next snapshot."""
        self._credit = max(0.0, self._credit - nanoseconds)
