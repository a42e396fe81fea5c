"""Peer replicas and parity."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from baftd.wire.messages.common import Count, Epoch, Job, Message, Name, Text, WireToken
from baftd.wire.messages.nodes.base import NodeMessage


class ReplicaProbeRequest(NodeMessage, tag="keeper_request"):
    """Ask whether a node takes part in an attempt and could hold replicas. Reply: `ReplicaProbeReply`."""

    job: Job
    token: WireToken
    step: Count = 0
    measure: bool = False
    """Also report `shard_bytes` and `capacity`."""
    stride: Count = 0
    """If set, also report `sketch` with this stride, `has_step` and `ranks`."""


class ReplicaProbeReply(Message, tag="keeper_reply"):
    """Reply to `ReplicaProbeRequest`."""

    takes_part: bool = False
    shard_bytes: Count = 0
    """The size of the node's own shards at that step."""
    capacity: Count = 0
    """The bytes of replicas or parity per step that fit beside its slots."""
    sketch: Annotated[bytes, Meta(max_length=1 << 16)] = b""
    """See `baftd.checkpoint.redundancy.job_placement`."""
    has_step: bool = False
    ranks: Count = 0
    """The number of its shards at that step that this attempt has saved."""
    sent: tuple[Count, float] | None = None
    """The bytes and the seconds of the first transfer of its shards at that step that has finished, if any.
    With parity, it is the first piece that the node has received, scaled to all of them.
    """
    left_out_for: Annotated[float, Meta(ge=0)] = 0.0
    """The seconds for which it stays out of parity groups, because its link is slow."""


class ParticipationRequest(NodeMessage, tag="participation_request"):
    """Ask whether a node still takes part in an attempt. Reply: `ParticipationReply`."""

    job: Job
    token: WireToken


class ParticipationReply(Message, tag="participation_reply"):
    """Reply to `ParticipationRequest`."""

    takes_part: bool = False
    stopping: bool = False
    """The daemon is shutting down, so its node may be about to lose its memory."""


class ReplicateRequest(NodeMessage, tag="keep"):
    """Fetch replicas of the sender's shards and keep them until a newer step is replicated.

    The reply, `ReplicateReply`, is delayed for a while. The request is repeated until the replicas are complete.
    """

    job: Job
    token: WireToken
    shards: bytes
    """MessagePack records of the shards, all from one step, without chunk digests."""
    whole: bool = False
    """Also fetch chunks that the receiver's own slots already contain."""
    light: bool = False
    """Auxiliary-state replica: proceed only if the receiver's slots contain nearly all chunks. It is kept in addition
    to any other replica of these ranks.
    """
    safe: tuple[Epoch, Count, Epoch] | None = None
    """The last replicated checkpoint, which must not be evicted: (epoch, step, epoch of the replicating attempt)."""
    expected_bytes: Count = 0
    """What the receiver should plan to store at every step, or 0 if it only stands in for another node."""
    priority: Count = 0
    """Above 0, the sender has a cheaper holder. See `baftd.checkpoint.redundancy.replica_budget`."""
    cancel: bool = False
    """Stop fetching these shards instead, because the transfer is too slow."""


class EncodeParityRequest(NodeMessage, tag="encode"):
    """Compute and keep parity for the shards of the sender and of all other members of its parity group.

    Every member sends this to all members, including itself, and encoding starts once all have named the same group.
    The request is repeated until `ReplicateReply` reports completion.
    """

    job: Job
    token: WireToken
    group: list[Name]
    """The group's nodes. Their order determines which node gets which stripe."""
    shards: bytes
    """As in `ReplicateRequest`."""
    safe: tuple[Epoch, Count, Epoch] | None = None
    """As in `ReplicateRequest`."""
    cancel: bool = False
    """Stop encoding this step instead, because the sender leaves the group."""


class ReplicateReply(Message, tag="kept"):
    """Progress of a `ReplicateRequest`, an `EncodeParityRequest` or an unfinished `RebuildRequest`."""

    complete: bool = False
    """Everything requested is stored and verified."""
    fetched: Count = 0
    """Bytes received so far. The rest was already present or is still pending."""
    reused: Count = 0
    """Bytes taken from earlier replicas so far, instead of being received."""
    source: Text = ""
    """The member whose piece of the parity is being received."""
    away: Text = ""
    """The node that blocks the rebuild by not sending its data. `why` has the details."""
    why: Text = ""
