"""Messages between daemons: multi-node rendezvous, inventories, replication and shard transfer.

Every request is idempotent, and is retried if no reply arrives. The sender is authenticated by its key or, without
keys, by its loopback connection. `node` is the name that it claims.
"""

from __future__ import annotations

from typing import Annotated, Literal, TypeAlias

import msgspec
from msgspec import Meta, Struct

from baftd.checkpoint.model._incident import Evidence, Request
from baftd.checkpoint.model._rollback import Choice
from baftd.checkpoint.serialization.shard import CHUNK
from baftd.wire.messages._delegates import DelegatedRequest, PlacementReply, ShardCount, SpreadReply, TwinReply
from baftd.wire.messages._equality import DigestQuery, DigestReport
from baftd.wire.messages._gathering import Query, Summary
from baftd.wire.messages._node_common import NodeMessage, WireCheckpoint
from baftd.wire.messages._operating import RunsReply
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
from baftd.wire.messages.operator import HostFault
from baftd.wire.messages.progress import JobReport
from baftd.wire.messages.saving import SaveReply

# ---------------------------------------------------------------- rendezvous


class RankPresence(Struct, frozen=True, kw_only=True):
    """The rendezvous state of one rank, as its node's daemon sees it. See `baftd.daemon.job.rendezvous`."""

    rank: Rank
    pid: Count
    state: Literal["here", "resumes", "loads", "loaded"] = "here"
    """here: connected; resumes: has called resume(); loads: is loading; loaded: waits for the other ranks to load."""
    fresh: bool = False
    takeover: bool = False
    reshard: bool = False
    initial_step: Count | None = None
    """`Restored.initial_step`, or None if the daemon has not received it."""
    choice: Choice | None = None
    """`Restored.choice`."""


class RendezvousRequest(NodeMessage, tag="start_news"):
    """Report all of this node's ranks in an attempt to the job's rendezvous leader.

    It is resent on every change and after every reply, until the attempt is training or has failed. Answer:
    `RendezvousReply`, which is delayed for a while if the phase still equals `known`.
    """

    job: Job
    incarnation: Incarnation
    world: World
    ranks: list[RankPresence] = []
    failed: ErrorReply | None = None
    """The error that stops this node's ranks, which fails the attempt."""
    lost: bool = False
    """The ranks received "ready", but the shards to resume from are not on this node."""
    known: Literal["", "waiting", "ready", "trains", "failed"] = ""
    """The last phase that this node received."""
    complete: bool = False
    """Whether a leader, possibly an earlier one, reported that all ranks had arrived."""


class RendezvousReply(Message, tag="start_phase"):
    """Reply to `RendezvousRequest`, with the phase of the attempt. See `baftd.daemon.job.rendezvous`."""

    phase: Literal["waiting", "ready", "trains", "failed"]
    text: Text = ""
    missing: list[Rank] = []
    waited: float = 0.0
    deadline: float = 0.0
    error: ErrorReply | None = None


class RankDied(NodeMessage, tag="rank_died"):
    """A rank of the running attempt died on the sending node, and the receiver should notify its trainers.

    Only the first death of an attempt is reported, and the first of each flag below. Reply: `Ack`.
    """

    job: Job
    token: WireToken
    rank: Rank
    failed: bool = False
    """The process is gone and had not left its session. A rank that leaves may just have finished its work."""
    final: bool = False
    """`baftd run` has ended the attempt on the sending node, so no launcher will restart the rank."""
    origin: Text = ""
    """The rank's node, if a delegate sends this for it."""


# ---------------------------------------------------------------- inventory and restore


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
    """Omit the epochs with these digests. See `baftd.checkpoint.model._epoch_digests`."""
    durable_from: Count = 0
    """Above 0, durable checkpoints that are abandoned or before this step may be listed as unread."""
    durable_only: list[tuple[Epoch, Count]] = []
    """Read just these durable checkpoints, which an earlier reply has listed as unread."""


class LiveTrainer(Struct, frozen=True, kw_only=True):
    """A live trainer process."""

    rank: Rank
    pid: Count


class InventoryReply(Message, tag="holdings"):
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


class LoadShardsRequest(NodeMessage, tag="bring"):
    """Load the shards of a restore plan into the receiver's slots and verify them. Reply: `LoadShardsReply`.

    `plan` is the plan's MessagePack record, with the sources that the receiver needs.
    """

    job: Job
    token: WireToken
    plan: bytes
    reshard: bool = False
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


