"""Requests from the CLI and the daemon's replies."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.wire.messages.common import Count, Epoch, Job, Message, Name, Rank, Text, Tier
from baftd.wire.messages.job_reports import JobProgress
from baftd.wire.messages.pipeline import PacingStatus

__all__ = [
    "CheckpointRow",
    "ClientStatus",
    "FinalSaveStatus",
    "GcReply",
    "GcRequest",
    "HangReport",
    "HostFault",
    "JobStatus",
    "LayoutReply",
    "LayoutRequest",
    "ListReply",
    "ListRequest",
    "NodeLossStatus",
    "NodeStatus",
    "PrefetchRequest",
    "Progress",
    "RankLayout",
    "RankProgress",
    "RestoreReply",
    "RestoreRequest",
    "RestoreSource",
    "ShardLocations",
    "StatusReply",
    "StatusRequest",
    "StopRequest",
    "VerifyReply",
    "VerifyRequest",
]


# ---------------------------------------------------------------- command line -> daemon


class StatusRequest(Message, tag="status_request"):
    """Get the status of the daemon and its jobs. Reply: `StatusReply`."""

    job: Job | None = None
    look: bool = False
    """Also check that other nodes are reachable and have memory for replicas, which takes a few seconds."""
    remains: bool = False
    """Also ask other nodes what remains of jobs that may have lost ranks, and which jobs run only there."""
    ranks: bool = False
    """Also ask all nodes for the progress of the ranks of `job`."""
    local: bool = False
    """Leave out the other nodes and the rosters, so that the cost does not depend on the cluster. `look` then adds only
    the settings, and `ranks` only `RanksSummary.notable`."""


class ListRequest(Message, tag="list_request"):
    """List the known checkpoints and their tiers. Reply: `ListReply`."""

    job: Job | None = None


class LayoutRequest(Message, tag="layout_request"):
    """Get the tensor ranges that each rank of a running job holds, for `baftd plan`.

    Reply: `LayoutReply`, or `ErrorReply` if no rank has registered a layout on this node.
    """

    job: Job


class VerifyRequest(Message, tag="verify_request"):
    """Recompute the digests of one step, or of all if `step` is None. Reply: `Progress`, then `VerifyReply`."""

    job: Job
    step: Count | None = None
    epoch: Epoch | None = None


class RestoreRequest(Message, tag="restore_request"):
    """Select the checkpoint for the job's next run: verify its shards, then fence the job.

    Reply: `Progress`, then `RestoreReply`.
    """

    job: Job
    step: Count | None = None
    at_most: Count | None = None
    dry_run: bool = False
    force: bool = False
    """Also fence processes of the job that are still alive."""
    epoch: Epoch | None = None
    """The epoch that saved `step`, if there are several."""
    command: Text = ""
    """A random ID for `RestoreQuery`. If it is set on a relayed request, the restore is canceled once queries stop."""


class RestoreQuery(Message, tag="restore_query"):
    """Ask about the `RestoreRequest` with this `command`. Reply: `RestoreState`."""

    command: Text
    cancel: bool = False
    """Stop the restore, unless it has already fenced the job."""


class GcRequest(Message, tag="gc_request"):
    """Run garbage collection. Reply: `GcReply`."""

    dry_run: bool = False
    job: Job | None = None
    force: bool = False
    """Also remove a checkpoint that exists only in memory."""


class HangReport(Message, tag="hang_report"):
    """`baftd run` has terminated a job that hung, which monitoring must not take for an orderly stop. Reply: `Ack`."""

    job: Job
    epoch: Count
    idle_seconds: Annotated[float, Meta(ge=0)] = 0.0
    """The time since the last step before the hang, or 0 if that is unknown."""


class PrefetchRequest(Message, tag="prefetch_request"):
    """A job is about to start here, so fetch or verify what it will probably resume from. Reply, at once: `Ack`."""

    job: Job


class StopRequest(Message, tag="stop_request"):
    """Stop the daemon after its pending durable writes, or immediately with `force`. Slots are kept. Reply: `Ack`."""

    force: bool = False


class ClientStatus(Struct):
    """Status of one trainer."""

    rank: Rank
    pid: Count
    state: Text
    """joining, restoring, training, finished, left, dead"""
    step: Count = 0
    slots: list[Text] = []
    """One line per slot, with its state, step and holds."""
    version: Text = ""
    """The trainer's baftd release, if known."""
    was_terminated: bool = False
    """Whether it is "dead" only because baftd has ended it, or after SIGTERM with nothing left to save."""


