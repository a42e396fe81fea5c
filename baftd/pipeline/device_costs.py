"""Estimate how much copying slows down a job on accelerators. Retired: `_cost/` replaces it."""

from __future__ import annotations

from dataclasses import replace
from math import hypot

from baftd.pipeline._cost.job import MAX_PAIRED_STALL
from baftd.pipeline._cost.slowdown import SlowdownEstimator
from baftd.pipeline.costs import CostEstimate, Paired, estimate_costs

__all__ = ["DEVICE_PRIOR", "DeviceCostEstimator"]

DEVICE_PRIOR = CostEstimate(inside=0.001, inside_error=0.002, outside=0.003, outside_error=0.004, fixed_error=2e-4)


class DeviceCostEstimator(SlowdownEstimator):
    """Corrects a prior with pairs of step times from which the measured stalls are removed."""

    def __init__(self) -> None:
        super().__init__(pairs=512)

    def add(self, step: int, seconds: float, stall: float, copied: bool) -> None:
        """Record a step, unless its stall is large."""
        if stall <= MAX_PAIRED_STALL * seconds:
            super().add(step, seconds, stall, copied)

    def estimate(self, prior: CostEstimate, step: float, inside: float, outside: float) -> CostEstimate:
        """Return `prior`, updated with the pairs. The arguments are as for `correct`."""
        if (measured := self._measure(step)) is None:
            return prior
        excess = measured[0] - (prior.fixed + prior.inside * inside + prior.outside * outside)
        self.contradicted = excess > (1 if self.contradicted else 4) * hypot(measured[1], prior.fixed_error)
        if self.contradicted:
            prior = replace(prior, fixed_error=hypot(prior.fixed_error, excess))
        return estimate_costs(prior, None, None, Paired(*measured, inside, outside), step)
