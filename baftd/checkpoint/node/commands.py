"""Commands that the node state machine issues to the daemon.

The daemon first persists the records of an `Effects` value, then executes its commands in order.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint, WriterId
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata, TierName
from baftd.checkpoint.model.records import Effects, Record
from baftd.checkpoint.model.reports import RestoreReport, ShardReport, SkipReport

__all__ = [
    "BackSlot",
    "CancelPersist",
    "CancelVerify",
    "DropShard",
    "EffectsBuilder",
    "FenceWriter",
    "FreeSlot",
    "GrantSlot",
    "NodeCommand",
    "NodeSuperseded",
    "NotifyCadence",
    "NotifyCommitted",
    "ReceiveSlot",
    "RefuseGrant",
    "RejectMessage",
    "ReleaseSlot",
    "RemoveRank",
    "RemoveSlot",
    "SalvageSlot",
    "SendJoin",
    "SendPersistFailed",
    "SendReplicationFailed",
    "SendReport",
    "SendRestored",
    "SendSkip",
    "StartPersist",
    "StartReplication",
    "VerifySlot",
]

# ---------------------------------------------------------------- to the coordinator


@dataclass(frozen=True)
class SendJoin:
    """Join or rejoin the coordinator, which does not know this node or has lost its state."""

    inventory: ShardInventory


@dataclass(frozen=True)
class SendReport:
    """Report that a shard is verified in a tier. `resend` repeats it until it is acknowledged."""

    report: ShardReport


@dataclass(frozen=True)
class SendSkip:
    """Report a skipped snapshot. `resend` repeats it until this step or a later one is acknowledged."""

    skipped: SkipReport


@dataclass(frozen=True)
class SendRestored:
    """Report that a rank has loaded the resume checkpoint. `resend` repeats it until it is acknowledged."""

    restored: RestoreReport


@dataclass(frozen=True)
class SendPersistFailed:
    """Report that a rank's durable write failed. `resend` repeats it until the coordinator aborts the step."""

    token: FencingToken
    step: int
    rank: int
    reason: str


@dataclass(frozen=True)
class SendReplicationFailed:
    """Report that a rank's shard could not be replicated. `resend` repeats it until the coordinator aborts the step.

    `pause` is the number of seconds to wait before replicating another step.
    """

    token: FencingToken
    step: int
    rank: int
    reason: str
    pause: float = 0.0


# ---------------------------------------------------------------- to trainers


@dataclass(frozen=True)
class GrantSlot:
    """Allow the trainer to fill the slot once, under this generation. The same grant may be sent again."""

    rank: int
    writer: WriterId
    token: FencingToken
    slot: int
    generation: int


@dataclass(frozen=True)
class RefuseGrant:
    """Notify the trainer that no slot is available, until the next grant. `reason` says what each slot holds.

    `allocating` says that a slot is being backed, and `pending` that work in progress will free one.
    """

    rank: int
    writer: WriterId
    token: FencingToken
    reason: str
    allocating: bool = False
    pending: bool = False


@dataclass(frozen=True)
class NotifyCommitted:
    """Notify the trainer that all shards of the step are verified in the tier."""

    rank: int
    writer: WriterId
    token: FencingToken
    step: int
    tier: TierName


@dataclass(frozen=True)
class NotifyCadence:
    """Notify the trainer of the snapshot schedule."""

    rank: int
    writer: WriterId
    token: FencingToken
    cadence: SnapshotCadence


@dataclass(frozen=True)
class FenceWriter:
    """Fence a trainer whose token is stale: it must stop staging permanently.

    Also set its control page's fence word.
    """

    rank: int
    writer: WriterId
    reason: str


@dataclass(frozen=True)
class RejectMessage:
    """Reject an invalid message from a trainer. `message` is the message type."""

    rank: int
    writer: WriterId
    message: str
    reason: str
    must_register: bool = False


# ---------------------------------------------------------------- to slots and the durable tier


