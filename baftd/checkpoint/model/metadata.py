"""The messages that nodes and the coordinator exchange about shards, and their journal encoding.

The state machines of this package perform no I/O. They return `Effects`: records that the daemon must persist in order,
and actions that it may execute only after that.

Records are dicts of MessagePack types with a `k` (kind) key, so any journal can store them.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from functools import cached_property
from typing import Any, Generic, Literal, TypeAlias, TypeVar

from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence, is_probe
from baftd.checkpoint.model.divergence import Divergence, merge_divergences
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.errors import FormatError

__all__ = [
    "CadenceProposal",
    "CoordinatorReply",
    "Effects",
    "EpochMetadata",
    "JobView",
    "RankMessage",
    "Record",
    "RestoreReport",
    "ShardAddress",
    "ShardInventory",
    "ShardMetadata",
    "ShardReport",
    "SkipReport",
    "SnapshotCadence",
    "StoredShard",
    "TierName",
    "Verdict",
    "WriterId",
    "checkpoint_from_record",
    "checkpoint_record",
    "is_manifest_record",
    "is_newer_incarnation",
    "is_probe",
    "needs_fsync",
    "next_incarnation",
    "token_from_record",
    "token_record",
]

TierName: TypeAlias = Literal["memory", "peer", "durable"]
Record: TypeAlias = dict[str, Any]
"""A journal record: MessagePack types only."""

ActionT = TypeVar("ActionT", covariant=True)


@dataclass(frozen=True)
class Effects(Generic[ActionT]):
    """The result of one event. `records` must be persisted, in order, before any of `actions` is executed."""

    records: tuple[Record, ...] = ()
    actions: tuple[ActionT, ...] = ()


_MANIFEST_KINDS = frozenset({"epoch", "quarantine", "bad_source", "highest"})
_NO_FSYNC_KINDS = frozenset({"highest"})


def needs_fsync(record: Record) -> bool:
    """Return True if a history record must survive a power loss. The highest step seen is not worth an fsync."""
    return record["k"] not in _NO_FSYNC_KINDS


def is_manifest_record(record: Record) -> bool:
    """Return True if a record belongs in the node manifest, which survives a reboot, and not in the slot journal."""
    return record["k"] in _MANIFEST_KINDS


# ---------------------------------------------------------------- identities of processes and nodes


@dataclass(frozen=True, order=True)
class WriterId:
    """Identifies a process by its PID and its start time in clock ticks since boot, which detects PID reuse."""

    pid: int
    start: int

    def __str__(self) -> str:
        return f"pid {self.pid}"


def next_incarnation(previous: str | None, random_bits: int) -> str:
    """Return the instance ID for a node whose memory is new: 32 hexadecimal digits that sort after `previous`.

    The first 16 digits are a counter. The last 16 are `random_bits`, so that a node that lost its state directory is
    not mistaken for its earlier instance. A daemon that restarts with its slots intact keeps its ID.
    """
    count = int(previous[:16], 16) + 1 if previous else 1
    return f"{count:016x}{random_bits & (1 << 64) - 1:016x}"


def is_newer_incarnation(candidate: str, other: str) -> bool:
    """Return True if the node instance `candidate` started after the instance `other`."""
    return candidate[:16] > other[:16] or (candidate[:16] == other[:16] and candidate > other)


# ---------------------------------------------------------------- shards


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


def token_record(token: FencingToken) -> list[Any]:
    """Encode a token as `[epoch, attempt ID]`."""
    return [token.epoch, token.incarnation]


def token_from_record(value: Any) -> FencingToken:
    """Decode the result of `token_record`. Raise `FormatError` if it is malformed."""
    if not (isinstance(value, list | tuple) and len(value) == 2):
        raise FormatError(f"malformed fencing token: {value!r}")
    epoch, incarnation = value
    if not (isinstance(epoch, int) and isinstance(incarnation, str)):
        raise FormatError(f"malformed fencing token: {value!r}")
    return FencingToken(epoch, incarnation)


def checkpoint_record(checkpoint: CheckpointId | None) -> list[int] | None:
    """Encode a checkpoint ID as `[epoch, step]`. None stays None."""
    return None if checkpoint is None else [checkpoint.epoch, checkpoint.step]


def checkpoint_from_record(value: Any) -> CheckpointId | None:
    """Decode the result of `checkpoint_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 2 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed checkpoint ID: {value!r}")
    return CheckpointId(value[0], value[1])


def replicated_record(replicated: ReplicatedCheckpoint | None) -> tuple[int, int, int] | None:
    """Encode a replicated checkpoint as `(epoch, step, attempt epoch)`. None stays None."""
    return (
        None
        if replicated is None
        else (replicated.checkpoint.epoch, replicated.checkpoint.step, replicated.attempt_epoch)
    )


def replicated_journal_entry(replicated: ReplicatedCheckpoint | None) -> Record:
    """Return the journal record of the last replicated checkpoint."""
    return {"k": "copied", "copied": replicated_record(replicated)}


def replicated_from_record(value: Any) -> ReplicatedCheckpoint | None:
    """Decode the result of `replicated_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 3 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed replicated checkpoint: {value!r}")
    return ReplicatedCheckpoint(CheckpointId(value[0], value[1]), value[2])


