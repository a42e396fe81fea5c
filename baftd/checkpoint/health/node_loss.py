"""Compute how much training a running job would lose if one node failed now, and whether that is unusually much.

After a node failure, the job resumes from the newest step that is complete without that node, which is either
replicated or durable. All later steps must be repeated.

What is usual depends on the job: a round of a large one can take minutes. Replication is therefore judged by the rounds
that have completed, and by the pauses that are planned between them. Rounds that have become slow excuse nothing.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from statistics import median
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.view import JobView

__all__ = [
    "MEMORY_FAILURE",
    "NodeLoss",
    "Pace",
    "ReplicationMonitor",
    "is_memory_failure",
    "node_loss_cost",
    "shares_one_store",
]

MAX_FAILING_SECONDS = 300.0
"""Alert if replication has been failing, or has left out a node, for this many seconds."""
MAX_FAILING_STEPS, MIN_FAILING_SECONDS = 1000, 60.0
"""Also alert after this many unreplicated steps, but not before this many seconds: brief failures are normal at
startup.
"""
MAX_AGE_SECONDS, MAX_AGE_FACTOR = 270.0, 1.25
"""Without any failure, alert once the replicated step is older than both these seconds and this multiple of the age
that it usually reaches.
"""
MIN_SLOW_SECONDS, SLOW_FACTOR = 60.0, 4.0
"""A round is slow if it takes longer than both these seconds and this multiple of the usual time."""
RECENT_ROUNDS = 5
FEW_SNAPSHOTS = 4
"""A job that is at most this many snapshots ahead of its replicas is not judged by the time of its steps."""
MEMORY_FAILURE = "replicas do not fit: "
"""Begins the reason of a round that failed for lack of memory. It is part of the protocol and must not change: the
reason is all that the coordinators of every release pass on to the other nodes.
"""


def is_memory_failure(reason: str) -> bool:
    """Return True if a round that was aborted with `reason` failed for lack of memory."""
    return reason.startswith(MEMORY_FAILURE)


def shares_one_store(nodes: NodeView) -> bool:
    """Return True if durable checkpoints survive any node. With separate stores, each disk holds a part of them."""
    return len({lease.info.store for lease in nodes if lease.alive}) < 2


class Pace(NamedTuple):
    """How often a job means to take snapshots and to replicate them. Seconds are 0 if unknown."""

    step_seconds: float = 0.0
    snapshot_seconds: float = 0.0
    spacing: float = 0.0
    """The planned seconds between the starts of rounds."""


class ReplicationMonitor:
    """Tracks how long replication has lagged behind the newest commit, and why."""

    def __init__(self) -> None:
        self._key: tuple[FencingToken | None, ReplicatedCheckpoint | None] = (None, None)
        self._since: float | None = None
        self.lacks_memory = False
        """A round has failed for lack of memory since the last successful one."""
        self.problem = ""
        """The reason for the latest failure since the last successful replication."""
        self.left_out = ""
        """`JobView.left_out`, if this attempt has made the replicas. A new coordinator forgets it."""
        self._left_out_since: float | None = None
        self._running: CheckpointId | None = None
        self._started_at = 0.0
        self._durations: deque[float] = deque(maxlen=RECENT_ROUNDS)
        """The seconds of the last complete rounds, of any attempt."""
        self.best_duration: float | None = None
        """The lowest value that their median has had."""
        self._age_at_completion = 0.0

    def observe(self, view: JobView, now: float) -> None:
        """Update from the coordinator's latest view. `now` is monotonic time in seconds."""
        key = (view.token, view.replicated)
        if self._key != key:
            self._key, self._since, self.problem = key, None, ""
            self.lacks_memory = False
            self._record_round(view, now)
        has_own_commit = _is_own(view, view.committed)
        if self._since is None and has_own_commit and view.committed != view.peer:
            self._since = now
        running = view.replicating if _is_own(view, view.replicating) else None
        if running != self._running:
            self._running = running
            self._started_at = now

    def _record_round(self, view: JobView, now: float) -> None:
        self.left_out = view.left_out if view.is_replicated_by_current_attempt else ""
        if not self.left_out:
            self._left_out_since = None
        elif self._left_out_since is None:
            self._left_out_since = now
        self._age_at_completion = 0.0
        if self._running is not None and self._running == view.peer:
            self._age_at_completion = now - self._started_at
            self._durations.append(now - self._started_at)
            usual = median(self._durations)
            self.best_duration = usual if self.best_duration is None else min(self.best_duration, usual)

    def record_failure(self, reason: str) -> None:
        """Record that replication of a step was aborted."""
        self.problem = reason
        self.lacks_memory |= is_memory_failure(reason)

    def on_deliberate_wait(self, now: float) -> None:
        """Record that the running round has been held back on purpose until now, which does not make it slow."""
        self._started_at = now
        if self._since is not None and not self.problem:
            self._since = now

    def dependable_step(self, view: JobView) -> CheckpointId | None:
        """Return the replicated step, if it can be counted on after the loss of any node.

        Replicas made by an earlier attempt may have been on nodes that are gone. A node that is short of memory may
        have freed its part of the step to take snapshots.
        """
        is_complete = view.is_replicated_by_current_attempt and not self.left_out
        return view.peer if is_complete and not self.lacks_memory else None

    def lag_seconds(self, now: float) -> float:
        """Return the seconds for which a step has been waiting without any replication completing."""
        return now - self._since if self._since is not None else 0.0

    def left_out_seconds(self, now: float) -> float:
        """Return the seconds for which all complete rounds have left out a node."""
        return now - self._left_out_since if self._left_out_since is not None else 0.0

    def is_round_slow(self, now: float) -> bool:
        """Return True if the running round has taken far longer than the recent ones."""
        return bool(self._durations) and _is_slow(self._running_seconds(now), median(self._durations))

    def is_stale(self, view: JobView, pace: Pace, reached: int, now: float) -> bool:
        """Return True if the replicated step is far older than this job's usually get."""
        if self._since is None:
            return False
        age = self._age_at_completion + self.lag_seconds(now)
        trained = (reached - view.peer.step) * pace.step_seconds if view.peer is not None else 0.0
        if trained > FEW_SNAPSHOTS * pace.snapshot_seconds:  # This also counts the steps of earlier attempts.
            age = max(age, trained)
        return age > max(MAX_AGE_SECONDS, MAX_AGE_FACTOR * self._usual_age(pace, now))

    def _usual_age(self, pace: Pace, now: float) -> float:
        """Return the seconds of training by which the job leads its replicas just before a round completes."""
        latest = max(self._running_seconds(now), self._age_at_completion)
        if self.best_duration is not None and _is_slow(latest, self.best_duration):
            return 0.0  # The planned pauses grow with the rounds.
        duration = median(self._durations) if self._durations else 0.0
        return duration + max(duration, pace.spacing) + 2 * pace.snapshot_seconds

    def _running_seconds(self, now: float) -> float:
        return now - self._started_at if self._running is not None else 0.0