@dataclass(frozen=True)
class FreeSlot:
    """Mark the slot FREE in its header, which invalidates its contents."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class BackSlot:
    """Allocate the memory of a sparse slot, then call `backed` or `backing_failed`."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class ReleaseSlot:
    """Free the memory of an empty slot but keep its file, then call `released`."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class RemoveSlot:
    """Unlink the file of an empty slot that belongs to an older layout."""

    rank: int
    slot: int


@dataclass(frozen=True)
class RemoveRank:
    """Unlink the remaining files of a rank that the current attempt does not run here and that has no slots left."""

    rank: int


@dataclass(frozen=True)
class VerifySlot:
    """Compute the digests of a sealed slot, then call `digested` or `digest_failed`."""

    rank: int
    slot: int
    generation: int
    shard: ShardMetadata


@dataclass(frozen=True)
class CancelVerify:
    """Stop the digest of a step that can no longer be committed, then call `digest_canceled`. It may finish instead."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class ReceiveSlot:
    """Allow the daemon to fill the slot with a fetched shard. This is the result of `receive`."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class SalvageSlot:
    """Complete the partial snapshot of a dead rank from replicas, then call `salvaged` or `receive_failed`.

    The slot already holds all data that is unique to the rank. `shard` has no digests. `copied` is
    `SlotHeaderInfo.copied`.
    """

    rank: int
    slot: int
    generation: int
    shard: ShardMetadata
    copied: int = 0


@dataclass(frozen=True)
class DropShard:
    """Log and count a discarded shard, such as one with a digest mismatch or of a skipped step."""

    rank: int
    checkpoint: CheckpointId
    reason: str


@dataclass(frozen=True)
class StartPersist:
    """Write the slot to the durable tier, then call `persisted` or `persist_failed`. The slot is held until then.

    `token` is that of the current attempt, which differs from the shard's if the attempt resumed from this shard.
    """

    rank: int
    slot: int
    generation: int
    shard: ShardMetadata
    token: FencingToken


@dataclass(frozen=True)
class CancelPersist:
    """Stop a durable write that is no longer needed, then call `persist_failed`, or `persisted` if it had completed."""

    rank: int
    checkpoint: CheckpointId


@dataclass(frozen=True)
class StartReplication:
    """Replicate shards to other nodes, then call `copied` or `copy_failed` for each. Cancels the previous request.

    Attributes:
        token: The token of the current attempt, which may have resumed from these shards.
        checkpoint: The checkpoint to replicate, or None to only cancel.
        shards: This node's shards of the checkpoint.
        last_replicated: The last fully replicated checkpoint. Replica holders need it so that they do not overwrite it
            (`NodeStateMachine.learn_replicated`).
        aux_only: Replicate only auxiliary state, concurrently with any other request. Nothing waits for the result.
    """

    token: FencingToken
    checkpoint: CheckpointId | None
    shards: tuple[ShardMetadata, ...]
    last_replicated: ReplicatedCheckpoint | None = None
    aux_only: bool = False


@dataclass(frozen=True)
class NodeSuperseded:
    """Stop the daemon: a newer instance of this node has joined the coordinator, so two daemons share one name."""

    incarnation: str


NodeCommand: TypeAlias = (
    SendJoin
    | SendReport
    | SendSkip
    | SendRestored
    | SendPersistFailed
    | SendReplicationFailed
    | GrantSlot
    | RefuseGrant
    | NotifyCommitted
    | NotifyCadence
    | FenceWriter
    | RejectMessage
    | FreeSlot
    | BackSlot
    | ReleaseSlot
    | RemoveSlot
    | RemoveRank
    | VerifySlot
    | CancelVerify
    | SalvageSlot
    | ReceiveSlot
    | DropShard
    | StartPersist
    | CancelPersist
    | StartReplication
    | NodeSuperseded
)


@dataclass
class EffectsBuilder:
    """Collects the records and commands that result from one event."""

    records: list[Record] = field(default_factory=list)
    actions: list[NodeCommand] = field(default_factory=list)

    def build(self) -> Effects[NodeCommand]:
        """Return the collected effects."""
        return Effects(tuple(self.records), tuple(self.actions))
