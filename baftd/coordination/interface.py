"""The coordinator interface. All implementations pass the same contract tests.

A coordinator makes job-wide decisions: who may write (fencing tokens and lineage), which steps are snapshotted, which
steps are complete at each tier, which become durable, and where the next attempt resumes. The logic is in
`baftd.checkpoint.commit.machine.JobCoordinator`; an implementation provides storage and delivery.

Every call is idempotent, so a daemon can retry after a lost reply. A decision is never returned or announced before
the state it depends on is stored.

Any method may raise `Unreachable` if the store does not respond. Nothing is lost, and the call can be retried.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, Protocol, TypeAlias

from baftd.checkpoint.commit.events import CoordinatorEvent, NodeJoined
from baftd.checkpoint.model.history import BadSource, History
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.participants import Participants
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.recovery.planner import RestoreOptions, RestorePlan
from baftd.coordination.calls import Submission

if TYPE_CHECKING:
    from typing_extensions import Unpack

__all__ = ["OUTAGE_TIMEOUT", "Coordinator", "Health", "Listener", "OutageKind"]

OUTAGE_TIMEOUT = 30.0
"""Seconds without a coordinator after which nothing waits for a job's durable write any longer."""

OutageKind: TypeAlias = Literal["failing", "hung", "full", "read_only"]


@dataclass(frozen=True)
class Health:
    """The reachability of the coordinator's store."""

    reachable: bool = True
    away: float = 0.0
    """Seconds since the store stopped responding."""
    why: str = ""
    waiting: int = 0
    """Number of reports waiting for the store."""
    kind: OutageKind = "failing"
    """The class of the cause in `why`."""
    hint: str = ""
    """What an operator can do about it."""
    interim: Mapping[str, str] = field(default_factory=dict)
    """Job -> the node that coordinates its running attempt in place of the store."""

    def serves(self, job: str) -> bool:
        """Return True if the job's steps can be committed."""
        return self.reachable or job in self.interim


Listener: TypeAlias = Callable[[str, CoordinatorEvent], None]
"""A callback that receives (job, event) on the event loop thread, in decision order. It must not block or raise.

A daemon receives every `PublishView`, `Committed`, `StepAborted`, `CommitWithdrawn`, `CheckpointQuarantined`,
`TierAborted`, `ApplyRetention` and `JobFinished` for its jobs, and each `WriteManifest` addressed to its node. An
`Answer` is returned to the caller instead.
"""


