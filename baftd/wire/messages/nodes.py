"""What daemons ask of one another: the start of a job over several nodes, what each holds, fetching a shard.

Every request is idempotent: a daemon that did not get an answer asks again. The asking daemon is known by its key or,
without keys, by the loopback address that it must have; `node` is what it calls itself.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

from baftd.checkpoint.serialization.shard import CHUNK
from baftd.wire.messages.answers import Ack, ErrorReply
from baftd.wire.messages.common import (
    Count,
    Digest,
    Epoch,
    Incarnation,
    Job,
    Message,
    Name,
    Rank,
    Text,
    Tier,
    WireToken,
    World,
)
from baftd.wire.messages.management import PinReply

__all__ = [
    "BadShard",
    "Bring",
    "BringReply",
    "CatalogEntry",
    "CatalogRequest",
    "CommitFork",
    "CopyShard",
    "DeleteDurable",
    "DropMemory",
    "Encode",
    "FetchOffer",
    "FetchRequest",
    "ForwardedPin",
    "Holdings",
    "HoldingsRequest",
    "Keep",
    "KeeperReply",
    "KeeperRequest",
    "Kept",
    "Living",
    "ManagementStep",
    "NameCheckpoint",
    "NodeCatalog",
    "NodeMessage",
    "NodeReply",
    "NodeRequest",
    "PersistCheckpoint",
    "Portion",
    "RankDied",
    "RankHere",
    "Rebuild",
    "Room",
    "RoomRequest",
    "ShardCopied",
    "StartNews",
    "StartPhase",
    "UpdateTags",
    "WireTag",
]


class NodeMessage(Message, kw_only=True):
    """Common part of all requests between daemons."""

    node: Name
    """Who asks."""
    to: Text = ""
    """Who is asked: written by the control channel, so that nobody answers for a node that has left its address."""


# ---------------------------------------------------------------- gathering


class RankHere(Struct, frozen=True, kw_only=True):
    """One rank of a start, as the daemon of its node knows it: see `baftd.daemon.job.rendezvous.Member`."""

    rank: Rank
    pid: Count
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False


class StartNews(NodeMessage, tag="start_news"):
    """To the daemon that leads the starts of a job: all ranks of one start on this node, in full. Said anew whenever it
    changes, and as soon as it is answered until the start trains or has failed. Answer: `StartPhase`, held back for a
    while if nothing has changed since `known`."""

    job: Job
    incarnation: Incarnation
    world: World
    ranks: list[RankHere] = []
    failed: ErrorReply | None = None
    """Why this node's ranks cannot go on, which ends the start."""
    lost: bool = False
    """They were told "ready", but what they resume from does not lie here."""
    known: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The phase that this node was told last."""
    complete: bool | None = None
    """Whether it was told that all ranks had come, maybe by a leader that is gone. None: an older daemon, not said."""


class StartPhase(Message, tag="start_phase"):
    """Answer to `StartNews`: see `baftd.daemon.job.rendezvous.Phase`."""

    phase: Literal["waiting", "ready", "trains", "failed"]
    text: Text = ""
    missing: list[Rank] = []
    waited: float = 0.0
    deadline: float = 0.0
    error: ErrorReply | None = None


class RankDied(NodeMessage, tag="rank_died"):
    """A rank of the running start has died on the asking node: the daemon tells those of its own that live. Of a start
    only the first death is said. Answer: `Ack`."""

    job: Job
    token: WireToken
    rank: Rank


# ---------------------------------------------------------------- what there is


class HoldingsRequest(NodeMessage, tag="holdings_request"):
    """What a node holds of a job, and who trains there. Answer: `Holdings`."""

    job: Job
    shards: bool = True
    """Also what its memory holds."""
    hold: bool = False
    """Nothing of that is to be overwritten until `Bring` comes, or for a minute."""
    durable: bool = False
    """Also what its durable directory holds."""
    rescue: bool = False
    """Asked to complete the snapshot of a rank that has died: not to wait for others that are being completed."""
    ends: bool = False
    """Processes of the asking node were told to end: what becomes durable now is waited for there."""
    report_parent: tuple[WireToken, list[Rank]] | None = None
    """Report these ranks' shards of the checkpoint that the epoch starts from, although no process has loaded them."""


class Living(Struct, frozen=True, kw_only=True):
    """A training process that lives."""

    rank: Rank
    pid: Count


class Holdings(Message, tag="holdings"):
    """Answer to `HoldingsRequest`."""

    inventories: list[bytes] = []
    """Records of `Inventory`, as MessagePack."""
    living: list[Living] = []
    """Processes of the running start."""
    broken: bool = False
    """A process of the running start has died here, has finished or left."""
    advances: bool = False
    """One of them has passed a boundary not long ago."""
    reached: Count = 0
    """The highest step that is known here."""
    durable_problem: Text = ""
    """Why the durable tier, which was asked for, could not be read."""
    relocated: Text = ""
    """Why the job must not start: its durable directory was renamed or copied from another job."""


