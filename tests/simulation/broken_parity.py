"""Variants that each violate one parity rule. See `broken`.

Random runs rarely put a node in two groups for one step, so the daemon's parity tests cover that rule.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cached_property

from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.redundancy.parity import ParityBlock
from tests.simulation.parity_groups import Agreement

__all__ = ["AnyParity", "AnyStep", "AtOnce", "any_attempt"]


def any_attempt(kept: Mapping[int, ParityBlock], safe: ReplicatedCheckpoint | None) -> dict[int, CheckpointId]:
    """Treat all parity of the newest replicated checkpoint alike, whichever attempt encoded it."""
    return {place: parity.checkpoint for place, parity in kept.items()}


class AnyParity(ParityBlock):
    """Skips the validation of its shards, which would otherwise mask a broken agreement rule."""

    def __post_init__(self) -> None:
        return

    @cached_property
    def checkpoint(self) -> CheckpointId:
        """The newest checkpoint among its shards."""
        found = (one.shard.checkpoint for shards in self.shards.values() for one in shards)
        return max(found, default=CheckpointId(0, 0))


class AnyStep(Agreement):
    """Reuses the members' proposals from the previous step."""

    def learn(self, before: Agreement) -> None:
        self.proposals.update(before.proposals)


class AtOnce(Agreement):
    """Does not wait until all members have proposed the same group."""

    def is_complete(self, group: tuple[str, ...]) -> bool:
        return True