class BadShard(Struct, frozen=True, kw_only=True):
    """A shard that could not be loaded from one source."""

    rank: Rank
    tier: Tier
    node: str
    """The node that stores the shard."""
    reason: Text
    absent: bool = False
    """The shard is unavailable, and not known to be corrupt."""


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


# ---------------------------------------------------------------- replication and parity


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
    """See `baftd.checkpoint.redundancy._job_placement`."""
    has_step: bool = False
    ranks: Count = 0
    """The number of its shards at that step that this attempt has saved."""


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
    """Above 0, the sender has a cheaper holder. See `baftd.checkpoint.redundancy._replica_budget`."""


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


class RebuildRequest(NodeMessage, tag="rebuild"):
    """Rebuild as much of a lost shard as the receiver's parity allows, starting at `chunk`.

    The reply is `ReplicateReply` while the work is in progress, and the request is repeated until it is a
    `RebuildOffer`.
    """

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Root digest of the lost shard."""
    group: list[Name]
    """The parity group."""
    start: Epoch
    """Epoch of the attempt that produced the parity."""
    others: list[tuple[Rank, Name]] = []
    """Locations of the other shards that the parity covers, as (rank, node)."""
    chunk: Count = 0
    """Index of the first chunk that is still needed."""
    certificate: Certificate = b""
    """As in `FetchRequest`."""


class ReplicateReply(Message, tag="kept"):
    """Progress of a `ReplicateRequest`, an `EncodeParityRequest` or an unfinished `RebuildRequest`."""

    complete: bool = False
    """Everything requested is stored and verified."""
    fetched: Count = 0
    """Bytes received so far. The rest was already present or is still pending."""
    reused: Count = 0
    """Bytes taken from earlier replicas so far, instead of being received."""
    away: Text = ""
    """The node that blocks the rebuild by not sending its data. `why` has the details."""
    why: Text = ""


class RunProbe(NodeMessage, tag="run_probe"):
    """Ask a node that no longer reports to a job's roster about its `baftd run`. Reply: `RunProbeReply`."""

    job: Job


class RunProbeReply(Message, tag="run_probe_reply"):
    """The seconds for which the daemon has not heard from that process."""

    silent: float


class EvidenceRequest(NodeMessage, tag="evidence_request"):
    """Ask what a node's `baftd run` has seen of the failure in a fencing epoch. Reply: `EvidenceReply`."""

    job: Job
    epoch: Count


class EvidenceReply(Message, tag="evidence_reply"):
    """Reply to `EvidenceRequest`."""

    evidence: Evidence | None = None


class GatherRequest(NodeMessage, tag="gather_request"):
    """Have the receiver put a question to all nodes of a job. Reply: `GatherReply`."""

    job: Job
    query: Query


class GatherReply(Message, tag="gather_reply"):
    """Reply to `GatherRequest`."""

    summary: Summary


class NodeRunRequest(NodeMessage, tag="node_run_request"):
    """One node's part of a `RunsRequest`. Reply: `RunsReply`."""

    job: Job
    request: Request | None = None


class Relay(NodeMessage, tag="relay"):
    """The encoded request of a command on a host without a daemon. Reply: `RelayReply`."""

    data: bytes


class RelayReply(Message, tag="relay_reply"):
    """The encoded reply."""

    data: bytes


class CapacityRequest(NodeMessage, tag="capacity_request"):
    """Ask how much memory a node has available for replicas. Reply: `CapacityReply`."""


class CapacityReply(Message, tag="capacity_reply"):
    """Reply to `CapacityRequest`."""

    free: Count
    """Bytes of shared memory available for slots and replicas."""


class NodeStatusRequest(NodeMessage, tag="node_status_request"):
    """Ask for a node's faults and jobs, which needs no I/O. Reply: `NodeStatusReply`."""


class NodeStatusReply(Message, tag="node_status_reply"):
    """Reply to `NodeStatusRequest`."""

    faults: list[HostFault]
    jobs: list[JobReport]


class LeaseExpired(NodeMessage, tag="lease_expired"):
    """The receiver's lease has expired in the sender's Redis. Reply: `LeaseExpiredReply`."""


class LeaseExpiredReply(Message, tag="lease_expired_reply"):
    """Reply to `LeaseExpired`."""

    renews_lease: bool
    """The node has been renewing its lease, so it uses another Redis."""


