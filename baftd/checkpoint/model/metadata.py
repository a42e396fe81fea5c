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

from baftd.checkpoint.model.cadence import Cadence, CadenceProposal, is_probe
from baftd.checkpoint.model.divergence import Divergence, merge_divergences
from baftd.checkpoint.model.ids import CheckpointId, Copied, Token
from baftd.errors import FormatError

__all__ = [
    "Answer",
    "Cadence",
    "CadenceProposal",
    "EpochFacts",
    "Held",
    "Inventory",
    "JobView",
    "Ready",
    "Record",
    "Report",
    "RestoredRank",
    "Said",
    "ShardFacts",
    "Skipped",
    "Source",
    "Tier",
    "Verdict",
    "Writer",
    "checkpoint_from",
    "checkpoint_record",
    "is_lasting",
    "is_probe",
    "needs_fsync",
    "newer_incarnation",
    "next_incarnation",
    "token_from",
    "token_record",
]

Tier: TypeAlias = Literal["memory", "peer", "durable"]
Record: TypeAlias = dict[str, Any]
"""A journal record: MessagePack types only."""

Instruction = TypeVar("Instruction", covariant=True)


@dataclass(frozen=True)
class Ready(Generic[Instruction]):
    """The result of one event. `records` must be persisted, in order, before any of `actions` is executed."""

    records: tuple[Record, ...] = ()
    announce: tuple[Instruction, ...] = ()


_LASTING = frozenset({"epoch", "quarantine", "bad_source", "highest"})
_LOSABLE = frozenset({"highest"})


def needs_fsync(record: Record) -> bool:
    """Return True if a history record must survive a power loss. The highest step seen is not worth an fsync."""
    return record["k"] not in _LOSABLE


def is_lasting(record: Record) -> bool:
    """Return True if a record belongs in the node manifest, which survives a reboot, and not in the slot journal."""
    return record["k"] in _LASTING


# ---------------------------------------------------------------- identities of processes and nodes


@dataclass(frozen=True, order=True)
class Writer:
    """Identifies a process by its PID and its start time in clock ticks since boot, which detects PID reuse."""

    pid: int
    start: int

    def __str__(self) -> str:
        return f"pid {self.pid}"


def next_incarnation(previous: str | None, random_bits: int) -> str:
    """Return the instance ID for a node whose memory is new: 32 hexadecimal digits that sort after `previous`.

    The first 16 digits are a counter. The last 16 are `random_bits`, so that a node that lost its state directory is
    not
    mistaken for its earlier instance. A daemon that restarts with its slots intact keeps its ID.
    """
    count = int(previous[:16], 16) + 1 if previous else 1
    return f"{count:016x}{random_bits & (1 << 64) - 1:016x}"


def newer_incarnation(one: str, other: str) -> bool:
    """Return True if the node instance `candidate` started after the instance `other`."""
    return one[:16] > other[:16] or (one[:16] == other[:16] and one > other)


# ---------------------------------------------------------------- shards


@dataclass(frozen=True)
class ShardFacts:
    """Describes one rank's shard of one step, from its header and digests.

    Attributes:
        tree_digest: Identifies the layout of the serialized shard.
        root_digest: Identifies its bytes.
        image_length: The size of the serialized shard in bytes.
        small_length: The size of its auxiliary state in bytes.
        digests: The chunk digests in file order, opaque to this module.
        replicas: (key, digest) for each set of stable ranges. Ranks of one step that have the same key must have the
            same digest, or the step is quarantined.
        plan: Identifies the deduplication plan, which all shards of a step must share. Empty if the rank saved
            everything that it holds.
    """

    token: Token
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

    def verified(self, root_digest: bytes, digests: bytes, replicas: tuple[tuple[bytes, bytes], ...]) -> ShardFacts:
        """Return a copy with the given digests."""
        return replace(self, root_digest=root_digest, digests=digests, replicas=replicas)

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
    def from_record(record: Record) -> ShardFacts:
        """Decode the result of `to_record`. Raise `FormatError` if it is malformed."""
        try:
            return ShardFacts(
                token=token_from(record["token"]),
                rank=int(record["rank"]),
                world=int(record["world"]),
                step=int(record["step"]),
                updates=int(record["updates"]),
                tree_digest=_bytes(record["tree"]),
                root_digest=_bytes(record["root"]),
                image_length=int(record["image"]),
                small_length=int(record["small"]),
                digests=_bytes(record["digests"]),
                replicas=tuple((_bytes(key), _bytes(digest)) for key, digest in record["replicas"]),
                plan=_bytes(record.get("plan", b"")),
            )
        except (KeyError, TypeError, ValueError, OverflowError) as error:
            raise FormatError(f"malformed shard record: {error!r}") from error