class Bring(NodeMessage, tag="bring"):
    """Bring shards of a restore plan into slots of this node, verified. `plan`: its record, as MessagePack, with the
    sources that this node needs. Answer: `BringReply`."""

    job: Job
    token: WireToken
    plan: bytes
    reshard: bool = False


class BadShard(Struct, frozen=True, kw_only=True):
    """A shard that could not be had from one place."""

    rank: Rank
    tier: Tier
    node: str
    """Where it lies."""
    reason: Text
    absent: bool = False
    """Nothing is wrong with it as far as is known: the node that has it does not answer."""


class BringReply(Message, tag="bring_reply"):
    """Answer to `Bring`; `bad` empty: all of it lies here."""

    bad: list[BadShard] = []


# ---------------------------------------------------------------- copies


class KeeperRequest(NodeMessage, tag="keeper_request"):
    """Whether a node takes part in a start, and could keep copies of shards. Answer: `KeeperReply`."""

    job: Job
    token: WireToken
    step: Count = 0
    chunks: list[Digest] = []
    """Digests of some large chunks of these shards, of that step."""


class KeeperReply(Message, tag="keeper_reply"):
    """Answer to `KeeperRequest`."""

    takes_part: bool = False
    alike: Count = 0
    """How many of these chunks its own slots hold at the same step."""


class Keep(NodeMessage, tag="keep"):
    """Fetch copies of these shards of the asking node, and keep them until a newer step is safe on other nodes. Said
    again until the answer, `Kept`, says that they are complete; it is held back for a while."""

    job: Job
    token: WireToken
    shards: bytes
    """Records of the shards, all of one step, as MessagePack, without the digests of chunks."""
    whole: bool = False
    """Also chunks that slots of the asked node hold."""
    light: bool = False
    """Only if those are all but a little: small state, kept beside whatever else is kept of these ranks."""
    safe: tuple[Epoch, Count, Epoch] | None = None
    """(epoch, step) of the last checkpoint that has copies, and the epoch whose start had them made: they must not give
    way to these."""


class Encode(NodeMessage, tag="encode"):
    """Keep parity of these shards of the asking node, and of those of all other members of its parity group. Each
    member says this to all, and to itself: parity is made when all have named the same group. Said again until the
    answer, `Kept`, says that it is complete."""

    job: Job
    token: WireToken
    group: list[Name]
    """In the order that says which piece is for whom."""
    shards: bytes
    """As in `Keep`."""
    safe: tuple[Epoch, Count, Epoch] | None = None
    """As in `Keep`."""


class Rebuild(NodeMessage, tag="rebuild"):
    """Rebuild from parity what you can of a shard that is lost, from a chunk on. Said again for as long as the answer
    is `Kept`; then it is the next `Portion`."""

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Of the lost shard's bytes."""
    group: list[Name]
    """Of whose parity."""
    start: Epoch
    """The epoch whose start had that made."""
    others: list[tuple[Rank, Name]] = []
    """Where the shards lie that the parity was made of besides."""
    chunk: Count = 0
    """Number of the first one that is still wanted."""
    certificate: Certificate = b""
    """As in `FetchRequest`."""


class Kept(Message, tag="kept"):
    """Answer to `Keep` and `Encode`, and to `Rebuild` while it is under way."""

    complete: bool = False
    """All that was asked for lies there, verified."""
    fetched: Count = 0
    """Bytes that have come so far; the rest was there, or is to come."""
    away: Text = ""
    """Nothing can be rebuilt, for this node does not send what it has; `why` says more."""
    why: Text = ""


class RoomRequest(NodeMessage, tag="room_request"):
    """How much a node could keep for others. Answer: `Room`."""


class Room(Message, tag="room"):
    """Answer to `RoomRequest`."""

    free: Count
    """Bytes of shared memory that slots and copies may still take."""


# ---------------------------------------------------------------- durable directories


class NameCheckpoint(NodeMessage, tag="name_checkpoint"):
    """Every shard of a checkpoint is durable, and some lie in your durable directory, which the asking node does not
    share: name the checkpoint complete there as well. Answer: `Ack`."""

    job: Job
    token: WireToken
    """Of the running start."""
    origin: WireToken
    """Of the start that has saved it."""
    step: Count
    world: World
    updates: Count
    digest: Digest
    """Of the commit plan."""
    parts: bytes
    """The records of all shards, as MessagePack."""
    parent: tuple[Epoch, Count] | None = None
    """(epoch, step) where the epoch of `origin` branched off."""


# ---------------------------------------------------------------- bytes

ChunkLength = Annotated[int, Meta(ge=1, le=CHUNK)]
Certificate = Annotated[bytes, Meta(max_length=4096)]


