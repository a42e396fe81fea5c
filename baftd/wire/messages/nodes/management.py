"""Each node's part of a pin, a fork or a removal."""

from __future__ import annotations

from msgspec import Struct

from baftd.wire.messages.common import Count, Epoch, Job, Message, Name, Rank, Text, Tier, WireToken
from baftd.wire.messages.nodes.base import NodeMessage, WireCheckpoint
from baftd.wire.messages.nodes.durable import FinalizeRequest


class WireTag(Struct, frozen=True):
    """See `baftd.storage.base.tags.Tag`."""

    kind: Name
    name: Name
    checkpoint: WireCheckpoint
    detail: Text = ""


class CatalogRequest(NodeMessage, tag="catalog_request"):
    """List a job's checkpoints in the node's memory and, with `durable`, in its store. Reply: `NodeCatalog`."""

    job: Job
    durable: bool = False
    from_step: Count = 0
    """Leave out the store's earlier checkpoints. There can be a hundred, and every shard of each would be examined."""


class CatalogEntry(Struct, frozen=True):
    """The part of a checkpoint that one node holds in one tier. The optional fields describe durable parts."""

    checkpoint: WireCheckpoint
    tier: Tier
    bytes: Count
    ranks: list[Rank] = []
    world: Count = 0
    updates: Count = 0
    problem: Text = ""
    """Why the part cannot be used."""
    saved_as: Text = ""
    """See `DurableCheckpoint.saved_as`."""


class NodeCatalog(Message, tag="node_catalog"):
    """Reply to `CatalogRequest`."""

    entries: list[CatalogEntry] = []
    tags: list[WireTag] = []
    durable: bool = False
    """The node's durable tier was read."""
    exists: bool = False
    """The node has some trace of the job."""
    running: bool = False


class ForwardedPin(NodeMessage, tag="forwarded_pin"):
    """Coordinate a `PinRequest` that the sender has received. Reply: `PinReply`."""

    job: Job
    step: Count
    epoch: Epoch | None = None
    label: Text = ""
    from_trainer: bool = False


class UpdateTags(NodeMessage, tag="update_tags"):
    """Write tags to the node's store, and delete the named pins. Reply: `Ack`."""

    job: Job
    put: list[WireTag] = []
    unpin: list[Name] = []
    if_stored: bool = False
    """Write only the tags whose checkpoint is in this store."""


class CopyShard(NodeMessage, tag="copy_shard"):
    """Copy a shard in the node's store to `new_job`, under `token`. Reply: `ShardCopied`."""

    job: Job
    checkpoint: WireCheckpoint
    rank: Rank
    new_job: Job
    token: WireToken
    saved_as: Text = ""
    from_slot: bool = False
    """Copy the shard in the node's memory instead."""


class ShardCopied(Message, tag="shard_copied"):
    """Reply to `CopyShard`."""

    parts: bytes
    """The new shard's record, encoded like `FinalizeRequest.parts`."""


class CommitFork(NodeMessage, tag="commit_fork"):
    """Write the manifest of a forked checkpoint to the node's store. Reply: `Ack`."""

    job: Job
    manifest: FinalizeRequest


class DropMemory(NodeMessage, tag="drop_memory"):
    """Discard a checkpoint, or the whole job, from the node's memory. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint | None = None
    forget: bool = False
    """Also discard the whole job's history."""
    release: bool = False
    """Also release the slots that an `InventoryRequest` has held."""


class DeleteDurable(NodeMessage, tag="delete_durable"):
    """Delete a checkpoint, or the whole job, from the node's store. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint | None = None
    owner: WireToken | None = None
    """Delete the whole job only if this token holds its fence."""
    token: WireToken | None = None
    """Delete `checkpoint` as the retention of this attempt would: not if it is pinned, or the attempt is fenced."""
