"""What the command line asks, and what the daemon answers."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.wire.messages.common import Count, Epoch, Job, Message, Name, Rank, Text, Tier
from baftd.wire.messages.pipeline import PacingStatus

__all__ = [
    "CheckpointRow",
    "ClientStatus",
    "GcReply",
    "GcRequest",
    "JobStatus",
    "LayoutReply",
    "LayoutRequest",
    "ListReply",
    "ListRequest",
    "NodeLossStatus",
    "NodeStatus",
    "Progress",
    "RankLayout",
    "RestoreReply",
    "RestoreRequest",
    "RestoreSource",
    "ShardPlaces",
    "StatusReply",
    "StatusRequest",
    "StopRequest",
    "VerifyReply",
    "VerifyRequest",
]


# ---------------------------------------------------------------- command line -> daemon


class StatusRequest(Message, tag="status_request"):
    """Answer: `StatusReply`."""

    job: Job | None = None
    look: bool = False
    """Also look whether other nodes can be reached and have room for copies, which takes some seconds."""
    remains: bool = False
    """Also ask other nodes: what is left of jobs that may have lost ranks, and which jobs train there alone. Without
    that nothing is said of either."""


class ListRequest(Message, tag="list_request"):
    """Checkpoints known, by tier. Answer: `ListReply`."""

    job: Job | None = None


class LayoutRequest(Message, tag="layout_request"):
    """Which rank of a running job holds which ranges, for `baftd plan`. Answer: `LayoutReply`, or `ErrorReply` for a
    job of which no rank has declared anything here."""

    job: Job


class VerifyRequest(Message, tag="verify_request"):
    """Recompute digests of a step (None: of all). Answers: `Progress`, then `VerifyReply`."""

    job: Job
    step: Count | None = None
    epoch: Epoch | None = None


class RestoreRequest(Message, tag="restore_request"):
    """Fix the job's next restore plan: fence, fetch, verify, pin. Answers: `Progress`, then `RestoreReply`."""

    job: Job
    step: Count | None = None
    at_most: Count | None = None
    dry_run: bool = False
    force: bool = False
    """Also fence processes of the job that are still alive."""
    epoch: Epoch | None = None
    """With `step`: the epoch that saved it, where several did."""


class GcRequest(Message, tag="gc_request"):
    """Answer: `GcReply`."""

    dry_run: bool = False
    job: Job | None = None
    force: bool = False
    """Also remove a checkpoint that exists only in memory."""


class StopRequest(Message, tag="stop_request"):
    """End the daemon after running durable writes (force: at once). Slots stay. Answer: `Ack`."""

    force: bool = False


class ClientStatus(Struct):
    """One training process."""

    rank: Rank
    pid: Count
    state: Text
    """joining, restoring, training, finished, left, dead"""
    step: Count = 0
    slots: list[Text] = []
    """One line a slot: state, step, pins."""


class NodeLossStatus(Struct):
    """What the loss of any one node costs now: see `baftd.checkpoint.health.node_loss.NodeLoss`."""

    steps: Count
    """Trained since `step`, and to be trained again."""
    step: Count
    """Where the job would go on."""
    tier: Tier | None = None
    """"peer": other nodes hold copies of `step`; "durable"; None: it would begin anew."""
    seconds: float = 0.0
    """That `steps` have taken; 0: not known."""
    copies: bool = True
    """The settings want copies on other nodes."""
    parity: bool = False
    """These are parity: a lost shard is rebuilt."""
    waited: float = 0.0
    """Seconds for which no newer copies were made."""
    why: Text = ""
    """What is in their way."""
    late: bool = False
    """Somebody must look: `baftd status` exits with 5."""
    gone: bool = False
    """Ranks of the start are gone already: meant is the loss of another node before the next start."""
    goes_on: Count = 0
    """Then the step from which the next start goes on if none is lost; 0: nothing is left."""


class IncompleteStatus(Struct):
    """Steps in a row that were not complete in memory: see `baftd.checkpoint.health.stalls.Incomplete`."""

    steps: Count
    seconds: float
    why: Text
    late: bool


class JobStatus(Struct):
    """One job on this node."""

    job: Job
    epoch: Count
    world: Count
    highest_step: Count
    committed: dict[str, Count]
    """Newest committed step for each tier."""
    clients: list[ClientStatus]
    counters: dict[str, Count]
    """snapshots, skipped, torn, durable_written, quarantined, ..."""
    last_skip: Text = ""
    durable_failure: Text = ""
    """Why the last durable write failed; empty where the last one did not."""
    held_ms_median: float = 0.0
    slot_bytes: Count = 0
    restored: Count | None = None
    """Step that the present epoch began from, kept until it has committed one of its own; None: it has, or began
    afresh."""
    pacing: PacingStatus | None = None
    """None: no rank has told how long its steps take."""
    node_loss: NodeLossStatus | None = None
    """None: the job does not train, or trains on this node alone."""
    incomplete: IncompleteStatus | None = None
    """None: there are but a few, or none."""
    copies_on: list[Name] = []
    """Nodes that hold the newest copies of the shards of this node's ranks, or their parity."""
    parity: bool = False
    """Other nodes keep parity of shards, no copies."""
    copies_problem: Text = ""
    """Why there are none, or fewer than wanted."""
    copies_kept: list[Rank] = []
    """Ranks of other nodes of which this one holds copies."""
    copies_bytes: Count = 0
    """Memory that these take."""
    problems: list[Text] = []
    """Why the job is not protected. `baftd status` exits with 5 if there is any."""


