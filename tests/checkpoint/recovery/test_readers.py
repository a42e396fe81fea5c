"""Which node reads which shard when no rank has started."""

from collections import Counter

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata, StoredShard
from baftd.checkpoint.recovery.distribution import assign_readers
from baftd.checkpoint.recovery.planner import RestorePlan

TOKEN = FencingToken(1, "a" * 32)


def plan_of(*sources):
    """Return a plan with one rank for each (tier, node, size)."""
    stored = {
        rank: StoredShard(ShardMetadata(TOKEN, rank, len(sources), 1, 1, b"", b"", size), ShardAddress(tier, node, {}))
        for rank, (tier, node, size) in enumerate(sources)
    }
    return RestorePlan(CheckpointId(1, 1), TOKEN, 1, len(sources), stored, (), 1)


def test_every_node_of_a_large_cluster_reads_its_share():
    stores = {f"n{number}": "shared" for number in range(2048)}
    readers = assign_readers(plan_of(*[("durable", "", 1)] * 16384), stores, "n0")
    assert Counter(readers.values()) == dict.fromkeys(stores, 8)


def test_shares_are_equal_in_bytes():
    plan = plan_of(*(("durable", "", size) for size in (1, 1, 3, 1)))
    assert assign_readers(plan, {"a": "shared", "b": "shared"}, "a") == {0: "b", 1: "b", 2: "a", 3: "b"}


def test_shard_is_read_only_where_it_is_reachable():
    plan = plan_of(("durable", "b", 1), ("durable", "b", 1), ("memory", "d", 1), ("peer", "d", 1))
    stores = {"a": "", "b": "first", "c": "first", "d": "second"}
    assert assign_readers(plan, stores, "a") == {0: "b", 1: "c", 2: "d", 3: "d"}
    assert assign_readers(plan, stores, "a", avoided={"b", "d"}) == {0: "c", 1: "c", 2: "d", 3: "d"}
