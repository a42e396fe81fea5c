"""Variants that each violate one parity rule. See `broken`.

Random runs rarely put a node in two groups for one step, so the daemon's parity tests cover that rule.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.redundancy.parity import ParityBlock
from tests.simulation.parity_groups import Agreement

__all__ = ["AnyParity", "AnyStep", "AtOnce", "any_start"]


def any_start(kept: Mapping[int, ParityBlock], safe: ReplicatedCheckpoint | None) -> dict[int, CheckpointId]:
    """All parity of the newest safe checkpoint counts alike, whichever start had it made."""
    return {place: parity.checkpoint for place, parity in kept.items()}


class AnyParity(ParityBlock):
    """Does not look what it is made of. Rules for members are tested without it: it would refuse what they let in."""

    def __post_init__(self) -> None:
        return

    @cached_property
    def checkpoint(self) -> CheckpointId:
        """The newest of which anything is in it."""
        found = (one.shard.checkpoint for shards in self.shards.values() for one in shards)
        return max(found, default=CheckpointId(0, 0))


class AnyStep(Agreement):
    """What a member has said of the step before counts for the next one."""

    def learn(self, before: Agreement) -> None:
        self.said.update(before.said)


class AtOnce(Agreement):
    """Nobody waits until all have named the same group."""

    def is_complete(self, group: tuple[str, ...]) -> bool:
        return True