def _is_own(view: JobView, checkpoint: CheckpointId | None) -> bool:
    return checkpoint is not None and view.token is not None and checkpoint.epoch == view.token.epoch


def _is_slow(seconds: float, usual: float) -> bool:
    return seconds > max(MIN_SLOW_SECONDS, SLOW_FACTOR * usual)


@dataclass(frozen=True)
class NodeLoss:
    """The cost of losing one node.

    Attributes:
        steps: The number of steps that would be repeated.
        step: The step to resume from.
        tier: The tier that holds it, "peer" or "durable". None means that training would restart from the beginning.
        waited: The seconds since replication last made progress.
        why: The reason why replication is failing or slow, or an empty string.
        late: True if the lag is long enough to need attention.
    """

    steps: int
    step: int
    tier: TierName | None
    waited: float = 0.0
    why: str = ""
    late: bool = False


def node_loss_cost(
    view: JobView, monitor: ReplicationMonitor, pace: Pace, *, reached: int, now: float, copies: bool, durable: bool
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
    if not copies:
        return NodeLoss(steps, step, tier)
    lag, why = monitor.lag_seconds(now), monitor.problem
    if why:
        late = lag > MAX_FAILING_SECONDS or (lag > MIN_FAILING_SECONDS and steps > MAX_FAILING_STEPS)
    else:
        late = monitor.is_stale(view, pace, reached, now)
        why = "the running replication takes far longer than usual" if monitor.is_round_slow(now) else ""
    return NodeLoss(steps, step, tier, lag, why, late or monitor.left_out_seconds(now) > MAX_FAILING_SECONDS)
