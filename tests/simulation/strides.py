"""Simulated data sinking: step boundaries that advance by several steps at once."""

from __future__ import annotations

import random
from dataclasses import dataclass, field

__all__ = ["StrideModel"]


@dataclass
class StrideModel:
    """How far the boundaries of one job advance. The default is one step."""

    typical: int = 1
    varies: bool = False
    unit: int = 1
    """The factor on all intervals, so that they span a few boundaries without being multiples of the stride."""
    rng: random.Random = field(default_factory=random.Random)

    @classmethod
    def draw(cls, seed: int) -> StrideModel:
        """Return the model of a seed. It has its own generator, so the seed's other draws do not change."""
        rng = random.Random(f"{seed} strides")
        typical = rng.choice([2, 7, 101, 1000])
        return cls(typical, rng.random() < 0.4, rng.choice([1, typical - 1, typical - 1, typical]), rng)

    def next(self, *, first: bool) -> int:
        """Return the next stride. The `first` of an attempt can be short, which misaligns all later boundaries."""
        if self.varies:
            return self.rng.randint(1, 2 * self.typical)
        return self.rng.randint(1, self.typical) if first else self.typical
