"""Compute how much training a running job would lose if one node failed now.

After a node failure, the job resumes from the newest step that is complete without that node, which is either
replicated or durable. All later steps must be repeated.
"""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.model.view import JobView

__all__ = ["MEMORY_FAILURE", "NodeLoss", "ReplicationMonitor", "is_memory_failure", "node_loss_cost"]

MAX_FAILING_SECONDS = 300.0
"""Alert if replication has been failing for this many seconds."""
MAX_FAILING_STEPS, MIN_FAILING_SECONDS = 1000, 60.0
"""Also alert after this many unreplicated steps, but not before this many seconds: brief failures are normal at
startup.
"""
MAX_LAG_SECONDS = 1800.0
"""Alert if replication lags for this many seconds without any failure."""
MEMORY_FAILURE = "replicas do not fit: "
"""Begins the reason of a round that failed for lack of memory. It is part of the protocol and must not change: the
reason is all that the coordinators of every release pass on to the other nodes.
"""


def is_memory_failure(reason: str) -> bool:
    """Return True if a round that was aborted with `reason` failed for lack of memory."""
    return reason.startswith(MEMORY_FAILURE)


class ReplicationMonitor:
    """Tracks how long replication has lagged behind the newest commit, and why."""

    def __init__(self) -> None:
        self._key: tuple[FencingToken | None, ReplicatedCheckpoint | None] = (None, None)
        self._since: float | None = None
        self.lacks_memory = False
        """A round has failed for lack of memory since the last successful one."""
        self.problem = ""
        """The reason for the latest failure since the last successful replication."""

    def observe(self, view: JobView, now: float) -> None:
        """Update from the coordinator's latest view. `now` is monotonic time in seconds."""
        key = (view.token, view.replicated)
        if self._key != key:
            self._key, self._since, self.problem = key, None, ""
            self.lacks_memory = False
        has_own_commit = (
            view.committed is not None and view.token is not None and view.committed.epoch == view.token.epoch
        )
        if self._since is None and has_own_commit and view.committed != view.peer:
            self._since = now

    def record_failure(self, reason: str) -> None:
        """Record that replication of a step was aborted."""
        self.problem = reason
        self.lacks_memory |= is_memory_failure(reason)

    def dependable_step(self, view: JobView) -> CheckpointId | None:
        """Return the replicated step, if it can be counted on after the loss of a node.

        Replicas made by an earlier attempt may have been on nodes that are gone. A node that is short of memory may
        have freed its part of the step to take snapshots.
        """
        return view.peer if view.is_replicated_by_current_attempt and not self.lacks_memory else None

    def lag_seconds(self, now: float) -> float:
        """Return the seconds for which a step has been waiting without any replication completing."""
        return now - self._since if self._since is not None else 0.0


@dataclass(frozen=True)
class NodeLoss:
    """The cost of losing one node.

    Attributes:
        steps: The number of steps that would be repeated.
        step: The step to resume from.
        tier: The tier that holds it, "peer" or "durable". None means that training would restart from the beginning.
        waited: The seconds since replication last made progress.
        why: The reason why replication is failing, or an empty string.
        late: True if the lag is long enough to need attention.
    """

    steps: int
    step: int
    tier: TierName | None
    waited: float = 0.0
    why: str = ""
    late: bool = False


def node_loss_cost(
    view: JobView, monitor: ReplicationMonitor, *, reached: int, now: float, copies: bool, durable: bool
) -> NodeLoss:
    """Return what the job would lose if any one of its nodes failed.

    Args:
        reached: The newest step that this attempt has trained or resumed from.
        copies: True if the settings enable replication.
        durable: True if durable checkpoints survive the loss of the node.
    """
    recoverable: list[tuple[int, TierName]] = []
    if (replicated := monitor.dependable_step(view)) is not None:
        recoverable.append((replicated.step, "peer"))
    if view.durable is not None and durable:
        recoverable.append((view.durable.step, "durable"))
    step, tier = max(recoverable, default=(0, None))
    steps = max(0, reached - step)
    lag = monitor.lag_seconds(now) if copies else 0.0
    failing = lag > MAX_FAILING_SECONDS or (lag > MIN_FAILING_SECONDS and steps > MAX_FAILING_STEPS)
    late = failing if monitor.problem else lag > MAX_LAG_SECONDS
    return NodeLoss(steps, step, tier, lag, monitor.problem if copies else "", copies and late)
