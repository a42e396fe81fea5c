"""Encode inventories and restore plans as records, which nodes exchange during a restore."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import (
    Record,
    checkpoint_from_record,
    checkpoint_record,
    replicated_from_record,
    replicated_record,
    token_from_record,
    token_record,
)
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.errors import FormatError

__all__ = ["inventory_from_record", "inventory_record", "plan_from_record", "plan_record"]


def inventory_record(inventory: ShardInventory) -> Record:
    """Encode an inventory as a dict of MessagePack types. Chunk digests are omitted: a fetch requests them later."""
    return {
        "node": inventory.node,
        "incarnation": inventory.incarnation,
        "shards": [_stored_shard_record(stored) for stored in inventory.shards],
        "epochs": [epoch.to_record() for epoch in inventory.epochs],
        "highest": inventory.highest_step,
        "bad": [[checkpoint_record(checkpoint), rank, reason] for checkpoint, rank, reason in inventory.bad],
        "quarantined": [[checkpoint_record(checkpoint), reason] for checkpoint, reason in inventory.quarantined],
        "copied": replicated_record(inventory.copied),
        "unavailable": [[checkpoint_record(checkpoint), reason] for checkpoint, reason in inventory.unavailable],
    }


def inventory_from_record(record: Record) -> ShardInventory:
    """Decode the result of `inventory_record`. Raise `FormatError` if it is malformed."""
    try:
        return ShardInventory(
            node=str(record["node"]),
            incarnation=str(record["incarnation"]),
            shards=tuple(_stored_shard_from_record(stored) for stored in record["shards"]),
            epochs=tuple(EpochMetadata.from_record(epoch) for epoch in record["epochs"]),
            highest_step=int(record["highest"]),
            bad=tuple(
                (_require_checkpoint(checkpoint), int(rank), str(reason)) for checkpoint, rank, reason in record["bad"]
            ),
            quarantined=tuple(
                (_require_checkpoint(checkpoint), str(reason)) for checkpoint, reason in record["quarantined"]
            ),
            copied=replicated_from_record(record["copied"]),
            unavailable=tuple(
                (_require_checkpoint(checkpoint), str(reason)) for checkpoint, reason in record.get("unavailable", ())
            ),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed inventory record: {error!r}") from error


def plan_record(plan: RestorePlan) -> Record:
    """Encode a restore plan as a dict of MessagePack types, without chunk digests."""
    return {
        "checkpoint": checkpoint_record(plan.checkpoint),
        "token": token_record(plan.token) if plan.token is not None else None,
        "updates": plan.updates,
        "world": plan.world,
        "sources": [_stored_shard_record(stored) for _, stored in sorted(plan.sources.items())],
        "passed_over": list(plan.passed_over),
        "highest": plan.highest_step,
    }


def plan_from_record(record: Record) -> RestorePlan:
    """Decode the result of `plan_record`. Raise `FormatError` if it is malformed."""
    try:
        sources = [_stored_shard_from_record(stored) for stored in record["sources"]]
        return RestorePlan(
            checkpoint=checkpoint_from_record(record["checkpoint"]),
            token=token_from_record(record["token"]) if record["token"] is not None else None,
            updates=int(record["updates"]),
            world=int(record["world"]),
            sources={stored.shard.rank: stored for stored in sources},
            passed_over=tuple(str(text) for text in record["passed_over"]),
            highest_step=int(record["highest"]),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed restore plan record: {error!r}") from error


def _stored_shard_record(stored: StoredShard) -> Record:
    return {
        "shard": {**stored.shard.to_record(), "digests": b""},
        "tier": stored.source.tier,
        "node": stored.source.node,
        "place": stored.source.place,
    }


def _stored_shard_from_record(record: Record) -> StoredShard:
    tier = record["tier"]
    if tier not in ("memory", "peer", "durable"):
        raise FormatError(f"unknown tier {tier!r}")
    return StoredShard(
        ShardMetadata.from_record(record["shard"]), ShardAddress(tier, str(record["node"]), dict(record["place"]))
    )


def _require_checkpoint(value: object) -> CheckpointId:
    checkpoint = checkpoint_from_record(value)
    if checkpoint is None:
        raise FormatError("missing checkpoint ID")
    return checkpoint