class Coordinator(Protocol):
    """Makes and stores the job-wide decisions. Calls are idempotent and may raise `Unreachable`."""

    @property
    def name(self) -> str:
        """Return a display name: "in-process" or "redis://..."."""
        ...

    @property
    def is_multi_node(self) -> bool:
        """Return True if other nodes can join. If not, a job with more ranks than this node has can never start."""
        ...

    async def start(self, node: NodeInfo, listener: Listener) -> None:
        """Register this daemon. Raise `TryAgain` if a live daemon already has its node name."""
        ...

    async def nodes(self, *, sure: bool = False, max_age: float = 0.0) -> NodeView:
        """Return the registered nodes sorted by name, including those lost within the last day.

        After an outage or data loss, the store may treat live nodes as lost or unknown. With `sure`, wait until they
        have had time to register again.

        The store sends only what has changed. Without `sure`, it is not asked if the view was current within the last
        `max_age` seconds, which every heartbeat checks. Never decide a fence or a loss from such a view.
        """
        ...

    def vanished_nodes(self) -> Mapping[str, NodeInfo]:
        """Return the nodes that were running when the store lost its registry, and have not registered again."""
        ...

    def health(self) -> Health:
        """Return whether the store is reachable and, if not, for how long."""
        ...

    async def require(self, job: str) -> None:
        """Make sure that the job's steps can be committed now, because someone waits. Raise `Unreachable` if not."""
        ...

    async def lead(self, job: str, *, unreachable: str = "") -> str:
        """Return the node that leads the job's attempts: the first to ask, for as long as its lease lasts.

        One leader handles all attempts, so it can detect ranks that each generated their own attempt ID, and it can
        serialize restores. If the leader is the node `unreachable`, this node replaces it at once.
        """
        ...

    async def pass_lead(self, job: str, leader: str, successor: str) -> None:
        """Let `successor` lead the job's attempts, unless another node has already replaced `leader`."""
        ...

    async def add_participants(self, job: str, nodes: Sequence[str]) -> None:
        """Record the nodes that have ranks in the fencing epoch that is about to be opened, even if there are none."""
        ...

    async def participants(self, job: str) -> Participants:
        """Return the nodes that have had ranks of a job, which must have an epoch."""
        ...

    async def leave_notice(self, job: str, kind: str, text: str) -> None:
        """Keep a message for nodes that this one cannot reach. It replaces the job's previous one of that kind."""
        ...

    async def read_notice(self, job: str, kind: str) -> str:
        """Return the last such message, or ""."""
        ...

    async def close(self) -> None:
        """Close connections. Stored state and this node's lease remain, so a quickly restarted daemon is not lost."""
        ...

    async def jobs(self) -> Sequence[str]:
        """Return the sorted names of the jobs that have a history."""
        ...

    async def history(self, job: str) -> History:
        """Return a job's epochs, lineage and quarantine, empty for an unknown job. Treat the result as read-only."""
        ...

    async def view(self, job: str) -> JobView:
        """Return the job state that nodes need."""
        ...

    async def join(self, job: str, inventory: ShardInventory | None) -> NodeJoined:
        """Add this node to the job. `inventory`, from its slots and manifests, restores state that the store lost."""
        ...

    # ------------------------------------------------------------------ running attempt

    async def report(self, job: str, messages: Sequence[RankMessage]) -> Sequence[CoordinatorReply]:
        """Submit messages from this node's ranks in order, and return one answer for each.

        A message reports a shard verified at a tier, a skipped snapshot, or that a rank has loaded the checkpoint from
        which the current epoch resumed.
        """
        ...

    async def tick(self) -> float | None:
        """Run due timers. Return the seconds until the next call, or None if none is needed before the next report."""
        ...

    async def submit(self, job: str, call: Submission) -> None:
        """Submit a request or a result of the running attempt. Its consequences reach the listeners as events.

        Raises:
            Fenced: The token of a `Propose`, `WantDurable` or `Finish` is outdated. Outdated results are ignored.
            UsageError: A proposal is invalid, or `WantDurable` finds no durable tier.
            TryAgain: The proposing node has not joined yet.
        """
        ...

    # ------------------------------------------------------------------ restore

    async def plan(
        self, job: str, inventories: Sequence[ShardInventory], **options: Unpack[RestoreOptions]
    ) -> RestorePlan:
        """Return the checkpoint from which a new attempt would resume, without changing any state.

        A checkpoint saved with another world size is an error unless `reshard` is set. Raises `NothingRestorable` or
        `UsageError`.
        """
        ...

    async def open_epoch(self, job: str, incarnation: str, plan: RestorePlan, *, world: int, expected: int) -> JobView:
        """Open an epoch for the attempt `incarnation` that resumes from `plan`, by compare-and-set on epoch `expected`.

        This fences all older tokens. Repeating the call for the same attempt has no effect; the plan in effect is the
        parent of the view's head. Raises `EpochConflict` if another attempt opened an epoch first.
        """
        ...

    async def source_failed(self, job: str, token: FencingToken, bad: BadSource) -> None:
        """Mark one source of a planned shard as bad, so that it is not tried again. May raise `Fenced`."""
        ...

    async def source_verified(self, job: str, bad: BadSource) -> None:
        """Lift the quarantine of one source, which was read and found intact."""
        ...

    async def reparent(self, job: str, token: FencingToken, plan: RestorePlan) -> JobView:
        """Make the current epoch resume from an older checkpoint. Raise `Fenced`, or `UsageError` if it has trained."""
        ...

    async def lease(self, job: str, holder: str, seconds: float) -> None:
        """Acquire or renew the right to change the job's restore plan. Raise `TryAgain` if another holder has it."""
        ...

    async def release(self, job: str, holder: str) -> None:
        """Release the lease if `holder` has it."""
        ...

    async def forget(self, job: str) -> None:
        """Delete all state of a job that no longer has data in any tier."""
        ...