# ---------------------------------------------------------------- node -> coordinator


@dataclass(frozen=True)
class ShardReport:
    """Reports that a shard is verified in a tier. It is idempotent, and is resent until it is acknowledged.

    `passed` and `held` make a lost skip harmless. A step up to `passed` that is not in `held` can never reappear, so
    the coordinator may abort it however late the message arrives.

    Attributes:
        store: The coordinator instance that the node has joined. Other instances ignore the report, because a late one
            may describe shards that no longer exist.
        incarnation: The node instance ID.
        passed: The newest step that the rank had sealed or skipped when the report was sent.
        held: The steps of this attempt that the rank held sealed in memory at that time.
        place: The location of a durable or replicated shard, opaque to this module.
    """

    store: str
    node: str
    incarnation: str
    shard: ShardMetadata
    tier: TierName
    passed: int
    held: tuple[int, ...]
    place: Record | None = None


@dataclass(frozen=True)
class SkipReport:
    """Reports that the rank has no snapshot of `step` and never will. The other fields are as in `ShardReport`."""

    store: str
    node: str
    incarnation: str
    token: FencingToken
    rank: int
    step: int
    reason: str
    passed: int
    held: tuple[int, ...]


@dataclass(frozen=True)
class RestoreReport:
    """Reports that a rank has loaded `checkpoint`. It is resent until it is acknowledged.

    `held` lists the saving ranks whose verified shards are on this node. They differ from the loading ranks if the
    world size has changed.
    """

    store: str
    node: str
    incarnation: str
    token: FencingToken
    rank: int
    checkpoint: CheckpointId
    held: tuple[int, ...]


RankMessage: TypeAlias = ShardReport | SkipReport | RestoreReport
"""A message from a node to the coordinator about one rank. Each gets a `CoordinatorReply`."""


class Verdict(Enum):
    """The coordinator's decision on a report."""

    PENDING = "pending"
    """The report is recorded, but other ranks have not reported yet."""
    COMMITTED = "committed"
    DEAD = "dead"
    """The step is aborted, for example because a rank has no shard of it. The slot can be freed."""
    QUARANTINED = "quarantined"
    FENCED = "fenced"
    """The token is stale, so its processes must stop writing."""
    STALE_NODE = "stale_node"
    """A newer instance of this node has joined."""
    REFUSED = "refused"
    """The report contradicts known state, such as the world size or the digest of the same shard."""
    UNKNOWN = "unknown"
    """The coordinator does not know this node or this token. The node must rejoin with its inventory."""