class NodeLossStatus(Struct):
    """The current cost of losing any one node. See `baftd.checkpoint.health.node_loss`."""

    steps: Count
    """Number of steps since `step`, which would have to be repeated."""
    step: Count
    """The step from which the job would resume."""
    tier: Tier | None = None
    """Where `step` would come from: "peer" or "durable". None if the job would start from scratch."""
    seconds: float = 0.0
    """Training time of those steps, or 0 if unknown."""
    copies: bool = True
    """Replication to other nodes is enabled."""
    parity: bool = False
    """The redundancy is parity, so a lost shard would be rebuilt."""
    waited: float = 0.0
    """Seconds since replication last made progress."""
    why: Text = ""
    """What is blocking replication."""
    late: bool = False
    """Replication is overdue and needs attention. `baftd status` exits with 5."""
    gone: bool = False
    """The attempt has already lost ranks, so the figures describe losing another node before the next attempt."""
    goes_on: Count = 0
    """With `gone`: the step from which the job resumes if no further node is lost, or 0 if nothing is left."""
    replication_seconds: float = 0.0
    """The usual duration of a replication, or 0 until one has ended."""
    replication_period: float = 0.0
    """The usual seconds from the start of one replication to the next, or 0 until two have started."""
    left_out: Text = ""
    """A node whose shards the newest replicas lack, and why. The figures above describe the loss of such a node."""
    others_steps: Count = 0
    """With `left_out`: the steps that the loss of a node with replicas would cost."""


class IncompleteStatus(Struct):
    """Consecutive steps that were not committed in memory. See `baftd.checkpoint.health.stalls`."""

    steps: Count
    seconds: float
    why: Text
    late: bool


class FinalSaveStatus(Struct, frozen=True):
    """The expected time from SIGTERM until this node's shards of the last step are durable."""

    seconds: float
    bytes: Count
    rate: float
    """Bytes per second of the write."""
    measured: bool
    """False if the rate is assumed, because the job has had no write at full speed."""
    exit_wait: float
    """The seconds for which the trainers wait."""
    is_throttled: bool = False
    """Whether the object store has throttled the latest write, so that `seconds` is no upper bound."""


class JobStatus(Struct):
    """One job on this node."""

    job: Job
    epoch: Count
    world: Count
    highest_step: Count
    committed: dict[str, Count]
    """The job's `JobSummary.committed`."""
    clients: list[ClientStatus]
    counters: dict[str, Count]
    """snapshots, skipped, torn, durable_written, quarantined, ..."""
    last_skip: Text = ""
    durable_failure: Text = ""
    """Why the last durable write failed, or an empty string if it succeeded."""
    held_ms_median: float = 0.0
    slot_bytes: Count = 0
    restored: Count | None = None
    """The step that the current epoch resumed from, held until its first commit. None afterward or on a fresh start."""
    pacing: PacingStatus | None = None
    """Snapshot planning status. None until a rank has reported step timings."""
    node_loss: NodeLossStatus | None = None
    """None if the job is not training, or runs only on this node."""
    incomplete: IncompleteStatus | None = None
    """None unless more than a few consecutive steps are incomplete."""
    copies_on: list[Name] = []
    """Nodes that hold the newest replicas or parity of this node's shards."""
    parity: bool = False
    """Other nodes hold parity instead of replicas."""
    copies_problem: Text = ""
    """Why there are fewer replicas than configured."""
    copies_kept: list[Rank] = []
    """Ranks on other nodes whose replicas this node holds."""
    copies_bytes: Count = 0
    """Memory used by those replicas."""
    adaptation: Text = ""
    """How this node adapted the job's snapshots to its memory or the overhead budget, and why."""
    accepted: list[Text] = []
    """The findings of this node's trainers that the setting `accept` covers."""
    unrepaired: list[Text] = []
    """The names of their warnings that announce an inexact resume."""
    problems: list[Text] = []
    """Why the job is not protected. `baftd status` exits with 5 if there is any."""
    outcome: Text = ""
    """How the last attempt ended on this node: "failed", "stopped" or "finished". Empty if it has not, or unknown."""
    final_save: FinalSaveStatus | None = None
    """None unless the job trains on this node, has a commit and has a durable tier."""
    diverged: list[Text] = []
    """The tiers whose step in `committed` is marked as diverged."""