class FetchRequest(NodeMessage, tag="fetch_request"):
    """Hold one verified shard for me, and say how to fetch it. Answer: `FetchOffer`, each time with another ticket."""

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Of the bytes that are wanted."""
    yields: bool = False
    """Nobody waits for them: training goes first."""
    certificate: Certificate = b""
    """With which they will be fetched; empty: not encrypted."""


class FetchOffer(Message, tag="fetch_offer"):
    """The slot is kept as it is until it was fetched, or the fetching side is silent or slow for too long."""

    address: Name
    """Where the bytes are: host:port."""
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    lengths: list[ChunkLength]
    """Of the image's chunks, in order."""
    digests: bytes
    """Of the same, 16 bytes each."""
    certificate: Certificate = b""
    """Of who sends them; empty: not encrypted."""


class Portion(Message, tag="portion"):
    """Answer to `Rebuild`: chunks that lie one behind the other. They are kept as `FetchOffer` says."""

    address: Text
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    chunk: Count
    """Number of the first one."""
    start: Count
    """Its first byte in the image."""
    lengths: list[ChunkLength]
    """Empty: parity of this node has nothing of the shard."""
    digests: bytes
    more: bool = False
    """There are others behind them."""
    certificate: Certificate = b""
    """As in `FetchOffer`."""


# ---------------------------------------------------------------- pin, fork and remove

WireCheckpoint: TypeAlias = tuple[Epoch, Count]
"""(epoch, step)"""


class WireTag(Struct, frozen=True):
    """See `baftd.storage.base.tags.Tag`."""

    kind: Name
    name: Name
    checkpoint: WireCheckpoint
    detail: Text = ""


class CatalogRequest(NodeMessage, tag="catalog_request"):
    """List a job's checkpoints in the node's memory and, with `durable`, in its store. Answer: `NodeCatalog`."""

    job: Job
    durable: bool = False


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
    """Answer to `CatalogRequest`."""

    entries: list[CatalogEntry] = []
    tags: list[WireTag] = []
    durable: bool = False
    """The node's durable tier was read."""
    exists: bool = False
    """The node has some trace of the job."""
    running: bool = False


class ForwardedPin(NodeMessage, tag="forwarded_pin"):
    """Coordinate a `PinRequest` that the sender has received. Answer: `PinReply`."""

    job: Job
    step: Count
    epoch: Epoch | None = None
    label: Text = ""
    from_trainer: bool = False


class UpdateTags(NodeMessage, tag="update_tags"):
    """Write tags to the node's store, and delete the named pins. Answer: `Ack`."""

    job: Job
    put: list[WireTag] = []
    unpin: list[Name] = []


class PersistCheckpoint(NodeMessage, tag="persist_checkpoint"):
    """Make a checkpoint durable if it is the newest in memory, and wait for the write. Answer: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint


class CopyShard(NodeMessage, tag="copy_shard"):
    """Copy a shard in the node's store to `new_job`, under `token`. Answer: `ShardCopied`."""

    job: Job
    checkpoint: WireCheckpoint
    rank: Rank
    new_job: Job
    token: WireToken
    saved_as: Text = ""


class ShardCopied(Message, tag="shard_copied"):
    """Answer to `CopyShard`."""

    parts: bytes
    """The new shard's record, encoded like `NameCheckpoint.parts`."""


class CommitFork(NodeMessage, tag="commit_fork"):
    """Write the manifest of a forked checkpoint to the node's store. Answer: `Ack`."""

    job: Job
    manifest: NameCheckpoint


class DropMemory(NodeMessage, tag="drop_memory"):
    """Discard a checkpoint, or the whole job, from the node's memory. Answer: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint | None = None
    forget: bool = False
    """Also discard the whole job's history."""


class DeleteDurable(NodeMessage, tag="delete_durable"):
    """Delete a checkpoint, or the whole job, from the node's store. Answer: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint | None = None
    owner: WireToken | None = None
    """Delete the whole job only if this token holds its fence."""


ManagementStep: TypeAlias = (
    CatalogRequest | UpdateTags | PersistCheckpoint | CopyShard | CommitFork | DropMemory | DeleteDurable
)

NodeRequest: TypeAlias = (
    StartNews
    | RankDied
    | HoldingsRequest
    | Bring
    | NameCheckpoint
    | FetchRequest
    | KeeperRequest
    | Keep
    | Encode
    | Rebuild
    | RoomRequest
    | ForwardedPin
    | ManagementStep
)
"""What a daemon accepts from another one."""

NodeReply: TypeAlias = (
    Ack | ErrorReply | StartPhase | Holdings | BringReply | FetchOffer | KeeperReply | Kept | Portion | Room
    | NodeCatalog | ShardCopied | PinReply
)  # fmt: skip
"""What it answers."""

msgspec.msgpack.Decoder(NodeRequest)
msgspec.msgpack.Decoder(NodeReply)
