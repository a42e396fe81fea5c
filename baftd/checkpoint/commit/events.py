"""The events that `JobCoordinator` emits, and its configuration."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TypeAlias

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, ShardMetadata, TierName
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.reports import CoordinatorReply
from baftd.checkpoint.model.view import JobView

__all__ = [
    "ApplyRetention",
    "CheckpointCommitted",
    "CheckpointQuarantined",
    "CommitPolicy",
    "CommitWithdrawn",
    "CoordinatorEvent",
    "JobFinished",
    "NodeJoined",
    "NodeNotJoined",
    "PublishView",
    "ReportedShard",
    "StepAborted",
    "TierAborted",
    "WriteManifest",
    "plan_digest",
]


@dataclass(frozen=True)
class CommitPolicy:
    """The coordinator's configuration.

    If both `durable_steps` and `durable_seconds` are set, either triggers a write.
    """

    interval: int = 1
    """The steps between memory snapshots, until nodes propose another interval."""
    interval_fixed: bool = True
    """If True, proposals can only lengthen the interval."""
    copies: bool = False
    """If True, committed steps are replicated to other nodes."""
    copies_seconds: float = 0.0
    """The minimum seconds between the starts of two replications."""
    durable: bool = False
    durable_steps: int | None = None
    durable_seconds: float | None = None


@dataclass(frozen=True)
class ReportedShard:
    """One rank's verified shard, the node instance that reported it and, if it is durable, its storage location."""

    shard: ShardMetadata
    node: str
    incarnation: str
    place: Record | None = None


# ---------------------------------------------------------------- events


@dataclass(frozen=True)
class PublishView:
    """Send the view to every node of the job."""

    view: JobView


@dataclass(frozen=True)
class NodeJoined:
    """The reply to `join`. If `accepted` is False, a newer instance of the node has joined and this one must stop."""

    node: str
    incarnation: str
    accepted: bool
    view: JobView


@dataclass(frozen=True)
class NodeNotJoined:
    """The reply to `poll` if the node has not joined this coordinator or was declared lost."""

    node: str
    incarnation: str


@dataclass(frozen=True)
class CheckpointCommitted:
    """The checkpoint is committed in the tier."""

    checkpoint: CheckpointId
    tier: TierName


@dataclass(frozen=True)
class CommitWithdrawn:
    """A memory commit is no longer complete, because a node that held some of its shards is lost."""

    checkpoint: CheckpointId
    ranks: tuple[int, ...]
    reason: str


@dataclass(frozen=True)
class StepAborted:
    """The step will never be committed in memory."""

    checkpoint: CheckpointId
    rank: int
    reason: str


@dataclass(frozen=True)
class CheckpointQuarantined:
    """A checkpoint failed verification, or replicas that must be equal differ. This should be logged as an error."""

    checkpoint: CheckpointId
    reason: str
    ranks: tuple[tuple[int, str], ...] = ()
    """The (rank, node) pairs involved."""


@dataclass(frozen=True)
class WriteManifest:
    """All shards are durable. `node` writes the manifest as the last file, then calls `manifest_written`."""

    node: str
    checkpoint: CheckpointId
    token: FencingToken
    """The token of the current attempt."""
    origin: EpochMetadata
    """The epoch that saved the checkpoint: the current one, or the one that it resumed from."""
    updates: int
    plan_digest: bytes
    parts: tuple[ReportedShard, ...]
    """The shards in rank order."""


@dataclass(frozen=True)
class TierAborted:
    """The checkpoint will not reach the tier, because a shard could not be written or replicated.

    `reason` names the node.
    """

    checkpoint: CheckpointId
    rank: int
    reason: str
    tier: TierName = "durable"


@dataclass(frozen=True)
class ApplyRetention:
    """A checkpoint has become durable. Apply the retention policy now, but never delete `pinned`."""

    pinned: tuple[CheckpointId, ...]


@dataclass(frozen=True)
class JobFinished:
    """All ranks have finished. `tier` is the most durable tier that holds the last step.

    If it is "memory", the slots are kept and the user should be notified.
    """

    checkpoint: CheckpointId | None
    tier: TierName


CoordinatorEvent: TypeAlias = (
    CoordinatorReply
    | PublishView
    | NodeJoined
    | NodeNotJoined
    | CheckpointCommitted
    | CommitWithdrawn
    | StepAborted
    | CheckpointQuarantined
    | WriteManifest
    | TierAborted
    | ApplyRetention
    | JobFinished
)


def plan_digest(trees: Sequence[bytes]) -> bytes:
    """Return a 16-byte ID of a commit plan, from the layout digests of all ranks in rank order."""
    return hashlib.blake2b(b"".join(trees), digest_size=16, person=b"baft plan").digest()
