"""The stall budget, which limits how long the staging barrier may wait, averaged over a few steps.

If the expected windows did not open, the snapshot is dropped as `late` instead of stalling training. The skip is
counted and logged, and the next snapshot is planned from the new window timings.
"""

from __future__ import annotations

from collections import deque
from math import inf
from statistics import median_low

__all__ = ["Allowance"]

PERIODS = 8
"""The bucket holds the budget of this many steps, or of twice the snapshot interval if that is more."""
LENGTHS = 9
"""Number of steps in the median step time, so that a compilation or one very short step does not skew it."""


class Allowance:
    """A token bucket of time. Each step adds `budget` times its duration, and each barrier subtracts its wait."""

    def __init__(self) -> None:
        self._lengths: deque[int] = deque(maxlen=LENGTHS)
        self._one = 0.0
        """The budget of a typical step, in ns."""
        self._credit = 0.0
        self._most = 0.0
        self._since = 0
        self._apart = 1

    def passed(self, period: int, budget: float, *, apart: bool = False) -> None:
        """Add the credit for a finished step.

        Args:
            period: Duration of the step in ns.
            budget: Fraction of it that snapshots may cost, such as 0.01.
            atypical: The step included other work, such as an evaluation. It earns no credit and is left out of the
                median.
        """
        if not apart:
            self._lengths.append(period)
        fresh = not self._most
        self._since = 1 if fresh else self._since + 1
        self._one = budget * median_low(self._lengths) if self._lengths else 0.0
        self._most = max(PERIODS, 2 * max(self._apart, self._since)) * self._one
        earned = 0.0 if apart else budget * period
        self._credit = self._most if fresh else min(self._most, self._credit + earned)

    def begun(self) -> None:
        """Record that a snapshot has started, to track the snapshot interval."""
        self._apart, self._since = max(1, self._since), 0

    @property
    def seconds(self) -> float:
        """Maximum wait of the next barrier, which is at least the budget of one typical step.

        Unlimited until a step has been measured.
        """
        return max(self._credit, self._one) * 1e-9 if self._most else inf

    def waited(self, nanoseconds: int) -> None:
        """Charge the wait of a budgeted barrier. An overrun is not carried over to the next snapshot."""
        self._credit = max(0.0, self._credit - nanoseconds)
