"""Commands that the node state machine issues to the daemon.

The daemon first persists the records of an `Effects` value, then executes its commands in order.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TypeAlias

from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.checkpoint.model.metadata import (
    Cadence,
    Inventory,
    Ready,
    Record,
    Report,
    RestoredRank,
    ShardFacts,
    Skipped,
    Tier,
    Writer,
)

__all__ = [
    "CancelPersist",
    "Digest",
    "DropShard",
    "FenceWriter",
    "FreeSlot",
    "GrantSlot",
    "NodeInstruction",
    "Out",
    "ReceiveSlot",
    "Refuse",
    "RefuseGrant",
    "RemoveRank",
    "RemoveSlot",
    "Rescue",
    "SendCopyFailed",
    "SendJoin",
    "SendPersistFailed",
    "SendReport",
    "SendRestored",
    "SendSkip",
    "StartCopies",
    "StartPersist",
    "Superseded",
    "TellCadence",
    "TellCommitted",
]

# ---------------------------------------------------------------- to the coordinator


@dataclass(frozen=True)
class SendJoin:
    """Join or rejoin the coordinator, which does not know this node or has lost its state."""

    inventory: Inventory


@dataclass(frozen=True)
class SendReport:
    """Report that a shard is verified in a tier. `resend` repeats it until it is acknowledged."""

    report: Report


@dataclass(frozen=True)
class SendSkip:
    """Report a skipped snapshot. `resend` repeats it until this step or a later one is acknowledged."""

    skipped: Skipped


@dataclass(frozen=True)
class SendRestored:
    """Report that a rank has loaded the resume checkpoint. `resend` repeats it until it is acknowledged."""

    restored: RestoredRank


@dataclass(frozen=True)
class SendPersistFailed:
    """Report that a rank's durable write failed. `resend` repeats it until the coordinator aborts the step."""

    token: Token
    step: int
    rank: int
    reason: str


@dataclass(frozen=True)
class SendCopyFailed:
    """Report that a rank's shard could not be replicated. `resend` repeats it until the coordinator aborts the step.

    `pause` is the number of seconds to wait before replicating another step.
    """

    token: Token
    step: int
    rank: int
    reason: str
    pause: float = 0.0


# ---------------------------------------------------------------- to trainers


@dataclass(frozen=True)
class GrantSlot:
    """Allow the trainer to fill the slot once, under this generation. The same grant may be sent again."""

    rank: int
    writer: Writer
    token: Token
    slot: int
    generation: int


@dataclass(frozen=True)
class RefuseGrant:
    """Notify the trainer that no slot is available, until the next grant. `reason` says what each slot holds."""

    rank: int
    writer: Writer
    token: Token
    reason: str


@dataclass(frozen=True)
class TellCommitted:
    """Notify the trainer that all shards of the step are verified in the tier."""

    rank: int
    writer: Writer
    token: Token
    step: int
    tier: Tier


@dataclass(frozen=True)
class TellCadence:
    """Notify the trainer of the snapshot schedule."""

    rank: int
    writer: Writer
    token: Token
    cadence: Cadence


@dataclass(frozen=True)
class FenceWriter:
    """Fence a trainer whose token is stale: it must stop staging permanently. Also set its control page's fence
    word.
    """

    rank: int
    writer: Writer
    reason: str


@dataclass(frozen=True)
class Refuse:
    """Reject an invalid message from a trainer. `message` is the message type."""

    rank: int
    writer: Writer
    message: str
    reason: str


# ---------------------------------------------------------------- to slots and the durable tier


@dataclass(frozen=True)
class FreeSlot:
    """Mark the slot FREE in its header, which invalidates its contents."""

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
class Digest:
    """Compute the digests of a sealed slot, then call `digested` or `digest_failed`."""

    rank: int
    slot: int
    generation: int
    shard: ShardFacts


@dataclass(frozen=True)
class ReceiveSlot:
    """Allow the daemon to fill the slot with a fetched shard. This is the result of `receive`."""

    rank: int
    slot: int
    generation: int


@dataclass(frozen=True)
class Rescue:
    """Complete the partial snapshot of a dead rank from replicas, then call `salvaged` or `receive_failed`.

    The slot already holds all data that is unique to the rank. `shard` has no digests. `copied` is
    `SlotHeaderInfo.copied`.
    """

    rank: int
    slot: int
    generation: int
    shard: ShardFacts
    copied: int = 0


@dataclass(frozen=True)
class DropShard:
    """Log and count a discarded shard, for example after a digest mismatch or for a step already reported as
    skipped.
    """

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
    shard: ShardFacts
    token: Token


@dataclass(frozen=True)
class CancelPersist:
    """Stop a durable write that is no longer needed, then call `persist_failed`, or `persisted` if it had completed."""

    rank: int
    checkpoint: CheckpointId


@dataclass(frozen=True)
class StartCopies:
    """Replicate shards to other nodes, then call `copied` or `copy_failed` for each. Cancels the previous request.

    Attributes:
        token: The token of the current attempt, which may have resumed from these shards.
        checkpoint: The checkpoint to replicate, or None to only cancel.
        shards: This node's shards of the checkpoint.
        last_replicated: The last fully replicated checkpoint. Replica holders need it so that they do not overwrite it
            (`NodeStateMachine.learn_replicated`).
        aux_only: Replicate only auxiliary state, concurrently with any other request. Nothing waits for the result.
    """

    token: Token
    checkpoint: CheckpointId | None
    shards: tuple[ShardFacts, ...]
    safe: Copied | None = None
    light: bool = False


@dataclass(frozen=True)
class Superseded:
    """Stop the daemon: a newer instance of this node has joined the coordinator, so two daemons share one name."""

    incarnation: str


NodeInstruction: TypeAlias = (
    SendJoin
    | SendReport
    | SendSkip
    | SendRestored
    | SendPersistFailed
    | SendCopyFailed
    | GrantSlot
    | RefuseGrant
    | TellCommitted
    | TellCadence
    | FenceWriter
    | Refuse
    | FreeSlot
    | RemoveSlot
    | RemoveRank
    | Digest
    | Rescue
    | ReceiveSlot
    | DropShard
    | StartPersist
    | CancelPersist
    | StartCopies
    | Superseded
)


@dataclass
class Out:
    """Collects the records and commands that result from one event."""

    records: list[Record] = field(default_factory=list)
    announce: list[NodeInstruction] = field(default_factory=list)

    def ready(self) -> Ready[NodeInstruction]:
        """Return the collected effects."""
        return Ready(tuple(self.records), tuple(self.announce))
