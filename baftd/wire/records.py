"""The packed records inside messages between daemons, and their typed decoding.

An untyped decoder would turn a 20 MB message into 20 million empty lists, which takes longer than a node's lease. These
decoders stop at the first unexpected value. All raise `ProtocolError` with the name of the field.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypedDict, TypeVar

import msgspec
from msgspec import Meta

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import (
    Record,
    checkpoint_from_record,
    checkpoint_record,
    replicated_from_record,
    replicated_record,
    token_record,
)
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.errors import ProtocolError
from baftd.wire.messages.common import Count, Epoch, Incarnation, Rank, Text, World

__all__ = ["inventory_record", "plan_record", "read_inventory", "read_parts", "read_plan", "read_shards"]

T = TypeVar("T")

_Digest = Annotated[bytes, Meta(max_length=64)]
_Token = tuple[Epoch, Incarnation]
_Checkpoint = tuple[Epoch, Count]


class _ShardFields(TypedDict):
    token: _Token
    rank: Rank
    world: World
    step: Count
    updates: Count
    tree: _Digest
    root: _Digest
    image: Count
    small: Count
    digests: bytes
    replicas: list[tuple[_Digest, _Digest]]


class _Shard(_ShardFields, total=False):
    """The record of a shard's metadata. See `baftd.checkpoint.model.metadata`."""

    plan: _Digest


class _Location(TypedDict, total=False):
    """Location of a shard, by tier: `slot`, `copy`, or the fields of a `ShardRecord`. Unknown keys are dropped."""

    slot: Count
    copy: Count
    parity: list[Text]
    start: Count
    of: Text
    group: list[Text]
    keepers: list[Text]
    others: list[tuple[Rank, Text]]
    rank: Rank
    node: Text
    path: Text
    nbytes: Count
    root_digest: _Digest
    tree_digest: _Digest
    manifest_digest: _Digest
    plan: _Digest
    store: Text


class _StoredShard(TypedDict):
    shard: _Shard
    tier: Literal["memory", "peer", "durable"]
    node: str
    place: _Location


class _Rollback(TypedDict):
    epoch: Count
    shared_step: Count | None
    abandoned_step: Count
    reached_step: Count
    is_settled: bool


class _EpochFields(TypedDict):
    token: _Token
    world: World
    parent: _Checkpoint | None
    revision: int


class _Epoch(_EpochFields, total=False):
    """The record of an epoch's metadata. See `baftd.checkpoint.model.metadata`."""

    has_committed: bool
    divergences: list[tuple[Count, Count | None, Rank, Text, _Checkpoint | None]]
    rollback: _Rollback
    initial_step: Count
    launch: Text


class _Plan(TypedDict):
    """The record of a restore plan."""

    checkpoint: _Checkpoint | None
    token: _Token | None
    updates: Count
    world: Count
    sources: list[_StoredShard]
    passed_over: list[str]
    highest: Count


class _InventoryFields(TypedDict):
    node: str
    incarnation: str
    shards: list[_StoredShard]
    epochs: list[_Epoch]
    highest: Count
    bad: list[tuple[_Checkpoint, Rank, str]]
    quarantined: list[tuple[_Checkpoint, str]]
    copied: tuple[Epoch, Count, Epoch] | None


class _Inventory(_InventoryFields, total=False):
    """The record of a node's inventory."""

    unavailable: list[tuple[_Checkpoint, str]]
    unread: list[_Checkpoint]


class _Part(TypedDict):
    """The record of a durable shard. `ShardRecord.from_fields` validates it further."""

    rank: Rank
    node: Text
    path: Text
    nbytes: Count
    root_digest: _Digest
    tree_digest: _Digest
    manifest_digest: _Digest
    plan: _Digest


class _StoredPart(_Part, total=False):
    store: Text


_plans = msgspec.msgpack.Decoder(_Plan)
_inventories = msgspec.msgpack.Decoder(_Inventory)
_shards = msgspec.msgpack.Decoder(list[_Shard])
_parts = msgspec.msgpack.Decoder(list[_StoredPart])


def _read(decoder: msgspec.msgpack.Decoder[T], data: bytes, field: str) -> T:
    try:
        return decoder.decode(data)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError, OverflowError, ValueError) as error:
        raise ProtocolError(f"{field}: {str(error)[:512]}.", field=field) from error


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


def read_plan(data: bytes) -> RestorePlan:
    """Decode `LoadShardsRequest.plan`."""
    record = _read(_plans, data, "plan")
    return RestorePlan(
        checkpoint=checkpoint_from_record(record["checkpoint"]),
        token=FencingToken(*record["token"]) if record["token"] is not None else None,
        updates=record["updates"],
        world=record["world"],
        sources={stored.shard.rank: stored for stored in map(_stored_shard, record["sources"])},
        passed_over=tuple(record["passed_over"]),
        highest_step=record["highest"],
    )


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
        "unread": [checkpoint_record(checkpoint) for checkpoint in inventory.unread],
    }


def read_inventory(data: bytes) -> ShardInventory:
    """Decode one element of `InventoryReply.inventories`."""
    record = _read(_inventories, data, "inventories")
    return ShardInventory(
        node=record["node"],
        incarnation=record["incarnation"],
        shards=tuple(map(_stored_shard, record["shards"])),
        epochs=tuple(EpochMetadata.from_record(dict(epoch)) for epoch in record["epochs"]),
        highest_step=record["highest"],
        bad=tuple((CheckpointId(*checkpoint), rank, reason) for checkpoint, rank, reason in record["bad"]),
        quarantined=tuple((CheckpointId(*checkpoint), reason) for checkpoint, reason in record["quarantined"]),
        copied=replicated_from_record(record["copied"]),
        unavailable=tuple((CheckpointId(*checkpoint), reason) for checkpoint, reason in record.get("unavailable", ())),
        unread=tuple(CheckpointId(*checkpoint) for checkpoint in record.get("unread", ())),
    )


def _stored_shard_record(stored: StoredShard) -> Record:
    return {
        "shard": {**stored.shard.to_record(), "digests": b""},
        "tier": stored.source.tier,
        "node": stored.source.node,
        "place": stored.source.place,
    }


def _stored_shard(record: _StoredShard) -> StoredShard:
    address = ShardAddress(record["tier"], record["node"], dict(record["place"]))
    return StoredShard(ShardMetadata.from_record(dict(record["shard"])), address)


def read_shards(data: bytes) -> list[ShardMetadata]:
    """Decode `ReplicateRequest.shards`."""
    records: Any = _read(_shards, data, "shards")
    return [ShardMetadata.from_record(record) for record in records]


def read_parts(data: bytes) -> list[dict[str, Any]]:
    """Decode `FinalizeRequest.parts` into input for `ShardRecord.from_fields`."""
    records: Any = _read(_parts, data, "parts")
    return records  # type: ignore[no-any-return]
