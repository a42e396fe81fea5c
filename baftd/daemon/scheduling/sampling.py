"""Sampling of the steps whose events are analyzed. Unpacking all of them would cost a fast job a whole core."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, field

__all__ = ["CLOSELY_AGAIN", "LOOKED_AT_FIRST", "SHARE", "Thinning"]

LOOKED_AT_FIRST = 8
"""Number of initial steps that are all sampled."""
CLOSELY, CLOSELY_AGAIN = 64, 16
"""Number of steps sampled as often as `MIN_SAMPLE_INTERVAL` allows, at the start of a job and after a plan change. Each
step that misses its plan adds one.
"""
APART = 0.25
"""Minimum seconds between sampled steps, applied separately to steps with and without a snapshot."""
SHARE = 0.00125
"""Fraction of a core available for further sampling, applied separately to steps with and without a snapshot."""


@dataclass
class Thinning:
    """Selects the same steps for all ranks, and samples steps with and without a snapshot independently."""

    chosen: OrderedDict[int, bool] = field(default_factory=OrderedDict)
    steps: int = 0
    close: int = CLOSELY
    due: dict[bool, float] = field(default_factory=lambda: {False: 0.0, True: 0.0})
    paid: dict[bool, float] = field(default_factory=lambda: {False: 0.0, True: 0.0})

    def wants(self, step: int, copied: bool, now: float) -> bool:
        """Return True if the events of `step` should be analyzed."""
        known = self.chosen.get(step)
        if known is not None:
            return known
        self.steps += 1
        dense = self.close > 0 and now >= self.due[copied]
        wanted = self.steps <= LOOKED_AT_FIRST or dense or now >= max(self.due[copied], self.paid[copied])
        if wanted:
            self.due[copied] = self.paid[copied] = now + APART
            self.close = max(0, self.close - 1)
        self.chosen[step] = wanted
        while len(self.chosen) > 64:
            self.chosen.popitem(last=False)
        return wanted

    def took(self, copied: bool, seconds: float) -> None:
        """Charge the CPU time spent on one rank's events to the budget."""
        self.paid[copied] += seconds / SHARE

    def closely(self, steps: int) -> None:
        """Sample the next `steps` steps at the maximum rate."""
        self.close = max(self.close, min(CLOSELY_AGAIN, self.close + steps))