# ---------------------------------------------------------------- durable directories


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


class ReportParent(NodeMessage, tag="report_parent"):
    """Report these ranks' shards of the checkpoint that an attempt starts from, although none has loaded. Reply: `Ack`.

    The coordinator can then select that checkpoint for a durable write.
    """

    job: Job
    token: WireToken
    ranks: list[Rank]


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


# ---------------------------------------------------------------- shard transfer

ChunkLength = Annotated[int, Meta(ge=1, le=CHUNK)]
Certificate = Annotated[bytes, Meta(max_length=4096)]


class PatchRequest(Struct, frozen=True):
    """Asks for the blocks of `chunks` that differ from the same rank's shard of an earlier checkpoint."""

    base: tuple[Epoch, Count]
    chunks: list[Count]


class FetchRequest(NodeMessage, tag="fetch_request"):
    """Hold a verified shard and return how to fetch it. Reply: `FetchOffer`, with a new ticket each time."""

    job: Job
    rank: Rank
    epoch: Epoch
    step: Count
    root: Digest
    """Root digest of the requested shard."""
    yields: bool = False
    """This is a background transfer that yields to training."""
    certificate: Certificate = b""
    """The fetcher's TLS certificate. Empty for an unencrypted transfer."""
    patches: PatchRequest | None = None
    """Offer patches instead of the shard."""
    tier: Tier = "memory"
    """The nearest tier to send from."""


class FetchOffer(Message, tag="fetch_offer"):
    """Reply to `FetchRequest`. The slot is held until it is fetched, or the fetcher is idle or too slow."""

    address: Name
    """The host:port to fetch from."""
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    lengths: list[ChunkLength]
    """Lengths of the shard's chunks, in order."""
    digests: bytes
    """Digests of those chunks, 16 bytes each."""
    certificate: Certificate = b""
    """The sender's TLS certificate. Empty for an unencrypted transfer."""
    examined: Count = 0
    """How many chunks of a `PatchRequest` this offer answers, or 0 if it offers the shard."""
    patched: list[Count] = []
    """Those of them that have a patch. `lengths` and `digests` then describe the patches."""


class RebuildOffer(Message, tag="portion"):
    """Reply to `RebuildRequest`: a run of consecutive rebuilt chunks, held like those of a `FetchOffer`."""

    address: Text
    ticket: Annotated[bytes, Meta(min_length=32, max_length=32)]
    chunk: Count
    """Index of the first chunk."""
    start: Count
    """Offset of that chunk in the shard."""
    lengths: list[ChunkLength]
    """Lengths of the chunks. Empty if this node's parity does not cover the shard."""
    digests: bytes
    more: bool = False
    """More chunks follow this run."""
    certificate: Certificate = b""
    """As in `FetchOffer`."""


# ---------------------------------------------------------------- pin, fork and remove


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


class PersistCheckpoint(NodeMessage, tag="persist_checkpoint"):
    """Make a checkpoint durable if it is the newest in memory, and wait for the write. Reply: `Ack`."""

    job: Job
    checkpoint: WireCheckpoint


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


# ---------------------------------------------------------------- snapshots on demand


class RankStatesRequest(NodeMessage, tag="rank_states_request"):
    """Ask how far the node's trainers of an attempt are. Reply: `RankStatesReply`."""

    job: Job
    token: WireToken


class NodeSnapshotRequest(NodeMessage, tag="node_snapshot_request"):
    """Pass a `SnapshotRequest` on to the node's trainers. Reply: `RankStatesReply`."""

    job: Job
    token: WireToken
    step: Count
    active: bool = True


class RankSnapshotState(Struct, frozen=True, kw_only=True):
    """The progress of one live trainer."""

    rank: Rank
    finished_step: Count
    sealed_step: Count
    """The newest step of this attempt that the rank holds in a slot, or 0."""
    waiting: bool = False
    """See `Ping.waiting`."""
    silent: float = 0.0
    """Seconds since its last message."""


class RankStatesReply(Message, tag="rank_states_reply"):
    """Reply to `RankStatesRequest` and `NodeSnapshotRequest`."""

    ranks: list[RankSnapshotState] = []
    last_skip: Text = ""
    """Why a rank on this node last skipped a snapshot."""


class PersistNewest(NodeMessage, tag="persist_newest"):
    """Make the newest checkpoint in memory durable, and wait for the write. Reply: `Ack`."""

    job: Job


