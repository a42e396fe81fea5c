"""The reports that a node sends to the coordinator about its ranks, and the coordinator's replies."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import TypeAlias

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata, TierName
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.view import JobView

__all__ = ["CoordinatorReply", "RankMessage", "RestoreReport", "ShardReport", "SkipReport", "Verdict"]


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
    """Reports that the rank has no snapshot of `step` and never will. The other fields are as in `ShardReport`.

    With a `step` of 0, it only reports the rank's progress.
    """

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
