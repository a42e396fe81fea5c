"""What is known about stored shards and epochs, and where the shards are."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Literal, TypeAlias

from baftd.checkpoint.model.divergence import Divergence, merge_divergences
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.records import (
    Record,
    checkpoint_from_record,
    checkpoint_record,
    token_from_record,
    token_record,
)
from baftd.checkpoint.model.rollback import Rollback, merge_rollbacks
from baftd.errors import FormatError

__all__ = [
    "EpochMetadata",
    "RunningCopies",
    "ShardAddress",
    "ShardInventory",
    "ShardMetadata",
    "StoredShard",
    "TierName",
]

TierName: TypeAlias = Literal["memory", "peer", "durable"]


@dataclass(frozen=True)
class ShardMetadata:
    """Describes one rank's shard of one step, from its header and digests.

    Attributes:
        tree_digest: Identifies the layout of the serialized shard.
        root_digest: Identifies its bytes.
        image_length: The size of the serialized shard in bytes.
        small_length: The size of its auxiliary state in bytes.
        digests: The chunk digests in file order, opaque to this module.
        replicas: (key, digest) for each set of stable ranges. Ranks of one step that have the same key must have the
            same digest, or the step is quarantined.
        plan: Identifies the deduplication plan, see `dedup_groups`. Empty if the rank saved everything that it
            holds.
    """

    token: FencingToken
    rank: int
    world: int
    step: int
    updates: int
    tree_digest: bytes
    root_digest: bytes
    image_length: int
    small_length: int = 0
    digests: bytes = b""
    replicas: tuple[tuple[bytes, bytes], ...] = ()
    plan: bytes = b""

    @cached_property
    def checkpoint(self) -> CheckpointId:
        """The checkpoint that the shard belongs to."""
        return CheckpointId(self.token.epoch, self.step)

    def to_record(self) -> Record:
        """Encode as a dict of MessagePack types."""
        record: Record = {
            "token": token_record(self.token),
            "rank": self.rank,
            "world": self.world,
            "step": self.step,
            "updates": self.updates,
            "tree": self.tree_digest,
            "root": self.root_digest,
            "image": self.image_length,
            "small": self.small_length,
            "digests": self.digests,
            "replicas": [[key, digest] for key, digest in self.replicas],
        }
        if self.plan:
            record["plan"] = self.plan
        return record

    @staticmethod
    def from_record(record: Record) -> ShardMetadata:
        """Decode the result of `to_record`. Raise `FormatError` if it is malformed."""
        try:
            return ShardMetadata(
                token=token_from_record(record["token"]),
                rank=int(record["rank"]),
                world=int(record["world"]),
                step=int(record["step"]),
                updates=int(record["updates"]),
                tree_digest=_require_bytes(record["tree"]),
                root_digest=_require_bytes(record["root"]),
                image_length=int(record["image"]),
                small_length=int(record["small"]),
                digests=_require_bytes(record["digests"]),
                replicas=tuple((_require_bytes(key), _require_bytes(digest)) for key, digest in record["replicas"]),
                plan=_require_bytes(record.get("plan", b"")),
            )
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise FormatError(f"malformed shard record: {error!r}") from error


def _require_bytes(value: object) -> bytes:
    """Check that `value` is bytes. Converting it instead would turn an integer into that many zeros."""
    if not isinstance(value, bytes):
        raise TypeError(f"expected bytes, got {value!r:.80}")
    return value


@dataclass(frozen=True)
class EpochMetadata:
    """One epoch of a job.

    Attributes:
        parent: The checkpoint that it resumed from, or None if it started at step 0.
        revision: How often the parent was replaced, after failed verification, before training began. -1 marks a parent
            that was guessed from a fence file without history. Any other revision overrides it.
        has_committed: Tracked only for epochs that start at step 0. None means unknown.
        divergences: Step ranges with non-finite tensors. Like `has_committed`, an annotation that any node may add
            later.
        rollback: An annotation, which daemons before 0.6.0 drop. Read `History.rollback` instead.
        initial_step: An annotation of an epoch without a parent: the step of the script's checkpoint at which it began.
        launch: An annotation of an attempt that a launcher may restart: `LaunchRecord.to_text()`.
    """

    token: FencingToken
    world: int
    parent: CheckpointId | None
    revision: int = 0
    has_committed: bool | None = None
    divergences: tuple[Divergence, ...] = ()
    rollback: Rollback | None = None
    initial_step: int = 0
    launch: str = ""

    def divergence(self, step: int) -> Divergence | None:
        """Return the divergence that covers a step of this epoch, if any."""
        return next((mark for mark in self.divergences if mark.covers(step)), None)

    def failure(self, step: int) -> Divergence | None:
        """Like `divergence`, but ignore a health monitor's marks, which end no run."""
        return next((mark for mark in self.divergences if mark.covers(step) and not mark.is_about_health), None)

    def with_annotations(self, other: EpochMetadata) -> EpochMetadata:
        """Add the annotations of another record of the same epoch."""
        known = [flag for flag in (self.has_committed, other.has_committed) if flag is not None]
        divergences = merge_divergences((*self.divergences, *other.divergences))
        return replace(
            self,
            has_committed=max(known, default=None),
            divergences=divergences,
            rollback=merge_rollbacks(self.rollback, other.rollback),
            initial_step=max(self.initial_step, other.initial_step),
            launch=max(self.launch, other.launch),
        )

    def checkpoint_at(self, step: int) -> CheckpointId:
        """Return the checkpoint at `step` in this epoch: its parent, or one of its own later steps."""
        parent = self.parent
        return parent if parent is not None and step == parent.step else CheckpointId(self.token.epoch, step)

    def to_record(self) -> Record:
        """Encode as a dict of MessagePack types."""
        record: Record = {
            "token": token_record(self.token),
            "world": self.world,
            "parent": checkpoint_record(self.parent),
            "revision": self.revision,
        }
        if self.has_committed is not None:
            record["has_committed"] = self.has_committed
        if self.divergences:
            record["divergences"] = [
                [mark.start, mark.stop, mark.rank, mark.tensor, checkpoint_record(mark.last_finite)]
                for mark in self.divergences
            ]
        if self.rollback is not None:
            record["rollback"] = self.rollback.to_record()
        if self.initial_step:
            record["initial_step"] = self.initial_step
        if self.launch:
            record["launch"] = self.launch
        return record

    @staticmethod
    def from_record(record: Record) -> EpochMetadata:
        """Decode the result of `to_record`. Raise `FormatError` if it is malformed."""
        try:
            return EpochMetadata(
                token_from_record(record["token"]),
                int(record["world"]),
                checkpoint_from_record(record["parent"]),
                int(record.get("revision", 0)),
                bool(record["has_committed"]) if "has_committed" in record else None,
                tuple(
                    Divergence(int(start), stop and int(stop), int(rank), str(tensor), checkpoint_from_record(finite))
                    for start, stop, rank, tensor, finite in record.get("divergences", ())
                ),
                Rollback.from_record(record["rollback"]) if "rollback" in record else None,
                int(record.get("initial_step", 0)),
                str(record.get("launch", "")),
            )
        except (KeyError, TypeError, ValueError) as error:
            raise FormatError(f"malformed fencing epoch record: {error!r}") from error


