"""Merge a prior, operation slowdowns and paired steps into copy costs. Retired: `_cost/` replaces it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import hypot, sqrt

from baftd.pipeline.interference import SecondCost
from baftd.pipeline.ladder import SecondCosts

__all__ = ["Belief", "CostEstimate", "Paired", "believe", "estimate_costs", "host_prior"]


@dataclass(frozen=True)
class CostEstimate:
    """Step time lost per second of copying inside and outside copy windows, with standard errors."""

    inside: float = 0.05
    inside_error: float = 0.1
    outside: float = 0.15
    outside_error: float = 0.25
    fixed: float = 0.0
    """Further seconds per snapshot."""
    fixed_error: float = 2e-3

    @property
    def costs(self) -> SecondCosts:
        """Return the costs, clamped at zero because a negative cost can only be noise."""
        return SecondCosts(max(0.0, self.inside), max(0.0, self.outside), max(0.0, self.fixed))

    def carried(self, default: CostEstimate | None = None) -> CostEstimate:
        """Return this estimate with errors at least as large as the default's."""
        prior, names = default or CostEstimate(), ("inside_error", "outside_error", "fixed_error")
        return replace(self, **{name: max(getattr(prior, name), getattr(self, name)) for name in names})

    def faded(self, steps: int, default: CostEstimate | None = None) -> CostEstimate:
        """Return this estimate decayed toward the default, with a half-life of 256 steps."""
        prior, weight = default or CostEstimate(), 0.5 ** (max(0, steps) / 256)
        names = ("inside", "outside", "fixed")
        return replace(self, **{n: weight * getattr(self, n) + (1 - weight) * getattr(prior, n) for n in names})


def host_prior(step: float) -> CostEstimate:
    """Return the default estimate for steps of `step` seconds."""
    return CostEstimate(fixed_error=max(CostEstimate.fixed_error, 3e-3 * step))


@dataclass(frozen=True)
class Paired:
    """A snapshot's cost beyond its stall, the standard error, and its copy times inside and outside windows."""

    seconds: float
    error: float
    inside: float
    outside: float


def estimate_costs(
    guess: CostEstimate, inside: SecondCost | None, outside: SecondCost | None, paired: Paired | None, step: float
) -> CostEstimate:
    """Combine `guess` with the measurements, weighted by their errors. `step` is the step time in seconds."""
    parts = [
        _combine(guess.inside, guess.inside_error, inside),
        _combine(guess.outside, guess.outside_error, outside),
        (guess.fixed, guess.fixed_error),
    ]
    if paired is not None:  # A Kalman update with one observation.
        terms = [(*part, seconds) for part, seconds in zip(parts, (paired.inside, paired.outside, 1.0), strict=True)]
        noise = max(paired.error, 5e-4 * step) ** 2
        model = sum((error * seconds) ** 2 for _, error, seconds in terms)
        residual = paired.seconds - sum(value * seconds for value, _, seconds in terms)
        # If the pairs exceed the model by more than two standard errors, it misses a cost and must yield.
        scale = 1 + max(0.0, residual**2 - 4 * (model + noise)) / model if residual > 0 and model > 0 else 1.0
        for index, (value, error, seconds) in enumerate(terms):
            gain = scale * error**2 * seconds / (scale * model + noise)
            parts[index] = value + gain * residual, error * sqrt(min(1.0, scale * max(0.0, 1 - gain * seconds)))
    return CostEstimate(*parts[0], *parts[1], *parts[2])


def _combine(value: float, error: float, measured: SecondCost | None) -> tuple[float, float]:
    if measured is None:
        return value, error
    weight = error**2 / (error**2 + measured.error**2 + 1e-4)
    value += weight * (measured.value - value)
    return value, hypot(error * sqrt(1 - weight), 0.3 * value)


Belief = CostEstimate
believe = estimate_costs
