"""A first-order model of wasted time, after Young (1974). It picks each method's interval."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass

from _goodput_analysis import Cost

__all__ = ["MethodModel"]


@dataclass(frozen=True)
class MethodModel:
    """The costs of a checkpoint method, in seconds."""

    step: float
    checkpoint: float
    min_interval: int = 1
    """Steps that a checkpoint takes to finish."""

    @classmethod
    def of(cls, cost: Cost) -> MethodModel:
        """Return the model of a method whose checkpoints have this measured cost."""
        # The total is noisy, but cannot be less than the stall.
        checkpoint = max(statistics.median(cost.totals), statistics.median(cost.stalls), 1e-6)
        return cls(cost.step, checkpoint, cost.background_steps)

    def lost_steps(self, interval: int) -> float:
        """Return the mean number of finished steps that a failure loses."""
        return (interval - 1) / 2 + self.min_interval - 1

    def waste(self, interval: int, mtbf: float) -> float:
        """Return the wasted time per second of training, with `mtbf` seconds between failures."""
        per_failure = self.lost_steps(interval) * self.step
        return self.checkpoint / (interval * self.step) + per_failure / mtbf

    def best_interval(self, mtbf: float) -> int:
        """Return the interval in steps that wastes the least time."""
        best = math.sqrt(2 * self.checkpoint * mtbf) / self.step
        candidates = (max(self.min_interval, rounded) for rounded in (math.floor(best), math.ceil(best)))
        return min(candidates, key=lambda interval: self.waste(interval, mtbf))
