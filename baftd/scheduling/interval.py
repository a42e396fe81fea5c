"""Compute the snapshot interval in steps and the durable checkpoint interval in seconds.

steps_for  the smallest interval that keeps the snapshot cost within the budget
daly       the optimal trade-off between checkpoint cost and work lost to failures
"""

from __future__ import annotations

from dataclasses import dataclass
from math import ceil, sqrt

from baftd.errors import UsageError

__all__ = ["LONGEST", "Interval", "daly", "steps_for"]

LONGEST = 1 << 20
"""Maximum interval in steps. A snapshot that needs more is not worth planning for."""


@dataclass(frozen=True)
class Interval:
    """A snapshot interval in steps or in seconds. If both are 0, it is the shortest that the budget allows (auto)."""

    steps: int = 0
    seconds: float = 0.0

    def __post_init__(self) -> None:
        if self.steps < 0 or not 0 <= self.seconds < float("inf") or (self.steps and self.seconds):
            raise UsageError(
                f"invalid interval: expected auto, a number of steps or a duration, got {self.steps} steps and "
                f"{self.seconds} s."
            )

    @property
    def auto(self) -> bool:
        """Return True if the planner chooses the interval."""
        return not self.steps and not self.seconds

    def fixed_steps(self, step_seconds: float) -> int:
        """Return a fixed interval in steps, or 0 for auto. Seconds round down, so snapshots are never less frequent."""
        if self.seconds:
            return max(1, min(LONGEST, int(self.seconds / step_seconds))) if step_seconds > 0 else 1
        return min(LONGEST, self.steps)


def steps_for(cost: float, budget: float, step_seconds: float) -> int:
    """Return the smallest interval at which a snapshot of `cost` seconds stays within `budget` (a fraction of a step).

    The result is ceil(cost / (budget * step_seconds)), clamped to [1, `LONGEST`], even if the step time is unknown.
    """
    if cost <= 0:
        return 1
    allowed = budget * step_seconds
    if allowed <= 0 or cost / allowed >= LONGEST:
        return LONGEST
    # Tolerate rounding error: a quotient of 3.0000000000000004 means 3.
    return max(1, ceil(cost / allowed - 1e-9))


def daly(write_seconds: float, mtbf_seconds: float) -> float:
    """Return the higher-order optimal checkpoint interval in seconds, or the MTBF if a write takes at least twice that.

    J. T. Daly, A higher order estimate of the optimum checkpoint interval for restart dumps, FGCS 22(3), 2006, (37):
    sqrt(2 d M) * (1 + sqrt(d / 2M) / 3 + (d / 2M) / 9) - d for d < 2 M. In this model the restart time does not affect
    the optimum.
    """
    if not (0 < write_seconds < float("inf") and 0 < mtbf_seconds < float("inf")):
        raise UsageError(
            "cannot compute a checkpoint interval: write time and mean time between failures must be positive and "
            f"finite, got {write_seconds} s and {mtbf_seconds} s."
        )
    if write_seconds >= 2 * mtbf_seconds:
        return mtbf_seconds
    ratio = write_seconds / (2 * mtbf_seconds)
    return sqrt(2 * write_seconds * mtbf_seconds) * (1 + sqrt(ratio) / 3 + ratio / 9) - write_seconds
