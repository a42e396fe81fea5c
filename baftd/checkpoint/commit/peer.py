"""The coordinator's peer tier: which committed step is replicated to other nodes, and when that is complete.

One step is replicated at a time. When it completes, the newest step committed in memory is selected, even if no further
commit arrives, but no sooner than `CommitPolicy.copies_seconds` after the previous one started. If the previous round
transferred only auxiliary state (RNG state, data position) because other nodes hold the same tensors, `MIN_AUX_SECONDS`
applies instead, so every step that takes at least that long is replicated. The rate therefore follows the network
bandwidth, and a running transfer is dropped for a newer step only at a node's request, when training ends.

Nodes can ask for a longer `spacing` in their reports, to keep replication within the overhead budget. That only serves
a job that trains, so it ends once no step has been committed for the reported `idle` seconds.

Every rank keeps its own shard of a step while it is replicated and until the next one is complete: a replica restores
only one node's ranks, and the other ranks must resume from the same step. Each node reports for its own ranks once
their replicas are verified, or once it asks to be left out (`baftd.daemon.replication.bypass`).

The checkpoint that an epoch resumed from is replicated immediately, because a replacement node holds no replicas and
there is nothing newer yet. The epoch's first own commit takes its place. Likewise, a step whose round failed is
retried until a newer one takes its place, because a job with few slots commits nothing until then.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, ReplicatedCheckpoint
from baftd.checkpoint.model.reports import ShardReport

__all__ = ["MIN_AUX_SECONDS", "RESUME_RETRY_SECONDS", "PeerCommitTracker"]

MIN_AUX_SECONDS = 0.5
"""Minimum seconds between auxiliary-state replications. Each costs a daemon about 8 ms of CPU at any step time."""
RESUME_RETRY_SECONDS = 5.0
"""Minimum seconds before the replication of the same step is retried."""


class PeerCommitTracker:
    """Selects the step to replicate and collects its reports. Owned by the coordinator, whose history it shares."""

    def __init__(self, history: History, policy: CommitPolicy, now: float) -> None:
        self._history = history
        self._policy = policy
        self.latest: ReplicatedCheckpoint | None = None
        """The last checkpoint that was fully replicated. It may have been abandoned since."""
        self.begin_epoch(now)

    def begin_epoch(self, now: float) -> None:
        """Discard the state of the previous epoch, except `latest`."""
        self.in_progress: CheckpointId | None = None
        self.reporters: dict[int, tuple[str, str]] = {}
        """For each rank that has reported `in_progress` as replicated, its (node, instance ID)."""
        self.left_out = ""
        """`JobView.left_out` of the last complete round."""
        self._leaving_out = ""
        self.retry_at = now
        """The earliest time at which to replicate the resume checkpoint, or to retry a step."""
        self._aborted: CheckpointId | None = None
        self._started_at: float | None = None
        self._sent_tensors = False
        self._spacing = self._idle = 0.0
        self._newest: CheckpointId | None = None
        self._newest_at = now

    def observe(self, newest: CheckpointId, now: float) -> None:
        """Record when `newest` became the newest checkpoint committed in memory."""
        if newest != self._newest:
            self._newest, self._newest_at = newest, now

    @property
    def latest_checkpoint(self) -> CheckpointId | None:
        """The checkpoint of `latest`."""
        return self.latest.checkpoint if self.latest is not None else None

    def due_in(
        self, newest: CheckpointId | None, ranks_own_shards: Callable[[], bool], now: float, *, intact: bool = True
    ) -> float | None:
        """Return the seconds until `newest` should be replicated (0 means now), or None if it should not be.

        Args:
            newest: The newest checkpoint committed in memory.
            ranks_own_shards: Returns True if each rank's node holds that rank's shard of the resume checkpoint.
            now: Monotonic time in seconds.
            intact: False if a node that held shards of `newest` is lost.
        """
        policy, epoch = self._policy, self._history.epoch
        if not policy.copies or newest is None or newest in self._history.quarantined:
            return None
        if not ReplicatedCheckpoint(newest, epoch).is_newer_than(self.latest):
            return None
        if newest.epoch != epoch:
            if self.in_progress is not None or not ranks_own_shards():
                return None
            return max(0.0, self.retry_at - now)
        if newest == self._aborted:
            return max(0.0, self.retry_at - now) if self.in_progress is None and intact else None
        if self.in_progress is not None and self.in_progress.epoch == epoch and self.in_progress != self._aborted:
            return None
        if self._started_at is None:
            return 0.0
        if not self._sent_tensors:
            return max(0.0, self._started_at + min(MIN_AUX_SECONDS, policy.copies_seconds) - now)
        affordable_at = min(self._started_at + self._spacing, self._newest_at + self._idle)
        return max(0.0, max(self._started_at + policy.copies_seconds, affordable_at) - now)

    def expedite(self, newest: CheckpointId, instead_of: int) -> bool:
        """Waive the wait before the next round, and drop a round of step `instead_of`. Return False if futile."""
        if newest.epoch != self._history.epoch or newest == self.in_progress or newest in self._history.quarantined:
            return False
        if not ReplicatedCheckpoint(newest, newest.epoch).is_newer_than(self.latest):
            return False
        if self.in_progress is not None and self.in_progress.step == instead_of:
            self.in_progress = None
        self._started_at = None
        return True

    def start(self, checkpoint: CheckpointId, now: float) -> None:
        """Select `checkpoint` for replication."""
        self.in_progress, self._sent_tensors = checkpoint, False
        self._leaving_out = ""
        self._spacing = self._idle = 0.0
        if checkpoint.epoch == self._history.epoch:
            self._started_at = now
        self.reporters.clear()

    def continue_round(self, checkpoint: CheckpointId | None) -> bool:
        """Select the round that a previous coordinator has begun, if there is one. Return True if it was selected."""
        if not self._policy.copies or checkpoint is None or checkpoint in self._history.quarantined:
            return False
        if not ReplicatedCheckpoint(checkpoint, self._history.epoch).is_newer_than(self.latest):
            return False
        self.in_progress = checkpoint
        return True

    def drop_unless(self, named: CheckpointId | None) -> bool:
        """Drop a continued round, unless a node has `named` it too. Return True if it was dropped.

        Call it only before the first commit, when there can be no other round.
        """
        if self.in_progress in (None, named):
            return False
        self.in_progress = None
        return True

    def add_report(self, report: ShardReport, world: int) -> bool:
        """Count a report for `in_progress`. Return True, and end the round, once all `world` ranks have reported."""
        self.reporters[report.shard.rank] = (report.node, report.incarnation)
        place = report.place or {}
        self._sent_tensors = self._sent_tensors or not place.get("light", False)
        self._spacing = max(self._spacing, place.get("spacing", 0.0))
        self._idle = max(self._idle, place.get("idle", 0.0))
        self._leaving_out = self._leaving_out or place.get("left_out", "")
        if len(self.reporters) < world:
            return False
        self.left_out = self._leaving_out
        self.in_progress = None
        return True

    def abort(self, pause: float, now: float) -> None:
        """Abort the current round and back off for `pause` seconds."""
        self._aborted, self.in_progress = self.in_progress, None
        self._started_at = now + pause if pause else None
        self.retry_at = now + max(pause, RESUME_RETRY_SECONDS)

    def drop_quarantined(self) -> None:
        """End the round of a quarantined step. Completing it would free the replicas of the previous, valid one."""
        if self.in_progress in self._history.quarantined:
            self.in_progress = None

    def remove_node(self, node: str, instance_id: str, ranks: Iterable[int] | None = None) -> None:
        """Discard the reports of a lost node instance. If given, `ranks` includes all ranks that it has reported."""
        for rank in list(self.reporters) if ranks is None else ranks:
            if self.reporters.get(rank) == (node, instance_id):
                del self.reporters[rank]
