"""The coordinator's durable tier: which committed step is persisted, and when its manifest is written.

The coordinator selects the newest step committed in memory, while every rank still holds it. It publishes the choice in
the same view that lets ranks free older steps, so the step cannot be freed in between. One write runs at a time. It is
aborted only if one of its shards cannot be written, and replaced only on request, by the last step of a preempted job.
A write that a new epoch fences is repeated in that epoch. An older step, which may be from an earlier epoch, is
selected only on the request of a node that expects all ranks to have kept it.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from dataclasses import dataclass, field

from baftd.checkpoint.commit.events import CommitPolicy, ReportedShard, WriteManifest, plan_digest
from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.reports import ShardReport

__all__ = ["DurableCommitTracker", "DurableWrite"]

EARLY_SHARE = 0.9
"""After this share of its period, a timed write starts together with a replication, so that both hold the same slot."""


@dataclass
class DurableWrite:
    """A checkpoint that is being persisted, with the shards reported so far by rank."""

    checkpoint: CheckpointId
    parts: dict[int, ReportedShard] = field(default_factory=dict)
    complete: bool = False
    is_optional: bool = False
    """See `WantOlder`."""
    is_continued: bool = False
    """A previous coordinator has selected it."""


class DurableCommitTracker:
    """Selects the step to persist and collects its reports. Owned by the coordinator, whose history it shares."""

    def __init__(self, history: History, policy: CommitPolicy, now: float) -> None:
        self._history = history
        self._policy = policy
        self.latest: CheckpointId | None = None
        """The newest durable checkpoint in the lineage."""
        self.pending: DurableWrite | None = None
        self.requested_step: int | None = None
        """If set, persist the first committed step at or after this one, regardless of the schedule."""
        self.requested_older: DurableWrite | None = None
        """The write of a superseded checkpoint that the nodes have kept. It starts before any other."""
        self.selected_step = 0
        """The step from which `CommitPolicy.durable_steps` is counted."""
        self._selected_at = now
        """When the last write was selected. The timer runs across attempts; otherwise a job that restarts more often
        than the interval would never be persisted.
        """

    def begin_epoch(self) -> None:
        """Replace an unfinished write or request of the previous epoch with a request in the new one."""
        head = self._history.head
        is_owed = self.pending is not None or self.requested_step is not None or self.requested_older is not None
        self.selected_step = head.parent.step if head and head.parent else 0
        self.pending, self.requested_step = None, self.selected_step if is_owed else None
        self.requested_older = None
        self.drop_abandoned()

    def drop_abandoned(self) -> None:
        """Forget `latest` if it is no longer in the lineage."""
        if self.latest is not None and self._history.is_abandoned(self.latest):
            self.latest = None

    def candidate(self, newest: CheckpointId | None, ranks_own_shards: Callable[[], bool]) -> CheckpointId | None:
        """Return `newest` if it could be persisted now. The arguments are those of `PeerCommitTracker.due_in`."""
        if not self._policy.durable or self.pending is not None or newest is None or newest == self.latest:
            return None
        return newest if newest.epoch == self._history.epoch or ranks_own_shards() else None

    def request(self, step: int, replacement: CheckpointId | None = None) -> None:
        """Request a write of `step` or a later one, unless the pending write already satisfies that.

        A write that still lacks shards is dropped if `replacement`, the newest commit, satisfies all requests.
        """
        if self.pending is not None and self.pending.checkpoint.step >= step:
            return
        self.requested_step = max(step, self.requested_step or 0)
        is_ready = replacement is not None and replacement >= CheckpointId(self._history.epoch, self.requested_step)
        if is_ready and self.pending is not None and not self.pending.complete:
            self.pending = None

    def start_if_due(self, candidate: CheckpointId, now: float, *, early: bool = False) -> bool:
        """Start persisting `candidate` if it is requested or scheduled. Return True if a write was started."""
        requested = self.requested_step is not None and candidate.step >= self.requested_step
        seconds = self._policy.durable_seconds
        if requested or self._is_scheduled(candidate.step, now):
            self._selected_at = now
        elif early and seconds is not None and now - self._selected_at >= EARLY_SHARE * seconds:
            self._selected_at += seconds  # The following writes are no earlier.
        else:
            return False
        self.pending = DurableWrite(candidate)
        self.selected_step = candidate.step
        if requested:
            self.requested_step = None
        return True

    def request_older(self, checkpoint: CheckpointId, *, is_optional: bool) -> None:
        """Request a write of exactly this checkpoint. See `WantOlder`."""
        if self.pending is not None and self.pending.checkpoint == checkpoint:
            self.pending.is_optional = self.pending.is_optional and is_optional
        elif checkpoint != self.latest and not (is_optional and self.requested_older is not None):
            self.requested_older = DurableWrite(checkpoint, is_optional=is_optional)

    def start_older(self) -> bool:
        """Start persisting `requested_older`, if there is one and no write is running. Return True if it started."""
        if self.requested_older is None or self.pending is not None:
            return False
        self.pending, self.requested_older = self.requested_older, None
        return True

    def continue_write(self, checkpoint: CheckpointId | None) -> bool:
        """Select the write that a previous coordinator has begun, if there is one. Return True if it was selected."""
        if not self._policy.durable or checkpoint is None or checkpoint == self.latest or self.pending is not None:
            return False
        self.pending = DurableWrite(checkpoint, is_continued=True)
        self.selected_step = max(self.selected_step, checkpoint.step)
        return True

    def drop_unless(self, named: CheckpointId | None) -> bool:
        """Replace a continued write with a request, unless a node has `named` it too. Return True if it was dropped."""
        pending = self.pending
        if pending is None or not pending.is_continued or pending.complete or pending.checkpoint == named:
            return False
        self.pending = None
        self.request(pending.checkpoint.step)
        return True

    def _is_scheduled(self, step: int, now: float) -> bool:
        steps, seconds = self._policy.durable_steps, self._policy.durable_seconds
        if steps is not None and crosses(self.selected_step, step, steps):
            return True
        return seconds is not None and now - self._selected_at >= seconds

    def due_in(self, newest: CheckpointId | None, ranks_own_shards: Callable[[], bool], now: float) -> float | None:
        """Return the seconds until a timed write may be due, or None if there is no timer to wait for."""
        seconds = self._policy.durable_seconds
        if not self._policy.durable or seconds is None or self.pending is not None:
            return None
        left = self._selected_at + seconds - now
        # If a write is overdue but there is nothing to write, poll at a tenth of the interval.
        return max(0.0, left) if left > 0 or self.candidate(newest, ranks_own_shards) is not None else seconds / 10

    def add_report(self, report: ShardReport, world: int) -> bool:
        """Count a report for the pending write. Return True the first time that all `world` ranks have reported."""
        pending = self.pending
        assert pending is not None
        pending.parts[report.shard.rank] = ReportedShard(report.shard, report.node, report.incarnation, report.place)
        if len(pending.parts) != world or pending.complete:
            return False
        pending.complete = True
        return True

    def manifest_requests(self, live_nodes: Container[str]) -> Iterator[WriteManifest]:
        """Yield a request for the first live node that wrote a shard, if all shards are written and there is one."""
        pending = self.pending
        if pending is None or not pending.complete:
            return
        head, origin = self._history.head, self._history.find(pending.checkpoint.epoch)
        assert head is not None
        assert origin is not None
        parts = tuple(pending.parts[rank] for rank in sorted(pending.parts))
        node = next((part.node for part in parts if part.node in live_nodes), None)
        if node is not None:
            yield WriteManifest(
                node=node,
                checkpoint=pending.checkpoint,
                token=head.token,
                origin=origin,
                updates=parts[0].shard.updates,
                plan_digest=plan_digest([part.shard.tree_digest for part in parts]),
                parts=parts,
            )