@dataclass(frozen=True)
class ShardAddress:
    """A location from which one rank's shard can be read.

    `node` is empty for shared durable storage. `place` is opaque to this module: a slot index and generation, or the
    storage layer's record.
    """

    tier: TierName
    node: str
    place: Record


@dataclass(frozen=True)
class StoredShard:
    """A verified shard and its location."""

    shard: ShardMetadata
    source: ShardAddress


@dataclass(frozen=True)
class RunningCopies:
    """The durable write and the replication in which a node of the attempt `token` takes part."""

    token: FencingToken
    store: str = ""
    """The coordinator that has selected them, or "" if the node's daemon has restarted and does not know."""
    persisting: CheckpointId | None = None
    replicating: CheckpointId | None = None


@dataclass(frozen=True)
class ShardInventory:
    """The shards and history found in one node's memory or in one durable directory.

    `epochs` and `highest_step` can rebuild a wiped coordinator.
    """

    node: str
    incarnation: str
    shards: tuple[StoredShard, ...]
    epochs: tuple[EpochMetadata, ...] = ()
    highest_step: int = 0
    bad: tuple[tuple[CheckpointId, int, str], ...] = ()
    """(checkpoint, rank, reason) for damaged or unreadable shards, so that a restore can explain why it skipped a
    step.
    """
    quarantined: tuple[tuple[CheckpointId, str], ...] = ()
    copied: ReplicatedCheckpoint | None = None
    """The last replicated checkpoint known to this node. It may have been abandoned since."""
    unavailable: tuple[tuple[CheckpointId, str], ...] = ()
    """(checkpoint, reason) for those that could not be read and may be intact, so that a restore does not skip them."""
    unread: tuple[CheckpointId, ...] = ()
    """The durable checkpoints that exist, but whose shards were not asked for."""
    running: RunningCopies | None = None
    """What a new coordinator may continue. Only a node with ranks sets it, and only for a join."""
