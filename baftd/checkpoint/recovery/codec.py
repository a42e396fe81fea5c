"""Encode inventories and restore plans as records, which nodes exchange during a restore."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import (
    EpochFacts,
    Held,
    Inventory,
    Record,
    ShardFacts,
    Source,
    checkpoint_from,
    checkpoint_record,
    copied_from,
    copied_record,
    token_from,
    token_record,
)
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.errors import FormatError

__all__ = ["inventory_from", "inventory_record", "plan_from", "plan_record"]


def inventory_record(inventory: Inventory) -> Record:
    """Encode an inventory as a dict of MessagePack types. Chunk digests are omitted: a fetch requests them later."""
    return {
        "node": inventory.node,
        "incarnation": inventory.incarnation,
        "shards": [_held_record(stored) for stored in inventory.shards],
        "epochs": [epoch.to_record() for epoch in inventory.epochs],
        "highest": inventory.highest_step,
        "bad": [[checkpoint_record(checkpoint), rank, reason] for checkpoint, rank, reason in inventory.bad],
        "quarantined": [[checkpoint_record(checkpoint), reason] for checkpoint, reason in inventory.quarantined],
        "copied": copied_record(inventory.copied),
    }


def inventory_from(record: Record) -> Inventory:
    """Decode the result of `inventory_record`. Raise `FormatError` if it is malformed."""
    try:
        return Inventory(
            node=str(record["node"]),
            incarnation=str(record["incarnation"]),
            shards=tuple(_held_from(stored) for stored in record["shards"]),
            epochs=tuple(EpochFacts.from_record(epoch) for epoch in record["epochs"]),
            highest_step=int(record["highest"]),
            bad=tuple((_checkpoint(checkpoint), int(rank), str(reason)) for checkpoint, rank, reason in record["bad"]),
            quarantined=tuple((_checkpoint(checkpoint), str(reason)) for checkpoint, reason in record["quarantined"]),
            copied=copied_from(record["copied"]),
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
        "sources": [_held_record(stored) for _, stored in sorted(plan.sources.items())],
        "passed_over": list(plan.passed_over),
        "highest": plan.highest_step,
    }


def plan_from(record: Record) -> RestorePlan:
    """Decode the result of `plan_record`. Raise `FormatError` if it is malformed."""
    try:
        sources = [_held_from(stored) for stored in record["sources"]]
        return RestorePlan(
            checkpoint=checkpoint_from(record["checkpoint"]),
            token=token_from(record["token"]) if record["token"] is not None else None,
            updates=int(record["updates"]),
            world=int(record["world"]),
            sources={stored.shard.rank: stored for stored in sources},
            passed_over=tuple(str(text) for text in record["passed_over"]),
            highest_step=int(record["highest"]),
        )
    except (KeyError, TypeError, ValueError) as error:
        raise FormatError(f"malformed restore plan record: {error!r}") from error


def _held_record(held: Held) -> Record:
    return {
        "shard": {**held.shard.to_record(), "digests": b""},
        "tier": held.source.tier,
        "node": held.source.node,
        "place": held.source.place,
    }


def _held_from(record: Record) -> Held:
    tier = record["tier"]
    if tier not in ("memory", "peer", "durable"):
        raise FormatError(f"unknown tier {tier!r}")
    return Held(ShardFacts.from_record(record["shard"]), Source(tier, str(record["node"]), dict(record["place"])))


def _checkpoint(value: object) -> CheckpointId:
    checkpoint = checkpoint_from(value)
    if checkpoint is None:
        raise FormatError("missing checkpoint ID")
    return checkpoint