class NodeStatus(Struct):
    """A node of the cluster."""

    name: Name
    alive: bool
    silent: float
    """Seconds since its daemon's last heartbeat."""
    stopped: bool = False
    """It was shut down deliberately, not lost. `alive` is then False."""
    domain: Text = ""
    version: Text = ""
    free: Count | None = None
    """Bytes of shared memory available for replicas, or None if not requested."""
    problem: Text = ""
    """Why the node cannot hold replicas, if that was checked."""
    bulk: Text = ""
    """The address from which it sends shards."""
    retired: bool = False
    """It is down, but the jobs have since committed steps without it."""


class RankProgress(Struct):
    """One live trainer, as its own node's daemon sees it."""

    rank: Rank
    node: Name
    step: Count
    waiting: bool
    """It is paused, or in a call that waits for the daemon."""
    silent: float
    """Seconds since its last message. It sends a heartbeat every second."""


class HostFault(Struct, frozen=True):
    """Something that the daemon depends on and that does not work."""

    dependency: Name
    """One of `baftd.daemon.runtime.faults.DEPENDENCIES`."""
    kind: Name
    """One of `baftd.daemon.runtime.faults.FAULT_KINDS`."""
    message: Text
    """The setting, its path and the cause, as a sentence."""
    hint: Text = ""
    """The next step."""
    seconds: float = 0.0
    """How long the daemon has known of it."""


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
    """The cluster's nodes. Empty for a single-node daemon."""
    coordinator_away: float | None = None
    """Seconds for which the coordinator's store has been unreachable, or None if it is reachable."""
    coordinator_why: Text = ""
    waiting: Count = 0
    """Number of reports queued for the coordinator."""
    disagreement: Text = ""
    """Settings that must match across nodes but differ on this one."""
    elsewhere: dict[str, list[str]] = {}
    """Jobs with no state on this node, mapped to the nodes on which they run."""
    settings: dict[str, str] = {}
    """The daemon's settings as text, if `StatusRequest.look` was set."""
    ending: Text = ""
    """During shutdown, the steps that must become durable before the daemon exits."""
    shm_dir_id: Text = ""
    """Device and inode of `shm_dir`, which identify it in other containers."""
    incompatible: list[Text] = []
    """Descriptions of nodes and recent clients whose protocols this daemon does not support."""
    http_url: Text = ""
    """The URL of the web page, or an empty string if `http_listen` is off."""
    ending_done: Count = 0
    """Bytes done of this node's running durable writes, which a shutdown waits for."""
    ending_total: Count = 0
    """The size of those writes."""
    ranks: list[RankProgress] | None = None
    """If `StatusRequest.ranks` was set: the job's live trainers on all nodes that answered."""
    finished: dict[Job, Count] = {}
    """The final step of each job that has recently finished on this node and no longer has memory here."""
    faults: list[HostFault] = []
    """The directories and servers that do not work on this node."""
    peer_faults: dict[Name, list[HostFault]] = {}
    """With `StatusRequest.remains` or `look`: the faults of the other nodes that have any."""
    unresponsive: dict[Name, Text] = {}
    """With those too: the nodes that count as alive but did not report their faults and jobs, and why."""
    progress: dict[Job, JobProgress] = {}
    """Whether each job trains: those that this node knows, and those that run or have failed on other nodes."""
    unsaved: dict[Job, Text] = {}
    """Why the work of a job that has finished on this node, or is fenced, is unsaved or not finite."""
    available_memory: Count | None = None
    """Bytes that the daemon can still allocate for slots and replicas, or None if unknown."""


class ShardLocations(Struct):
    """The nodes that hold the in-memory shards of a group of ranks."""

    ranks: list[Rank]
    nodes: list[Name]
    """Nodes that hold the shards in slots."""
    copies: list[Name]
    """Nodes that hold replicas."""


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
    """committed, incomplete, abandoned, dead, quarantined, relocated, unavailable"""
    pinned: bool = False
    path: Text = ""
    reason: Text = ""
    places: list[ShardLocations] = []
    """In-memory locations, with one entry per group of ranks on the same nodes."""
    pins: list[Text] = []
    """Labels of the user's pins on this checkpoint. An unlabeled pin is named `step-<step>.e<epoch>`."""
    inexact: Text = ""
    """How the conversion with which the job began has changed its values, if it has."""


