"""The loading and verification of shards, as a restore's leader directs them."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from baftd.wire.messages.common import Count, Job, Message, Name, Rank, Text, Tier, WireToken
from baftd.wire.messages.nodes.base import NodeMessage


class LoadShardsRequest(NodeMessage, tag="bring"):
    """Load the shards of a restore plan into the receiver's slots and verify them. Reply: `LoadShardsReply`.

    `plan` is the plan's MessagePack record, with the sources that the receiver needs.
    """

    job: Job
    token: WireToken
    plan: bytes
    reshard: bool = False
    is_restart: bool = False
    """See `ResumePlan.is_restart`."""
    chunk_sources: bytes = b""
    """If set, shards that are not in the receiver's slots may be opened as partial shards. It is an inventory record
    with the sources of their chunks, best first.
    """
    redundant: dict[str, list[Rank]] = {}
    """Node -> the ranks whose shards it may evict, because this restore has verified them on other nodes."""
    evict_replicated: bool = False
    """The shards fit in no other way, so the receiver may evict the older, replicated step."""
    is_subset: bool = False
    """`plan` has only the shards that the receiver's ranks need if their layout is unchanged. The sender answers
    `ShardSourcesRequest` for the others.
    """
    transfer_limit: float = 0.0
    """If set, stop once the transfers from other nodes' memory would take more seconds than this to finish."""


class BadShard(Struct, frozen=True, kw_only=True):
    """A shard that could not be loaded from one source."""

    rank: Rank
    tier: Tier
    node: str
    """The node that stores the shard."""
    reason: Text
    absent: bool = False
    """The shard is unavailable, and not known to be corrupt."""
    remaining_seconds: float = 0.0
    """If set, its transfer was stopped only because it would have taken this much longer."""
    unreachable: str = ""
    """The node that could not be reached, if that is the cause. With parity, it can be any node of the group."""


class LoadShardsReply(Message, tag="bring_reply"):
    """Reply to `LoadShardsRequest`. All shards were loaded if `bad` is empty."""

    bad: list[BadShard] = []
    streamed: list[Rank] = []
    """The shards that were too large for slots, and were opened as partial shards. The node cannot serve them."""
    accepts_subset: bool = False
    """Otherwise a request with `is_subset` must be followed by one with the whole plan."""


class ShardSourcesRequest(NodeMessage, tag="shard_sources"):
    """Ask the sender of a `LoadShardsRequest` with `is_subset` where all shards are. Reply: `ShardSourcesReply`."""

    job: Job
    token: WireToken


class ShardSourcesReply(Message, tag="shard_sources_reply"):
    """Reply to `ShardSourcesRequest`."""

    chunk_sources: bytes
    """As in `LoadShardsRequest`."""


class OperationRequest(NodeMessage, tag="operation"):
    """Begin, renew or end the operation that `ShardWorkRequest`s belong to. Reply: `OperationReply`."""

    job: Job
    operation: Name
    pauses_retention: bool = False
    slots: Literal["", "hold", "release"] = ""
    """Renew or end the hold of `InventoryRequest`. Only the holder of the job's restore lease may set this."""
    has_ended: bool = False


class OperationReply(Message, tag="operation_reply"):
    """Reply to `OperationRequest`."""

    done: Count = 0
    """The bytes that the running `ShardWorkRequest` has processed."""


class ShardWorkRequest(NodeMessage, tag="shard_work"):
    """Read and verify the sources of `plan` without loading them into slots. Reply: `ShardWorkReply`."""

    job: Job
    operation: Name
    plan: bytes
    """As in `LoadShardsRequest`."""
    write_as: WireToken | None = None
    """Also write them to the receiver's durable tier, under this token."""


class ShardWorkReply(Message, tag="shard_work_reply"):
    """Reply to `ShardWorkRequest`."""

    bad: list[BadShard]
    parts: bytes
    """The records of the written shards, encoded like `FinalizeRequest.parts`."""