class PersistAfterLoss(NodeMessage, tag="persist_after_loss"):
    """Write the newest restorable step, if the job has crashed and lost a node. Reply: `Ack`."""

    job: Job


# ---------------------------------------------------------------- interim coordination

InterimItem = Annotated[bytes, Meta(max_length=4 << 20)]
"""An item of `baftd.daemon.interim.codec`."""


class InterimProbe(NodeMessage, tag="interim_probe"):
    """Ask which ranks of an attempt a node has, because Redis is unavailable. Reply: `InterimProbeReply`."""

    job: Job
    token: WireToken
    sender: InterimItem
    """The sender's `NodeInfo`."""
    wanted: bool = False
    """If the receiver has rank 0, it must invite the sender to an interim coordinator before it replies."""


class InterimProbeReply(Message, tag="interim_probe_reply"):
    """Reply to `InterimProbe`."""

    ranks: list[Rank] = []
    view: InterimItem = b""
    """The node's last `JobView`, if it has one."""
    problem: Text = ""
    """Why no interim coordinator could be started."""


class InterimInvitation(NodeMessage, tag="interim_invitation"):
    """Ask a node to send an attempt's reports to the sender instead of Redis. Reply: `Ack`."""

    job: Job
    token: WireToken
    view: InterimItem
    cursor: Count = 0
    """The number of the last event that the receiver has confirmed."""
    members: list[Name] = []
    nodes: list[InterimItem] = []
    """The `NodeInfo` of members that the receiver may be unable to look up."""


class InterimCall(NodeMessage, tag="interim_call"):
    """Submit calls to the interim coordinator `store`, and fetch its events after `cursor`. Reply: `InterimReply`."""

    job: Job
    store: Name
    cursor: Count = 0
    has_redis: bool = False
    """The sender could use Redis again."""
    wait: bool = False
    """Delay the reply for a while if there is no event."""
    calls: list[InterimItem] = []


class InterimReply(Message, tag="interim_reply"):
    """Reply to `InterimCall`."""

    answers: list[InterimItem] = []
    events: list[tuple[Count, bytes]] = []
    """Numbered events, in order."""
    cursor: Count = 0
    """The number of the newest event, which may be for another node."""
    lost: list[Name] = []
    """The members whose lease has expired."""
    ended: bool = False
    """The coordinator has stopped, and has not applied the calls. These are its last events."""


NodeRequest: TypeAlias = (
    RendezvousRequest | RankDied
    | InventoryRequest | SlotNeedsRequest | DigestRequest
    | LoadShardsRequest | ShardSourcesRequest | OperationRequest | ShardWorkRequest
    | FetchRequest
    | ReplicaProbeRequest | ParticipationRequest | ReplicateRequest | EncodeParityRequest | RebuildRequest
    | RankStatesRequest | NodeSnapshotRequest
    | ExpediteWrites | IdleProbe | ReportParent | PersistNewest | PersistCheckpoint | PersistAfterLoss | FinalizeRequest
    | CatalogRequest | ForwardedPin | UpdateTags | CopyShard | CommitFork | DropMemory | DeleteDurable
    | CapacityRequest | NodeStatusRequest | LeaseExpired
    | RunProbe | EvidenceRequest | GatherRequest | NodeRunRequest | Relay
    | InterimProbe | InterimInvitation | InterimCall
    | DelegatedRequest
)  # fmt: skip
"""Requests that a daemon accepts from other daemons."""

NodeReply: TypeAlias = (
    Ack | ErrorReply | RendezvousReply
    | InventoryReply | SlotNeedsReply | DigestReply
    | LoadShardsReply | ShardSourcesReply | OperationReply | ShardWorkReply
    | FetchOffer | RebuildOffer
    | ReplicaProbeReply | ParticipationReply | ReplicateReply
    | RankStatesReply | WritesExpedited | IdleTimes | SaveReply
    | NodeCatalog | ShardCopied | PinReply
    | CapacityReply | NodeStatusReply | LeaseExpiredReply
    | RunProbeReply | EvidenceReply | GatherReply | RunsReply | RelayReply
    | InterimProbeReply | InterimReply
    | PlacementReply | SpreadReply | ShardCount | TwinReply
)  # fmt: skip
"""Replies to those requests."""

msgspec.msgpack.Decoder(NodeRequest)
msgspec.msgpack.Decoder(NodeReply)