def _bytes(value: object) -> bytes:
    """Check that `value` is bytes. Converting it instead would turn an integer into that many zeros."""
    if not isinstance(value, bytes):
        raise TypeError(f"expected bytes, got {value!r:.80}")
    return value


def token_record(token: Token) -> list[Any]:
    """Encode a token as `[epoch, attempt ID]`."""
    return [token.epoch, token.incarnation]


def token_from(value: Any) -> Token:
    """Decode the result of `token_record`. Raise `FormatError` if it is malformed."""
    if not (isinstance(value, list | tuple) and len(value) == 2):
        raise FormatError(f"malformed fencing token: {value!r}")
    epoch, incarnation = value
    if not (isinstance(epoch, int) and isinstance(incarnation, str)):
        raise FormatError(f"malformed fencing token: {value!r}")
    return Token(epoch, incarnation)


def checkpoint_record(checkpoint: CheckpointId | None) -> list[int] | None:
    """Encode a checkpoint ID as `[epoch, step]`. None stays None."""
    return None if checkpoint is None else [checkpoint.epoch, checkpoint.step]


def checkpoint_from(value: Any) -> CheckpointId | None:
    """Decode the result of `checkpoint_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 2 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed checkpoint ID: {value!r}")
    return CheckpointId(value[0], value[1])


def copied_record(copied: Copied | None) -> tuple[int, int, int] | None:
    """Encode a replicated checkpoint as `(epoch, step, attempt epoch)`. None stays None."""
    return None if copied is None else (copied.checkpoint.epoch, copied.checkpoint.step, copied.start)


def copied_entry(copied: Copied | None) -> Record:
    """Return the journal record of the last replicated checkpoint."""
    return {"k": "copied", "copied": copied_record(copied)}


def copied_from(value: Any) -> Copied | None:
    """Decode the result of `replicated_record`. Raise `FormatError` if it is malformed."""
    if value is None:
        return None
    if not (isinstance(value, list | tuple) and len(value) == 3 and all(isinstance(x, int) for x in value)):
        raise FormatError(f"malformed replicated checkpoint: {value!r}")
    return Copied(CheckpointId(value[0], value[1]), value[2])


# ---------------------------------------------------------------- node -> coordinator


@dataclass(frozen=True)
class Report:
    """Reports that a shard is verified in a tier. It is idempotent, and is resent until it is acknowledged.

    `passed` and `held` make a lost skip harmless. A step up to `passed` that is not in `held` can never reappear, so
    the
    coordinator may abort it however late the message arrives.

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
    shard: ShardFacts
    tier: Tier
    passed: int
    held: tuple[int, ...]
    place: Record | None = None


@dataclass(frozen=True)
class Skipped:
    """Reports that the rank has no snapshot of `step` and never will. The other fields are as in `ShardReport`."""

    store: str
    node: str
    incarnation: str
    token: Token
    rank: int
    step: int
    reason: str
    passed: int
    held: tuple[int, ...]


@dataclass(frozen=True)
class RestoredRank:
    """Reports that a rank has loaded `checkpoint`. It is resent until it is acknowledged.

    `held` lists the saving ranks whose verified shards are on this node. They differ from the loading ranks if the
    world
    size has changed.
    """

    store: str
    node: str
    incarnation: str
    token: Token
    rank: int
    checkpoint: CheckpointId
    held: tuple[int, ...]


