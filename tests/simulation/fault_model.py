"""The faults that a run may inject."""

from __future__ import annotations

import random
from dataclasses import dataclass

__all__ = ["Weather"]


@dataclass
class Weather:
    """What may go wrong in a run, and how often. Each seed draws its own, so that some go wrong in one way only."""

    torn_shells: float = 0.0
    """A daemon or coordinator dies between two records of its journal."""
    corrupt: float = 0.0
    """A rank's replica of the state differs (silent corruption)."""
    torn_snapshots: float = 0.0
    slow_writers: float = 0.0
    stale: float = 0.0
    """A process outlives its run."""
    new_layouts: float = 0.0
    full_disk: float = 0.0
    rollbacks: float = 0.0
    reshards: float = 0.0
    """A start has another number of ranks, or another layout, than the one before."""
    divisions: float = 0.0
    """At a step, what ranks hold is divided anew; each comes to the newer plan when it hears of it. 0: no division."""
    lost_transfers: float = 0.0
    """A copy does not arrive at the node that is to keep it."""
    unheard: float = 0.0
    """A node does not answer another one that looks for a parity group."""
    faults: tuple[int, ...] = ()
    """Weights of the kinds of faults in `run._Faults`."""

    @classmethod
    def draw(cls, rng: random.Random, kinds: int) -> Weather:
        """The weather of a seed."""
        return cls(
            torn_shells=rng.choice([0.0, 0.0, 0.004]),
            corrupt=rng.choice([0.0, 0.0, 0.02, 0.2]),
            torn_snapshots=rng.choice([0.0, 0.03, 0.15]),
            slow_writers=rng.choice([0.0, 0.05, 0.2]),
            stale=rng.choice([0.0, 0.3, 0.9]),
            new_layouts=rng.choice([0.0, 0.0, 0.03]),
            full_disk=rng.choice([0.0, 0.05, 0.3]),
            rollbacks=rng.choice([0.0, 0.0, 0.1, 0.4]),
            reshards=rng.choice([0.0, 0.0, 0.3, 0.8]),
            faults=(*(rng.choice([0, 1, 1, 4]) for _ in range(kinds - 1)), 1),
        )

    @classmethod
    def fair(cls) -> Weather:
        """Nothing goes wrong."""
        return cls()