class NodeStatus(Struct):
    """A node of the cluster."""

    name: Name
    alive: bool
    silent: float
    """Seconds since its daemon said that it lives."""
    stopped: bool = False
    """It was ended on purpose, and is not lost; then `alive` is False."""
    domain: Text = ""
    version: Text = ""
    free: Count | None = None
    """Bytes of shared memory that copies could take there; None: not asked for."""
    problem: Text = ""
    """Why copies cannot lie there, as far as was looked."""


class StatusReply(Message, tag="status_reply"):
    """State of the daemon and its jobs."""

    node: Name
    pid: Count
    version: Text
    uptime: float
    coordinator: Text
    shm_dir: Text
    durable_dir: Text
    rss_bytes: Count
    counters: dict[str, Count]
    jobs: list[JobStatus]
    nodes: list[NodeStatus] = []
    """Of the cluster; empty where the daemon coordinates its own node only."""
    coordinator_away: float | None = None
    """Seconds for which the coordinator's store has not answered; None: it answers."""
    coordinator_why: Text = ""
    waiting: Count = 0
    """Reports that wait for it."""
    disagreement: Text = ""
    """How this node is set otherwise than others, where all must be alike."""
    elsewhere: dict[str, list[str]] = {}
    """Jobs of which nothing is on this node, and the nodes on which they train."""
    settings: dict[str, str] = {}
    """What the daemon was started with, as text, if it was asked to look."""
    ending: Text = ""
    """Steps that are to be durable before the daemon ends, as it was told to."""


class ShardPlaces(Struct):
    """Where the shards of some ranks lie in memory."""

    ranks: list[Rank]
    nodes: list[Name]
    """That hold them in slots."""
    copies: list[Name]
    """That hold copies."""


class CheckpointRow(Struct):
    """One checkpoint of `baftd list` and `show`."""

    job: Job
    epoch: Epoch
    step: Count
    updates: Count
    tiers: list[Tier]
    parts: Count
    world: Count
    bytes: Count
    state: Text
    """committed, incomplete, abandoned, dead, quarantined, relocated"""
    pinned: bool = False
    path: Text = ""
    reason: Text = ""
    places: list[ShardPlaces] = []
    """In memory, for each group of ranks that lie alike."""
    pins: list[Text] = []
    """Labels of the user's pins on this checkpoint. An unlabeled pin is named `step-<step>.e<epoch>`."""


class ListReply(Message, tag="list_reply"):
    """Newest first."""

    rows: list[CheckpointRow]
    durable_problem: Text = ""
    """Why the durable tier could not be read: `rows` are then those in memory."""
    absent: Text = ""
    """Nodes whose memory could not be looked into, and why."""


class RankLayout(Struct, frozen=True):
    """What one rank has declared on this node."""

    rank: Rank
    node: Name
    small_room: Count
    """Bytes that the image keeps for the small state."""
    image_bytes: Count
    """Capacity of one slot: tensors, header and small state."""
    slots: Count
    stages: list[Count] = []
    coordinates: dict[Name, Count] = {}
    held_seconds: float = 0.0
    """For which a snapshot holds its training thread, beyond a step without one; 0: nothing measured."""


class LayoutReply(Message, tag="layout_reply"):
    """The layout of a job, as its ranks on this node have declared it."""

    job: Job
    epoch: Count
    world: Count
    layout: Annotated[bytes, Meta(max_length=1 << 26)]
    """`baftd.checkpoint.sharding.layout.Layout.encode()` of the ranks in `ranks`, with their places; empty while `problem`."""
    ranks: list[RankLayout]
    """By rank. Fewer than `world`: the others have declared nothing here (yet)."""
    missing: list[Rank] = []
    """Ranks of the world that have declared nothing on this node."""
    problem: Text = ""
    """Why there is no layout: ranks are missing, or their ranges contradict each other. Empty: `layout` is whole."""
    slots: Count = 0
    """Slots of each rank, by the settings of this node."""
    durable: bool = False
    """A durable tier is on."""
    interval_steps: Count = 0
    """Between snapshots, by the settings of this node; or in seconds. Both 0: as few as the budget allows."""
    interval_seconds: float = 0.0
    overhead_budget: float | None = None
    """Part of the step time that snapshots may cost, by the settings of this node."""


class Progress(Message, tag="progress"):
    """Part of a long answer."""

    what: Text
    done: Count
    total: Count


class VerifyReply(Message, tag="verify_reply"):
    """One line a shard: what was read, and whether it is what its digest says."""

    ok: bool
    lines: list[Text]
    elsewhere: list[Text] = []
    """Where more shards of these steps lie, which only other nodes can read: "the memory of node-b"."""
    durable_problem: Text = ""
    """Why nothing was read in the durable tier, or not all of it; empty: it could be read."""
    none_whole: bool = False
    """Whether of none of these steps all shards are there, on whatever nodes: none can be restored."""
    absent: Text = ""
    """Nodes whose memory could not be looked into, and why."""


class RestoreSource(Struct):
    """Where the shard of one rank comes from."""

    rank: Rank
    tier: Tier
    where: Text
    bytes: Count


class RestoreReply(Message, tag="restore_reply"):
    """The plan that the next `resume()` of the job takes."""

    job: Job
    epoch: Count
    step: Count
    updates: Count
    world: Count
    sources: list[RestoreSource]
    passed_over: list[Text]
    fenced: list[Text]
    lost_steps: Count
    """Highest step seen minus the step restored."""
    seconds: float
    dry_run: bool = False
    nodes: Count = 1
    """Of the cluster."""


class GcReply(Message, tag="gc_reply"):
    """What was (or, with dry_run, would be) removed."""

    lines: list[Text]
    bytes: Count
    durable_problem: Text = ""
    """Why the durable tier could not be looked at, or not all of it."""
