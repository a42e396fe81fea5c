"""Messages from the daemon to trainers."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.checkpoint.model.rollback import Rollback
from baftd.wire.messages.common import (
    Count,
    Digest,
    Incarnation,
    Message,
    Name,
    Rank,
    Text,
    Tier,
    WireToken,
)

__all__ = [
    "Ack",
    "Cadence",
    "Committed",
    "Declared",
    "ErrorReply",
    "Fence",
    "Grant",
    "NoGrant",
    "RankLost",
    "RankShard",
    "ResumePlan",
    "ResumeProgress",
    "Saved",
    "Share",
    "SlotInfo",
    "SlotShard",
    "Welcome",
]


class Ack(Message, tag="ack"):
    """The request succeeded."""


class ErrorReply(Message, tag="error"):
    """The request failed. `code` identifies an exception class in `baftd.errors`."""

    code: Text
    message: Text
    hint: Text = ""
    field: Text = ""
    is_timeout: bool = False
    """See `RankError`."""
    daemon_version: Text = ""
    """The sender's release. Every protocol version must keep this field, so that a mismatch can name it."""
    must_register: bool = False
    """The trainer's grants are void, and it must send `Declare` again. This answers no request."""


class Welcome(Message, tag="welcome"):
    """Reply to `Hello`."""

    node: Name
    node_incarnation: Incarnation
    daemon_version: Text
    known_epoch: Count = 0
    """Highest known epoch of the job, or 0 for a new job."""
    highest_step: Count = 0
    fenced: bool = False
    """The token in `Hello` is older than the job's, so the trainer must stop writing."""
    lock_path: Text = ""
    """File on which the trainer holds a POSIX record lock for its lifetime, or an empty string. The daemon uses it to
    detect the death of a trainer whose PID it cannot see.
    """
    fixed_interval: bool = False
    """Whether `interval` is configured, so that `overhead_budget` does not determine it."""
    overhead_budget: float = 0.0
    """The daemon's setting."""
    lock_file_id: Text = ""
    """Device and inode of `lock_path`, with which the trainer checks that it shares the daemon's memory."""


class ResumeProgress(Message, tag="resume_progress"):
    """The rendezvous is still waiting for the `missing` ranks, or for a previous attempt that is still alive."""

    phase: Text
    missing: list[Rank] = []
    waited: float = 0.0
    deadline: float = 0.0


class RankLost(Message, tag="rank_lost"):
    """Another rank has died or received SIGTERM. This trainer may be killed or hang, so it should seal its snapshot."""

    token: WireToken
    rank: Rank | None = None
    """The rank that died."""
    node_lost: bool = False
    """Whether a node has been silent for its lease, so that no further step can be saved."""


class SlotShard(Struct, frozen=True):
    """Location of a verified serialized shard: a local slot file that is held for the restore."""

    path: Text
    offset: Count
    """Offset of the shard in the file, which is the size of the slot header."""
    length: Count
    digest: Digest
    """Root digest of the shard."""
    chunk_digests: Annotated[bytes, Meta(max_length=1 << 26)] = b""
    """16 bytes per chunk in storage order, to identify a corrupt tensor. If empty, only the root digest is checked."""
    partial: bool = False
    """The file is not a slot. It holds the header, the auxiliary state and the chunks that ranks have requested."""


class RankShard(Struct, frozen=True):
    """The shard that one rank saved."""

    rank: Rank
    image: SlotShard


class ResumePlan(Message, tag="resume_plan"):
    """The restore plan that the coordinator chose for this attempt."""

    token: WireToken
    step: Count
    """The step to resume from. 0, with no `source`, for a fresh start."""
    updates: Count = 0
    epoch: Count = 0
    """Epoch in which `step` was saved, or 0 for a fresh start."""
    source: SlotShard | None = None
    tier: Tier | None = None
    passed_over: list[Text] = []
    """For each newer checkpoint that was skipped, a sentence that explains why."""
    durable: bool = False
    """Whether a durable tier is configured."""
    seconds: float = 0.0
    """Time from request to reply, including the rendezvous, planning, fetching and verification."""
    world: Count = 0
    """Number of ranks that saved `step`, or 0 for a fresh start."""
    shards: list[RankShard] = []
    """With `lists_shards`, the shards with the state that this rank saved, in rank order. When resharding to another
    world size there are none, and `source` is None.
    """
    divided: bool = False
    """The checkpoint is deduplicated and this attempt does not reshard. The rank reads its replicated tensors from
    `shards`, and its auxiliary state and unreplicated tensors from `source`.
    """
    lists_shards: bool = False
    """The rank may read other ranks' shards (`Resume.reshard` or `divided`). `ListShards` gives all."""
    rollback: Rollback | None = None
    """Which of the script's own checkpoints are abandoned."""
    is_restart: bool = False
    """Whether this attempt follows a failure, and nobody has launched or restarted the job since `step` was saved."""


class SlotInfo(Struct, frozen=True):
    """A slot file of this rank."""

    slot: Count
    path: Text
    bytes: Count


class Grant(Message, tag="grant"):
    """Permission to fill a slot once, under this generation."""

    token: WireToken
    slot: Count
    generation: Count


class Cadence(Message, tag="cadence"):
    """The job-wide snapshot schedule. See `baftd.checkpoint.model.cadence.SnapshotCadence`."""

    token: WireToken
    from_step: Count
    every: Annotated[int, Meta(ge=1)]
    probe: Count = 0
    """If nonzero, about one in `probe` steps takes no snapshot, as a baseline for measuring overhead. See
    `baftd.checkpoint.model.cadence.is_probe`.
    """
    earlier: Annotated[list[tuple[Count, Annotated[int, Meta(ge=1)], Count]], Meta(max_length=8)] = []
    """The schedules that apply before `from_step`, as (from_step, every, probe), oldest first."""


class Share(Struct, frozen=True):
    """The `ranges` that a rank must save of its registered tensor with index `entry`. None means the full tensor."""

    entry: Count
    ranges: list[tuple[Count, Count]] | None = None


class Declared(Message, tag="declared"):
    """Reply to `Declare`. `small_room` is the number of bytes reserved for auxiliary state."""

    token: WireToken
    plan_generation: Count
    control_path: Text
    slots: list[SlotInfo]
    small_room: Count
    grants: list[Grant]
    cadence: Cadence
    plan: Annotated[bytes, Meta(max_length=16)] = b""
    """ID of the deduplication plan, under which the rank saves only `shares`. Empty without deduplication."""
    shares: list[Share] = []
    compared: list[Count] = []
    """Indices of the entries whose fingerprints every snapshot must have."""


class Committed(Message, tag="committed"):
    """All shards of the step are verified in this tier."""

    token: WireToken
    step: Count
    tier: Tier


class NoGrant(Message, tag="no_grant"):
    """Why no slot is available for the next step, naming the hold, its step and its age. The next `Grant` clears it."""

    token: WireToken
    reason: Text
    allocating: bool = False
    """The daemon is allocating the memory of a slot and will then grant it."""
    pending: bool = False
    """A digest, a replication or a durable write is in progress, whose end will free a slot."""


class Fence(Message, tag="fence"):
    """A newer attempt has taken over. The trainer must stop copying permanently, but may keep running."""

    token: WireToken
    reason: Text


class Saved(Message, tag="saved"):
    """Reply to `Save` and `Finish`. `note` explains why less was saved than requested."""

    step: Count
    tier: Tier
    path: Text = ""
    note: Text = ""
    aborted: tuple[Count, Text] | None = None
    refused: tuple[Count, Text] | None = None
    """As in `Pong`. They are set only if `Finish` gets an earlier step than it has asked for."""
