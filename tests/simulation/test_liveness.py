"""With just enough memory and disk, a job commits again in every tier, and never frees its only checkpoint."""

from __future__ import annotations

import re
from collections import Counter
from typing import Any

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.node.leftovers import Buffer, LeftoverPolicy, Loss, Purpose
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.storage.base.retention import to_delete
from tests.simulation.cluster import Rules
from tests.simulation.run import simulate

pytestmark = pytest.mark.slow

CHUNK = 40


class WaitsForCommit(LeftoverPolicy):
    """Evicts only empty and abandoned slots."""

    def _loss(self, buffer: Buffer, *args: Any) -> Loss | None:
        loss = super()._loss(buffer, *args)
        return loss if buffer.kind == "slot" and loss in (Loss.NOTHING, Loss.UNDO) else None


class KeepsReplicas(LeftoverPolicy):
    def _replica_loss(self, *args: Any) -> None:
        return None


class NeverRebalances(LeftoverPolicy):
    def replica_purpose(self, *args: Any) -> Purpose:
        return Purpose.REPLICA


class NeedsAllSlots(LeftoverPolicy):
    def slots_for_first_commit(self, *args: Any) -> int:
        return 3


class EvictsAnyMovedShard(LeftoverPolicy):
    def is_duplicate(self, shard: ShardMetadata) -> bool:
        return True


class IgnoresDeadRanks(LeftoverPolicy):
    @staticmethod
    def needs_all_ranks(*args: Any) -> bool:
        return False


def keeps_failed_writes(*args: Any, writing: object = None, full: bool = False, **kwargs: Any) -> list[CheckpointId]:
    return to_delete(*args, **kwargs)


def with_policy(policy: type[LeftoverPolicy]) -> Rules:
    return Rules(node=type("Node", (NodeStateMachine,), {"leftover_class": policy}))


BROKEN = {
    "old slots stay": (with_policy(WaitsForCommit), "does not commit", 2),
    "old replicas stay": (with_policy(KeepsReplicas), "does not replicate", 14),
    "a stand-in holder stays full": (with_policy(NeverRebalances), "does not replicate", 154),
    "a rank needs all slots at once": (with_policy(NeedsAllSlots), "does not commit", 1),
    "failed writes stay": (Rules(to_delete=keeps_failed_writes), "does not make durable", 2),
    "a lost node goes unnoticed": (with_policy(IgnoresDeadRanks), "newest restorable checkpoint", 79),
    "the only copy is evicted": (with_policy(EvictsAnyMovedShard), "newest restorable checkpoint", 12),
}
"""The rules, the violation that they must cause, and the first seed to try."""


@pytest.mark.parametrize("first", range(0, 5 * CHUNK, CHUNK))
@pytest.mark.sample(1)
def test_every_tier_commits_again(first: int) -> None:
    evicted: Counter[Loss] = Counter()
    full_disks = 0
    for seed in range(first, first + CHUNK):
        outcome = simulate(seed, finite=True)
        assert not outcome.violation, f"python -m tests.simulation --finite --trace --seed {seed}"
        assert outcome.capacity is not None
        evicted += outcome.capacity.evicted
        full_disks += outcome.capacity.full_disks
    assert evicted.keys() >= {Loss.OLDER_STEP, Loss.DUPLICATE, Loss.REDUNDANCY}
    assert full_disks


@pytest.mark.sample(1)
@pytest.mark.parametrize("rule", BROKEN)
def test_a_broken_rule_is_detected(rule: str) -> None:
    rules, expected, first = BROKEN[rule]
    violations = (simulate(seed, rules=rules, finite=True).violation for seed in range(first, first + 200))
    assert any(re.search(expected, violation) for violation in violations)
