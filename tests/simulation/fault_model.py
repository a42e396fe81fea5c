"""The faults that a run may inject."""

from __future__ import annotations

import random
from dataclasses import dataclass

__all__ = ["FaultModel"]


@dataclass
class FaultModel:
    """The probability of each fault. Each seed draws its own, so that some runs have only one kind of fault."""

    journal_crashes: float = 0.0
    """A daemon or coordinator dies between two records of its journal."""
    corrupt: float = 0.0
    """A rank's replica of the state differs (silent corruption)."""
    torn_snapshots: float = 0.0
    slow_writers: float = 0.0
    stale: float = 0.0
    """A process outlives its attempt."""
    new_layouts: float = 0.0
    full_disk: float = 0.0
    rollbacks: float = 0.0
    reshards: float = 0.0
    """An attempt has a different world size or layout than the previous one."""
    dedup_changes: float = 0.0
    """The deduplication plan changes at a step, and ranks switch at different times. 0 disables deduplication."""
    lost_transfers: float = 0.0
    """A transfer does not reach the replica holder."""
    unresponsive: float = 0.0
    """A node does not answer during the search for a parity group."""
    faults: tuple[int, ...] = ()
    """Weights of the kinds of faults in `run._Faults`."""

    @classmethod
    def draw(cls, rng: random.Random, kinds: int) -> FaultModel:
        """Return the fault model of a seed."""
        return cls(
            journal_crashes=rng.choice([0.0, 0.0, 0.004]),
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
    def fault_free(cls) -> FaultModel:
        """Return a model without faults."""
        return cls()
