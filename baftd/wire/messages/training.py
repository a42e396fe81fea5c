"""Messages from trainers to the daemon."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.launch import Launch
from baftd.checkpoint.model.overflows import OverflowReport
from baftd.checkpoint.model.rollback import Choice
from baftd.wire.messages.common import Count, Incarnation, Job, Message, Name, Rank, Text, WireToken, World
from baftd.wire.messages.equality import DeclaredFingerprints
from baftd.wire.messages.pipeline import ScheduleInfo

__all__ = [
    "MAX_SPARE_SLOTS",
    "Begin",
    "Declare",
    "DeviceInfo",
    "Entry",
    "Finish",
    "Hello",
    "Leave",
    "ReserveBuffers",
    "Restored",
    "Resume",
    "Save",
    "Seal",
    "Skip",
    "TerminationNotice",
    "TerminationRequest",
]


# ---------------------------------------------------------------- startup


class Hello(Message, tag="hello"):
    """First message on a connection, repeated after every reconnect. Reply: `Welcome` or `ErrorReply`."""

    job: Job
    rank: Rank
    world: World
    incarnation: Incarnation
    pid: Count
    pid_start: Count
    """Start time of the process in clock ticks since boot (/proc/self/stat field 22), to detect PID reuse."""
    framework: Text = ""
    client_version: Text = ""
    token: WireToken | None = None
    """Set when the process already trains under a token (the daemon or the connection was restarted)."""
    strict: bool = False
    pid_namespace: Count = 0
    """Inode of the process's PID namespace, or 0 if unknown. It distinguishes containers that use the same PIDs."""
    exit_wait: Annotated[float, Meta(ge=0)] = 0.0
    """Seconds for which the trainer waits for its last step to be saved when it exits early."""
    framework_limit: FrameworkLimit | None = None


class Resume(Message, tag="resume"):
    """Take part in the rendezvous of all ranks.

    Reply: `ResumeProgress` (several), then `ResumePlan` or `ErrorReply`."""

    job: Job
    rank: Rank
    fresh: bool = False
    """Start at step 0 and mark existing checkpoints as abandoned, unless `launch` shows that this is a restart."""
    takeover: bool = False
    """Fence a previous attempt that is still alive instead of waiting for it."""
    reshard: bool = False
    """Allow a world size or layout that differs from the checkpoint's. `ListShards` then gives the shards of all
    saving ranks. If one rank sets it, it applies to all.
    """
    launch: Launch = Launch()


class Restored(Message, tag="restored"):
    """The rank has loaded, or failed to load, the checkpoint in `ResumePlan`.

    Reply: `Ack` once all ranks have succeeded, or `ErrorReply` on all ranks if one failed.
    """

    token: WireToken
    rank: Rank
    step: Count
    ok: bool
    reason: Text = ""
    keep_open: bool = False
    """The rank may read the checkpoint until it registers its layout."""
    initial_step: Count = 0
    """The later step from which the rank continues with a state that the script has loaded itself, or 0."""
    own_step: Count = 0
    """The step of the script's own checkpoint, whether or not it is used, or 0."""
    choice: Choice | None = None
    """What became of that checkpoint. None if the rank has started without a daemon, and joins it late."""


class Entry(Struct, frozen=True, omit_defaults=True):
    """One registered tensor. See `baftd.checkpoint.serialization.shard.TensorEntry` for the fields."""

    name: Name
    dtype: Name
    shape: list[Count]
    nbytes: Count
    kind: Literal["stable", "volatile"] = "stable"
    global_shape: list[Count] | None = None
    ranges: list[tuple[Count, Count]] | None = None
    aliases: list[Name] = []
    strides: list[Count] | None = None


class DeviceInfo(Struct, frozen=True, kw_only=True):
    """The accelerator of a rank whose copies are asynchronous and timed on the device."""

    name: Name
    """Such as "cuda:0"."""
    nbytes: Count = 0
    """Bytes of stable tensors in device memory."""
    staging_bytes: Count = 0
    """Device memory that the rank offers for staging (the `device_staging` setting)."""


MAX_SPARE_SLOTS = 2