Said: TypeAlias = Report | Skipped | RestoredRank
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
class EpochFacts:
    """One epoch of a job.

    Attributes:
        parent: The checkpoint that it resumed from, or None if it started at step 0.
        revision: How often the parent was replaced, after failed verification, before training began. -1 marks a parent
            that was guessed from a fence file without history. Any other revision overrides it.
        has_committed: Tracked only for epochs that start at step 0. None means unknown.
        divergences: Step ranges with non-finite tensors. Like `has_committed`, an annotation that any node may add
            later.
    """

    token: Token
    world: int
    parent: CheckpointId | None
    revision: int = 0
    has_committed: bool | None = None
    divergences: tuple[Divergence, ...] = ()

    def divergence(self, step: int) -> Divergence | None:
        """Return the divergence that covers a step of this epoch, if any."""
        return next((mark for mark in self.divergences if mark.covers(step)), None)

    def with_annotations(self, other: EpochFacts) -> EpochFacts:
        """Add the annotations of another record of the same epoch."""
        known = [flag for flag in (self.has_committed, other.has_committed) if flag is not None]
        divergences = merge_divergences((*self.divergences, *other.divergences))
        return replace(self, has_committed=max(known, default=None), divergences=divergences)

    def at(self, step: int) -> CheckpointId:
        """Return the checkpoint that `step` refers to in this epoch: the parent, or one of the epoch's own later
        steps.
        """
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
    def from_record(record: Record) -> EpochFacts:
        """Decode the result of `to_record`. Raise `FormatError` if it is malformed."""
        try:
            return EpochFacts(
                token_from(record["token"]),
                int(record["world"]),
                checkpoint_from(record["parent"]),
                int(record.get("revision", 0)),
                bool(record["has_committed"]) if "has_committed" in record else None,
                tuple(
                    Divergence(int(start), stop and int(stop), int(rank), str(tensor), checkpoint_from(finite))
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
    line: tuple[EpochFacts, ...]
    committed: CheckpointId | None
    durable: CheckpointId | None
    dead: tuple[int, ...]
    persist: tuple[int, ...]
    quarantined: tuple[CheckpointId, ...]
    cadence: Cadence
    finished: bool = False
    copied: Copied | None = None
    copying: CheckpointId | None = None
    cadence_by: CadenceProposal | None = None
    """The proposal that determines the schedule, with the node and rank that need it. None if there is no proposal."""

    @property
    def token(self) -> Token | None:
        """The job's current token, or None before its first epoch."""
        return self.line[0].token if self.line else None

    @cached_property
    def persisting(self) -> frozenset[CheckpointId]:
        """The checkpoints that `persist` refers to. One of them may be the resume checkpoint."""
        return frozenset(self.line[0].at(step) for step in self.persist) if self.line else frozenset()

    @property
    def peer(self) -> CheckpointId | None:
        """The newest checkpoint in the lineage that is replicated to other nodes."""
        return None if self.copied is None else self.copied.checkpoint

    @property
    def copied_now(self) -> bool:
        """True if the current attempt made the replicas. Those of an earlier attempt may have been on lost nodes."""
        return self.copied is not None and self.token is not None and self.copied.start == self.token.epoch

    @cached_property
    def restored(self) -> CheckpointId | None:
        """The resume checkpoint, which is pinned until the head epoch commits its own step. None if there is none."""
        return None if not self.line or self.begun else self.line[0].parent

    @cached_property
    def last_finite(self) -> CheckpointId | None:
        """The newest checkpoint in memory that the head epoch has not marked as diverged."""
        if self.committed is None or not self.line:
            return self.restored
        mark = self.line[0].divergence(self.committed.step)
        return self.committed if mark is None else mark.last_finite

    @cached_property
    def begun(self) -> bool:
        """True if the head epoch has committed its own step in any tier."""
        head = self.line[0].token.epoch if self.line else 0
        return any(c is not None and c.epoch == head for c in (self.committed, self.durable))


@dataclass(frozen=True)
class Answer:
    """The coordinator's reply to one `RankMessage`, with the view after that message was processed."""

    node: str
    incarnation: str
    rank: int
    token: Token
    step: int
    tier: Tier | None
    """None in the reply to a `SkipReport` or `RestoreReport`."""
    verdict: Verdict
    view: JobView
    detail: str = ""


# ---------------------------------------------------------------- inventories


@dataclass(frozen=True)
class Source:
    """A location from which one rank's shard can be read.

    `node` is empty for shared durable storage. `place` is opaque to this module: a slot index and generation, or the
    storage layer's record.
    """

    tier: Tier
    node: str
    place: Record


@dataclass(frozen=True)
class Held:
    """A verified shard and its location."""

    shard: ShardFacts
    source: Source


@dataclass(frozen=True)
class Inventory:
    """The shards and history found in one node's memory or in one durable directory.

    `epochs` and `highest_step` can rebuild a wiped coordinator.
    """

    node: str
    incarnation: str
    shards: tuple[Held, ...]
    epochs: tuple[EpochFacts, ...] = ()
    highest_step: int = 0
    bad: tuple[tuple[CheckpointId, int, str], ...] = ()
    """(checkpoint, rank, reason) for damaged or unreadable shards, so that a restore can explain why it skipped a
    step.
    """
    quarantined: tuple[tuple[CheckpointId, str], ...] = ()
    copied: Copied | None = None
    """The last replicated checkpoint known to this node. It may have been abandoned since."""
