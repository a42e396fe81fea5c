"""Estimate how much one second of copying slows down a training step.

The cost is estimated separately for copying inside and outside copy windows, from three sources:

    prior             used before anything is measured
    operations        slowdown of operations that overlap a copy (`interference.py`); available after a few steps
    paired steps      total step slowdown (`overhead.py`), minus the measured stall of the training thread

A snapshot also has a fixed cost, regardless of its size: the daemon verifies and commits it, and threads wake up.
Only paired steps measure that cost.

Each source is a normal distribution. The prior and the operation measurements are averaged with weights 1 / error^2,
so a few steps override any prior, and the error is then widened for effects that operations do not show. Paired steps
are applied last. They capture every effect but only as a sum, so their correction is split among the components by
uncertainty (a Kalman update with one observation). When the copy strategy changes, pairing restarts and the current
estimate becomes the prior.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import hypot, sqrt

from baftd.pipeline.interference import SecondCost
from baftd.pipeline.ladder import SecondCosts

__all__ = ["Belief", "CostEstimate", "Paired", "believe", "estimate_costs", "host_prior"]

MODEL_ERROR = 0.3
"""Relative error of the operation-based cost. It ignores communication and assumes that ranks that are slowed at the
same time are slowed equally.
"""
HALF_LIFE_STEPS = 256
"""Half-life of a carried-over estimate, in steps."""
MIN_ERROR = 0.01
"""Minimum error of the operation-based cost, in seconds per second of copying."""
PAIRED_ERROR = 5e-4
"""Minimum error of a paired-step measurement, as a fraction of the step time."""
FIXED_ERROR = 3e-3
"""Minimum prior error of the fixed cost for host memory, as a fraction of the step time."""


@dataclass(frozen=True)
class CostEstimate:
    """Step time lost per second of copying inside and outside copy windows, with standard errors.

    The defaults are the prior for host memory. On two busy cores, copying 1 GB per rank cost 0.13 when gated by windows
    and 0.4 when not.
    """

    inside: float = 0.05
    inside_error: float = 0.1
    outside: float = 0.15
    outside_error: float = 0.25
    fixed: float = 0.0
    """Fixed cost of a snapshot, in seconds."""
    fixed_error: float = 2e-3

    @property
    def costs(self) -> SecondCosts:
        """Return the costs, clamped at zero because a negative cost can only be noise."""
        return SecondCosts(max(0.0, self.inside), max(0.0, self.outside), max(0.0, self.fixed))

    def carried(self, default: CostEstimate | None = None) -> CostEstimate:
        """Return this estimate as a prior for another copy strategy, with errors at least as large as the default's."""
        prior = default or CostEstimate()
        return CostEstimate(
            self.inside,
            max(prior.inside_error, self.inside_error),
            self.outside,
            max(prior.outside_error, self.outside_error),
            self.fixed,
            max(prior.fixed_error, self.fixed_error),
        )

    def faded(self, steps: int, default: CostEstimate | None = None) -> CostEstimate:
        """Return this estimate decayed toward the default prior, with a half-life of `HALF_LIFE_STEPS`.

        Without decay, a strategy that was expensive once would never be tried again.
        """
        prior, weight = default or CostEstimate(), 0.5 ** (max(0, steps) / HALF_LIFE_STEPS)
        return replace(
            self,
            inside=prior.inside + weight * (self.inside - prior.inside),
            outside=prior.outside + weight * (self.outside - prior.outside),
            fixed=prior.fixed + weight * (self.fixed - prior.fixed),
        )


def host_prior(step: float) -> CostEstimate:
    """Return the prior for host memory and steps of `step` seconds."""
    prior = CostEstimate()
    return replace(prior, fixed_error=max(prior.fixed_error, FIXED_ERROR * step))


@dataclass(frozen=True)
class Paired:
    """A paired-step measurement.

    Attributes:
        seconds: Cost of a snapshot beyond the directly measured stall.
        error: Standard error of `seconds`.
        inside: Seconds of copying inside windows per snapshot.
        outside: Seconds of copying outside windows per snapshot.
    """

    seconds: float
    error: float
    inside: float
    outside: float


def estimate_costs(
    guess: CostEstimate, inside: SecondCost | None, outside: SecondCost | None, paired: Paired | None, step: float
) -> CostEstimate:
    """Combine the prior `guess` with the operation and paired-step measurements. `step` is the step time in seconds."""
    inner, inner_error = _combine(guess.inside, guess.inside_error, inside)
    outer, outer_error = _combine(guess.outside, guess.outside_error, outside)
    fixed, fixed_error = guess.fixed, guess.fixed_error
    limits = inner_error, outer_error, fixed_error
    if paired is not None:
        noise = max(paired.error, PAIRED_ERROR * step) ** 2
        model_error = hypot(inner_error * paired.inside, outer_error * paired.outside, fixed_error)
        residual = paired.seconds - inner * paired.inside - outer * paired.outside - fixed
        unexplained = residual**2 - 4 * (model_error**2 + noise)
        if residual > 0 and unexplained > 0 and model_error > 0:
            # The pairs exceed the model by more than two standard errors, so it misses a cost and must yield.
            scale = sqrt(1 + unexplained / model_error**2)
            inner_error, outer_error, fixed_error = scale * inner_error, scale * outer_error, scale * fixed_error
        covariance_inner, covariance_outer = inner_error**2 * paired.inside, outer_error**2 * paired.outside
        variance = covariance_inner * paired.inside + covariance_outer * paired.outside + fixed_error**2 + noise
        gain_inner, gain_outer, gain_fixed = (
            covariance / variance for covariance in (covariance_inner, covariance_outer, fixed_error**2)
        )
        inner += gain_inner * residual
        outer += gain_outer * residual
        fixed += gain_fixed * residual
        inner_error *= sqrt(max(0.0, 1 - gain_inner * paired.inside))
        outer_error *= sqrt(max(0.0, 1 - gain_outer * paired.outside))
        fixed_error *= sqrt(max(0.0, 1 - gain_fixed))
    inner_error, outer_error, fixed_error = map(min, limits, (inner_error, outer_error, fixed_error))
    return CostEstimate(inner, inner_error, outer, outer_error, fixed, fixed_error)


def _combine(value: float, error: float, measured: SecondCost | None) -> tuple[float, float]:
    """Update a prior value and its error with an operation-based measurement."""
    if measured is None:
        return value, error
    variance = measured.error**2 + MIN_ERROR**2
    weight = error**2 / (error**2 + variance)
    value += weight * (measured.value - value)
    return value, hypot(error * sqrt(1 - weight), MODEL_ERROR * value)


# Names from release 0.1.0, kept for compatibility.
Belief = CostEstimate
believe = estimate_costs
