"""Durable writes in which several nodes take part."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.wire.messages.common import Count, Digest, Epoch, Job, Message, Rank, Text, WireToken, World
from baftd.wire.messages.nodes.base import NodeMessage, WireCheckpoint


class ExpediteWrites(NodeMessage, tag="expedite_writes"):
    """Finish a job's snapshots and stop throttling its durable writes for a while. Reply: `WritesExpedited`."""

    job: Job


class WritesExpedited(Message, tag="writes_expedited"):
    """Reply to `ExpediteWrites`."""

    has_lost_trainer: bool = False
    """A trainer of the running attempt has died, finished or left."""


class IdleProbe(NodeMessage, tag="idle_probe"):
    """Ask when a node last moved a job's data, to tell slow work from stalled work. Reply: `IdleTimes`."""

    job: Job


class IdleTimes(Message, tag="idle_times"):
    """Reply to `IdleProbe`."""

    seconds: dict[Text, float] = {}
    """The time since each kind of work last made progress."""


class ShardSizeRequest(NodeMessage, tag="shard_size_request"):
    """Ask how much a node writes for each durable checkpoint of an attempt. Reply: `ShardSizeReply`."""

    job: Job
    token: WireToken


class ShardSizeReply(Message, tag="shard_size_reply"):
    """Reply to `ShardSizeRequest`."""

    nbytes: Count
    """A lower bound for the shards of the ranks that have registered."""


class ReportParent(NodeMessage, tag="report_parent"):
    """Report these ranks' shards of the checkpoint that an attempt starts from, although none has loaded. Reply: `Ack`.

    The coordinator can then select that checkpoint for a durable write.
    """

    job: Job
    token: WireToken
    ranks: list[Rank]


class PersistNewest(NodeMessage, tag="persist_newest"):
    """Make the newest checkpoint in memory durable, and wait for the write. Reply: `Ack`."""

    job: Job


class PersistCheckpoint(NodeMessage, tag="persist_checkpoint"):
    """Make a checkpoint durable if it is the newest in memory, and wait for the write. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint


class PersistAfterLoss(NodeMessage, tag="persist_after_loss"):
    """Write the newest restorable step, if the job has crashed and lost a node. Reply: `Ack`."""

    job: Job


class FinalizeRequest(NodeMessage, tag="name_checkpoint"):
    """Finalize a checkpoint in the receiver's durable directory, which the sender does not share. Reply: `Ack`.

    It is sent once all shards are durable, if some of them are in that directory.
    """

    job: Job
    token: WireToken
    """Token of the running attempt."""
    origin: WireToken
    """Token of the attempt that saved the checkpoint."""
    step: Count
    world: World
    updates: Count
    digest: Digest
    """Digest of the commit plan."""
    parts: bytes
    """The records of all shards, as MessagePack."""
    parent: tuple[Epoch, Count] | None = None
    """(epoch, step) where the epoch of `origin` branched off."""
    is_in_place: bool = False
    """The shards were written for a `ShardWorkRequest`, so the coordinator cannot abort this checkpoint."""
    written_at: Annotated[float, Meta(ge=0)] = 0.0
    """The sender's Unix time. Every store records it, so that their retention agrees on the checkpoint's age."""
    framework_limit: FrameworkLimit | None = None
