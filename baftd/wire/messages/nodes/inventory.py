"""What a node has of a job: shards, trainers, slots and digests."""

from __future__ import annotations

from msgspec import Struct

from baftd.wire.messages.common import Count, Digest, Epoch, Job, Message, Rank, Text
from baftd.wire.messages.equality import DigestQuery, DigestReport
from baftd.wire.messages.job_reports import JobReport
from baftd.wire.messages.nodes.base import NodeMessage


class InventoryRequest(NodeMessage, tag="holdings_request"):
    """Ask which shards and trainers of a job a node has. Reply: `InventoryReply`."""

    job: Job
    shards: bool = True
    """Include the shards in memory."""
    hold: bool = False
    """Keep those shards until `LoadShardsRequest` arrives, or for one minute. A second request would come too late."""
    durable: bool = False
    """Include the shards in the node's durable directory."""
    rescue: bool = False
    """The sender is salvaging a dead rank's snapshot, so do not wait for other salvage operations."""
    waits_for_store: bool = False
    """Wait for a throttled object store, instead of reporting it as unreadable."""
    epochs: bool = True
    """Include the job's epochs."""
    known_epochs: list[Digest] = []
    """Omit the epochs with these digests. See `baftd.checkpoint.model.epoch_digests`."""
    durable_from: Count = 0
    """Above 0, durable checkpoints that are abandoned or before this step may be listed as unread."""
    durable_only: list[tuple[Epoch, Count]] = []
    """Read just these durable checkpoints, which an earlier reply has listed as unread."""


class LiveTrainer(Struct, frozen=True, kw_only=True):
    """A live trainer process."""

    rank: Rank
    pid: Count


class InventoryReply(Message, tag="holdings", omit_defaults=True):
    """Reply to `InventoryRequest`."""

    inventories: list[bytes] = []
    """`Inventory` records, encoded as MessagePack."""
    living: list[LiveTrainer] = []
    """Live trainers of the running attempt."""
    broken: bool = False
    """A trainer of the running attempt on this node has died, finished or left."""
    reached: Count = 0
    """The highest step that this node has seen."""
    durable_problem: Text = ""
    """Why the requested durable inventory could not be read."""
    relocated: Text = ""
    """Why the job must not start: its durable directory was renamed or copied from another job."""
    report: JobReport | None = None
    """What the node reports for `baftd status`, if it has the job open."""
    write_rate: float = 0.0
    """The bytes per second at which it has written the job's durable shards, or 0 if unknown."""
    replication_seconds: float = 0.0
    """The time of the job's replications before any has slowed down, or 0 if unknown."""


class SlotNeedsRequest(NodeMessage, tag="slot_needs_request"):
    """Ask which slots a node's ranks keep, so that a spare can allocate the same. Reply: `SlotNeedsReply`."""

    job: Job


class SlotNeed(Struct, frozen=True):
    """The slots that a rank keeps allocated."""

    rank: Rank
    capacity: Count
    count: Count
    numa_node: int


class SlotNeedsReply(Message, tag="slot_needs_reply"):
    """Reply to `SlotNeedsRequest`."""

    slots: list[SlotNeed] = []
    """Those of the newest attempt's registered ranks on this node, by rank."""


class DigestRequest(NodeMessage, tag="digest_request"):
    """Ask for the digests of replicated tensors, to compare them between nodes. Reply: `DigestReply`."""

    job: Job
    query: DigestQuery


class DigestReply(Message, tag="digest_reply"):
    """Reply to `DigestRequest`."""

    report: DigestReport | None = None
    """None if the query's attempt is not the node's current one."""
