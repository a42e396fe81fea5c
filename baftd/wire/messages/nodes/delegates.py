"""Requests to a job's delegate. See `baftd.daemon.runtime.delegation`."""

from __future__ import annotations

from typing import Annotated, TypeAlias

from msgspec import Meta, Struct

from baftd.wire.messages.common import Count, Job, Message, Name, Rank, Text, WireToken, World
from baftd.wire.messages.nodes.base import NodeMessage, WireCheckpoint
from baftd.wire.messages.saving import MAX_SAVE_TIMEOUT
from baftd.wire.messages.stop import StopNotice

Seconds = Annotated[float, Meta(ge=0)]


class PlacementRequest(NodeMessage, tag="placement_request"):
    """Ask where the sender should place its replicas or parity. Reply: `PlacementReply`."""

    job: Job
    token: WireToken
    step: Count
    """The step at which to compare the nodes' tensors, if they have not been compared lately."""
    world: World
    stride: Annotated[int, Meta(ge=1, le=1 << 32)]
    domain: Text = ""
    copies: Annotated[int, Meta(ge=1, le=1 << 16)] = 1
    min_overlap: Annotated[int, Meta(ge=0, le=64)] = 0
    """The 64ths of the sender's tensors that a holder must already have."""
    whole: bool = False
    """As in `ReplicateRequest`."""
    parity_group: Count = 0
    """The configured size of parity groups, or 0 to ask for replica holders."""
    has_failed: bool = False
    """The sender could not use the last reply."""
    leaves_group: bool = False
    """The sender has just begun to stay out of parity groups. See `ReplicaProbeReply.left_out_for`."""


class PlacementPeer(Struct, frozen=True):
    """A node that a `PlacementReply` names. See `PlacementCandidate`."""

    node: Name
    domain: Text
    overlap: Annotated[int, Meta(ge=0, le=64)]
    is_present: bool


class PlacementReply(Message, tag="placement_reply"):
    """Reply to `PlacementRequest`. See `HolderChoice` and `ParityLayout`."""

    ring_id: Count
    """Changes when a node appears or is labeled, which moves the replicas of all."""
    valid_for: Seconds
    has_node_outside: bool = False
    """Whether the attempt has a node outside the sender's domain."""
    has_twin_inside: bool = False
    delegate: str = ""
    unresponsive: list[Name] = []
    """A few of the live nodes that have not answered the `delegate`."""
    peers: list[PlacementPeer] = []
    distant: list[Name] = []
    balanced: list[Name] = []
    stand_ins: list[Name] = []
    """With parity, a few nodes of another group, with which to compare the speed of transfers."""
    group: list[Name] = []
    """It is empty for a node that stays out of parity groups."""
    claim: Count | None = None
    shortage: tuple[Name, Count] | None = None


class SpreadDeath(NodeMessage, tag="spread_death"):
    """Send a `RankDied` with these fields to the nodes that have not had an equal one. Reply: `SpreadReply`."""

    job: Job
    token: WireToken
    rank: Rank
    failed: bool = False
    final: bool = False
    stop: StopNotice | None = None


class SpreadReply(Message, tag="spread_reply"):
    """Reply to `SpreadDeath`. It tells the sender for which kinds of nodes it has to repeat the request."""

    unresponsive: bool = False
    lost: bool = False


class SpreadSnapshot(NodeMessage, tag="spread_snapshot"):
    """Send a `NodeSnapshotRequest` to all nodes. Reply: `Ack`."""

    job: Job
    token: WireToken
    step: Count


class SpreadEnd(NodeMessage, tag="spread_end"):
    """Send `ExpediteWrites` to all nodes. Reply: `WritesExpedited`, for all of them."""

    job: Job


class IdleQuery(NodeMessage, tag="idle_query"):
    """Ask when work of `kinds` last moved a job's data on any node. Reply: `IdleTimes`."""

    job: Job
    kinds: list[Name]
    enough: Seconds
    """The first value below this is sufficient."""


class ShardCountQuery(NodeMessage, tag="shard_count_query"):
    """Have all nodes digest their sealed slots, and count what they hold. Reply: `ShardCount`."""

    job: Job
    checkpoints: list[WireCheckpoint] = []
    sure: bool = False
    """As in `Coordinator.nodes`."""


class ShardCount(Message, tag="shard_count"):
    """Reply to `ShardCountQuery`."""

    ranks: Count
    """The ranks with a shard of one of the checkpoints in a slot."""
    all_answered: bool


class TwinQuery(NodeMessage, tag="twin_query"):
    """Ask which other nodes have a shard of a checkpoint with this layout. Reply: `TwinReply`."""

    job: Job
    checkpoint: WireCheckpoint
    tree_digest: Annotated[bytes, Meta(max_length=64)]


class TwinReply(Message, tag="twin_reply"):
    """Reply to `TwinQuery`, with a few such nodes."""

    nodes: list[Name]
    may_appear: bool
    """Another node has live ranks, or has not answered."""


class DelegatedSave(NodeMessage, tag="delegated_save"):
    """Coordinate a `SaveRequest` with these fields. Reply: `SaveReply`."""

    job: Job
    timeout: Annotated[float, Meta(gt=0, le=MAX_SAVE_TIMEOUT)]
    memory: bool = False
    follows_progress: bool = False
    signaled: tuple[WireToken, Count] | None = None
    """The attempt and the step at which a rank has received `save_signal`."""


class DelegatedFlush(NodeMessage, tag="delegated_flush"):
    """Persist a crashed job from its replicas, if shards were lost. Reply: `Ack`."""

    job: Job


class DelegatedParentWrite(NodeMessage, tag="delegated_parent_write"):
    """Call `persist_unloaded_parent` for a daemon that is shutting down. Reply: `Ack`."""

    job: Job


class DelegatedKeep(NodeMessage, tag="delegated_keep"):
    """Tag a checkpoint as requested in every store that has a part of it. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint


class DelegatedShed(NodeMessage, tag="delegated_shed"):
    """Delete a checkpoint from every store, because one had no space for its part. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint
    token: WireToken


DelegatedRequest: TypeAlias = (
    PlacementRequest | SpreadDeath | SpreadSnapshot | SpreadEnd | IdleQuery | ShardCountQuery | DelegatedSave
    | DelegatedFlush | DelegatedParentWrite | DelegatedKeep | DelegatedShed | TwinQuery
)  # fmt: skip