# ---------------------------------------------------------------- coordinator -> node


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
    """

    token: FencingToken
    world: int
    parent: CheckpointId | None
    revision: int = 0
    has_committed: bool | None = None
    divergences: tuple[Divergence, ...] = ()

    def divergence(self, step: int) -> Divergence | None:
        """Return the divergence that covers a step of this epoch, if any."""
        return next((mark for mark in self.divergences if mark.covers(step)), None)

    def with_annotations(self, other: EpochMetadata) -> EpochMetadata:
        """Add the annotations of another record of the same epoch."""
        known = [flag for flag in (self.has_committed, other.has_committed) if flag is not None]
        divergences = merge_divergences((*self.divergences, *other.divergences))
        return replace(self, has_committed=max(known, default=None), divergences=divergences)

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
            )
        except (KeyError, TypeError, ValueError) as error:
            raise FormatError(f"malformed epoch record: {error!r}") from error


@dataclass(frozen=True)
class JobView:
    """A full snapshot of the job state that nodes need.

    Lost, duplicated or reordered views are harmless: a node ignores a view unless its (store, version) is newer.

    Every rank keeps its own shard of both `replicated` and `replicating`, because a replica restores only its own rank.

    Attributes:
        store: The coordinator instance ID.
        lineage: The head epoch and its ancestors, newest first.
        committed: The newest checkpoint committed in memory: a step of the head epoch, or its resume checkpoint.
        aborted: Aborted steps of the head epoch that some rank still holds.
        persist: The steps to write to the durable tier.
        replicated: The newest checkpoint in the lineage that is replicated to other nodes.
        replicating: The checkpoint being replicated: a step of the head epoch, or its resume checkpoint.
    """

    store: str
    version: int
    lineage: tuple[EpochMetadata, ...]
    committed: CheckpointId | None
    durable: CheckpointId | None
    aborted: tuple[int, ...]
    persist: tuple[int, ...]
    quarantined: tuple[CheckpointId, ...]
    cadence: SnapshotCadence
    finished: bool = False
    replicated: ReplicatedCheckpoint | None = None
    replicating: CheckpointId | None = None
    cadence_by: CadenceProposal | None = None
    """The proposal that determines the schedule, with the node and rank that need it. None if there is no proposal."""

    @property
    def token(self) -> FencingToken | None:
        """The job's current token, or None before its first epoch."""
        return self.lineage[0].token if self.lineage else None

    @cached_property
    def persisting(self) -> frozenset[CheckpointId]:
        """The checkpoints that `persist` refers to. One of them may be the resume checkpoint."""
        return frozenset(self.lineage[0].checkpoint_at(step) for step in self.persist) if self.lineage else frozenset()

    @property
    def peer(self) -> CheckpointId | None:
        """The newest checkpoint in the lineage that is replicated to other nodes."""
        return None if self.replicated is None else self.replicated.checkpoint

    @property
    def is_replicated_by_current_attempt(self) -> bool:
        """True if the current attempt made the replicas. Those of an earlier attempt may have been on lost nodes."""
        return (
            self.replicated is not None and self.token is not None and self.replicated.attempt_epoch == self.token.epoch
        )

    @cached_property
    def restored(self) -> CheckpointId | None:
        """The resume checkpoint, which is pinned until the head epoch commits its own step. None if there is none."""
        return None if not self.lineage or self.has_own_commit else self.lineage[0].parent

    @cached_property
    def last_finite(self) -> CheckpointId | None:
        """The newest checkpoint in memory that the head epoch has not marked as diverged."""
        if self.committed is None or not self.lineage:
            return self.restored
        mark = self.lineage[0].divergence(self.committed.step)
        return self.committed if mark is None else mark.last_finite

    @cached_property
    def has_own_commit(self) -> bool:
        """True if the head epoch has committed its own step in any tier."""
        head = self.lineage[0].token.epoch if self.lineage else 0
        return any(c is not None and c.epoch == head for c in (self.committed, self.durable))


@dataclass(frozen=True)
class CoordinatorReply:
    """The coordinator's reply to one `RankMessage`, with the view after that message was processed."""

    node: str
    incarnation: str
    rank: int
    token: FencingToken
    step: int
    tier: TierName | None
    """None in the reply to a `SkipReport` or `RestoreReport`."""
    verdict: Verdict
    view: JobView
    detail: str = ""


# ---------------------------------------------------------------- inventories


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