class Declare(Message, tag="declare"):
    """Register the rank's layout, and again whenever it changes. Reply: `Declared` or `ErrorReply` (no_room)."""

    token: WireToken
    rank: Rank
    entries: list[Entry]
    small_bytes: Count
    """Current size of the auxiliary state. The slot reserves twice this, and at least 1 MiB."""
    numa_node: int = -1
    stages: Annotated[list[Count], Meta(max_length=4096)] = []
    """Pipeline stages whose layers this rank holds."""
    coordinates: Annotated[dict[Name, Count], Meta(max_length=64)] = {}
    """Coordinate of the rank on each named mesh axis (dp, tp, pp, ...)."""
    uncut: list[Count] = []
    """Indices of entries that cannot be split for deduplication, because they are in accelerator memory."""
    schedule: ScheduleInfo | None = None
    """The pipeline schedule that this rank runs. None if there is no pipeline or the adapter does not recognize it."""
    dedup: bool = True
    """If False, the rank saves all of its entries, whatever the `redundancy` setting. All ranks must agree."""
    device: DeviceInfo | None = None
    spare_slots: Count = 0
    """Additional slots for a host that starts the next snapshot before its device has finished the previous one. They
    are allocated only if the `slots` setting is auto and they fit, and at most `MAX_SPARE_SLOTS` of them.
    """
    sparse_slots: bool = False
    """The trainer accesses a slot only once it is granted, and pins one only if it has memory and `uncut` is set. The
    daemon may then back slots in the background, so `Declared` may carry no grant, and release unpinned ones.
    """
    fingerprints: DeclaredFingerprints = DeclaredFingerprints()


class ReserveBuffers(Message, tag="reserve_buffers"):
    """Replace the rank's reservation for bounce buffers. Reply: `Ack` or `ErrorReply` (no_room).

    The reservation ends with the session.
    """

    allocated: Count
    requested: Count = 0
    """Additional bytes that the rank is about to allocate."""


# ---------------------------------------------------------------- snapshots and shutdown


class Begin(Message, tag="begin"):
    """The rank has started copying the state of `step` into the slot. One-way."""

    token: WireToken
    rank: Rank
    step: Count
    slot: Count
    generation: Count
    max_stride: Count = 1
    """The most steps by which a boundary of this rank has advanced. It tells the daemon which steps are plausible."""


class Seal(Message, tag="seal"):
    """The slot holds the state of `step`, passed the mutation checks and is marked SEALED.

    One-way. `Grant` and `Committed` follow.
    """

    token: WireToken
    rank: Rank
    step: Count
    updates: Count
    slot: Count
    generation: Count
    image_length: Count
    small_length: Count
    digests: Annotated[bytes, Meta(max_length=1 << 26)] = b""
    """16 bytes per chunk in storage order (`xxhash.xxh3_128_digest`). If empty, the daemon computes them."""
    held_ms: float = 0.0
    """Stall time of the training thread for this snapshot: begin, barrier wait and seal."""
    copy_ms: float = 0.0
    busy: bool = False
    """A stalled device copy of the same bytes is still queued. Once the slot is free again, no other process may fill
    it while this one is alive.
    """
    overflows: OverflowReport | None = None
    """As of now, so it can cover the step after this one. None without a loss scaler."""


class Skip(Message, tag="skip"):
    """This rank has no snapshot of `step`, which aborts the step for the whole job. One-way."""

    token: WireToken
    rank: Rank
    step: Count
    reason: Text
    torn: bool = False
    """A mutation check found that the state changed during the copy."""
    slot: Count | None = None
    """The slot that the snapshot had started to fill, if any."""
    generation: Count = 0
    max_stride: Count = 1
    """See `Begin.max_stride`."""
    kind: Text = ""
    """The one-word cause under which the skip is counted, such as "no_slot"."""


class Save(Message, tag="save"):
    """Make the newest committed step >= `step` durable now. Reply: `Saved`."""

    token: WireToken
    rank: Rank
    step: Count
    keep: bool = False
    """Retention keeps it as a requested checkpoint. Not for a save under a label, which the next one replaces."""


class Finish(Message, tag="finish"):
    """The rank has finished training. Reply: `Saved`.

    Once all ranks have finished, the last step is written to the durable tier, if there is one, and the slots are
    freed.
    """

    token: WireToken
    rank: Rank
    step: Count
    is_optional: bool = False
    """The step was left out on purpose, so the job may end with an earlier checkpoint."""
    error: Text = ""
    """Why the rank's work is not saved even if `step` is."""


class TerminationNotice(Message, tag="told"):
    """The trainer received SIGTERM and is sealing its snapshot. One-way.

    A daemon that is also terminating stays up until the `TerminationRequest` that follows.
    """

    token: WireToken
    rank: Rank


class TerminationRequest(Message, tag="ending"):
    """The trainer is terminating, and `step` is its newest sealed snapshot.

    The daemon replies once it has accepted that snapshot. If the signal is the only reason that the job is ending and a
    durable tier is configured, it first makes the newest complete step durable.
    """

    token: WireToken
    rank: Rank
    step: Count
    exits_within: float = 0.0
    """Seconds for which the trainer waits, if the signal then ends it without running any of its code. Otherwise 0."""


class Leave(Message, tag="leave"):
    """The rank is exiting without finishing, after an exception or `close`. Slots are kept. Reply: `Ack`."""

    token: WireToken | None
    rank: Rank
    reason: Text = ""
    orderly: bool = False
    """The script closed the session or was interrupted, as opposed to failing."""