class ListReply(Message, tag="list_reply"):
    """The known checkpoints, newest first."""

    rows: list[CheckpointRow]
    durable_problem: Text = ""
    """Why the durable tier could not be read. `rows` then covers only memory."""
    absent: Text = ""
    """Nodes whose memory could not be listed, and why."""


class RankLayout(Struct, frozen=True):
    """The layout that one rank has registered on this node."""

    rank: Rank
    node: Name
    small_room: Count
    """Bytes reserved for auxiliary state."""
    image_bytes: Count
    """Capacity of one slot, including tensors, header and auxiliary state."""
    slots: Count
    stages: list[Count] = []
    coordinates: dict[Name, Count] = {}
    held_seconds: float = 0.0
    """Stall time of a snapshot, compared with a step without one. 0 if not measured."""


class LayoutReply(Message, tag="layout_reply"):
    """The layout of a job, as registered by its ranks on this node."""

    job: Job
    epoch: Count
    world: Count
    layout: Annotated[bytes, Meta(max_length=1 << 26)]
    """The encoded `baftd.checkpoint.sharding.layout.Layout` of `ranks`, with their placement. Empty if `problem`."""
    ranks: list[RankLayout]
    """In rank order. Shorter than `world` if some ranks have not registered on this node."""
    missing: list[Rank] = []
    """Ranks that have not registered on this node."""
    problem: Text = ""
    """Why there is no layout: ranks are missing or their ranges conflict. Empty if `layout` is complete."""
    slots: Count = 0
    """Slots per rank, from this node's settings."""
    durable: bool = False
    """Whether a durable tier is configured."""
    interval_steps: Count = 0
    """The configured snapshot interval. If this and `interval_seconds` are 0, it adapts to the overhead budget."""
    interval_seconds: float = 0.0
    overhead_budget: float = 0.0
    """Fraction of the step time that snapshots may cost, from this node's settings."""
    memory_limit: Count = 0
    """The daemon's `memory_limit` in bytes, or 0 if it is off."""
    available_memory: Count | None = None
    """Bytes that the job may hold on this node, including those that it holds."""
    optional_memory: Count | None = None
    """The same for optional slots, which leave the memory for the trainers' peaks."""


class Progress(Message, tag="progress"):
    """Progress report for a long-running request."""

    what: Text
    done: Count
    total: Count
    unit: Text = ""
    """What `done` and `total` count: "bytes", or an empty string if it is not specified."""


class VerifyReply(Message, tag="verify_reply"):
    """Result of a verification, with one line per shard that says whether it matches its digest."""

    ok: bool
    lines: list[Text]
    elsewhere: list[Text] = []
    """Locations of further shards that only other nodes can read, such as "the memory of node-b"."""
    durable_problem: Text = ""
    """Why the durable tier could not be read in full, or an empty string."""
    none_whole: bool = False
    """None of these steps has all of its shards on any set of nodes, so none can be restored."""
    absent: Text = ""
    """Nodes whose memory could not be checked, and why."""
    unavailable: Count = 0
    """Number of lines for data that could not be read. They do not affect `ok`."""


class RestoreSource(Struct):
    """Where the shard of one rank comes from."""

    rank: Rank
    tier: Tier
    where: Text
    bytes: Count


class RestoreState(Message, tag="restore_state"):
    """Reply to `RestoreQuery`."""

    is_known: bool = False
    """This daemon has received the request."""
    progress: Progress | None = None
    is_applied: bool = False
    """The job is fenced, so the restore runs to its end."""
    changes: Text = ""
    """Sentences on what has changed so far, and on how to undo that."""


class RestoreReply(Message, tag="restore_reply"):
    """The restore plan for the job's next `resume()`. `passed_over` explains the newer checkpoints that it skips."""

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
    """Number of nodes in the cluster."""


class GcReply(Message, tag="gc_reply"):
    """What was (or, with dry_run, would be) removed."""

    lines: list[Text]
    bytes: Count
    durable_problem: Text = ""
    """Why the durable tier could not be scanned in full."""
