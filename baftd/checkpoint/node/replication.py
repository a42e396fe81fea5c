"""A node's part in replicating its ranks' shards to other nodes.

The coordinator selects one step at a time (`JobView.replicating`). The node replicates its shards of that step and
reports success or failure for each rank until the coordinator acknowledges it.

Where other nodes hold the same tensors, the auxiliary state of each committed step is replicated as well, concurrently
with any other transfer. The coordinator does not track those replicas: all nodes see the same commits and select the
same steps, and a restore determines which step is complete.
"""

from __future__ import annotations

from dataclasses import replace

from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.records import Record, replicated_journal_entry
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    EffectsBuilder,
    SendReplicationFailed,
    StartReplication,
)
from baftd.checkpoint.node.node_state import NodeState
from baftd.checkpoint.node.reporter import NodeReporter

__all__ = ["NodeReplication"]


class NodeReplication:
    """Replication state of one job on one node."""

    def __init__(self, state: NodeState, reporter: NodeReporter) -> None:
        self._state = state
        self._reporter = reporter
        self.in_progress: CheckpointId | None = None
        """The checkpoint that is being replicated."""
        self._failure: tuple[int, str, float] | None = None
        """(rank, reason, seconds to back off) if `in_progress` could not be replicated."""
        self.latest: ReplicatedCheckpoint | None = None
        """The last checkpoint known to be replicated. It may have been abandoned since."""
        self._reports: dict[int, ShardReport] = {}
        self._acked: set[int] = set()
        self._aux_interval: dict[FencingToken | None, int] | None = None
        """Per attempt, replicate the auxiliary state of one in N snapshots (1 in later attempts). None disables it."""
        self._aux_steps: tuple[tuple[FencingToken, CheckpointId], ...] = ()
        """The last two (attempt, checkpoint) pairs selected for auxiliary-state replication, newest first."""

    def record(self) -> Record:
        """Return the journal record of `latest`. A wiped coordinator relearns it from the nodes."""
        return replicated_journal_entry(self.latest)

    def learn(self, replicated: ReplicatedCheckpoint | None, out: EffectsBuilder) -> bool:
        """Record a replicated checkpoint. Return True if it is newer than `latest`."""
        if replicated is None or not replicated.is_newer_than(self.latest):
            return False
        self.latest = replicated
        out.records.append(self.record())
        return True

    def merge_into(self, view: JobView) -> JobView:
        """Put `latest` into a view, so that a wiped coordinator that knows less does not cause it to be freed."""
        replicated = self._state.history.valid_replicated(self.latest)
        return view if view.replicated == replicated else replace(view, replicated=replicated)

    def mark_in_doubt(self, previous: JobView | None, view: JobView) -> None:
        """Keep the step that was being replicated when the coordinator was replaced.

        The new coordinator does not know about that step. Its replication may have completed, and other nodes may have
        freed the previous one. The mark is cleared at the next commit, when all nodes have reported what they know.
        """
        replaced = previous is not None and view.store != previous.store
        for table in self._state.tables.values() if replaced or view.committed is not None else ():
            for slot in table.verified_slots():
                in_progress = replaced and slot.shard is not None and slot.shard.checkpoint == self.in_progress
                slot.in_doubt = view.committed is None and (slot.in_doubt or in_progress)

    def apply_view(self, view: JobView, out: EffectsBuilder) -> None:
        """Start or stop replication as the view requests, and report a failure if a local shard is missing."""
        wanted = view.replicating
        if wanted != self.in_progress and view.token is not None:
            if self.in_progress is not None:
                self._state.failed_replications = (
                    0 if self.in_progress == view.peer else self._state.failed_replications + 1
                )
            self.in_progress, self._failure = wanted, None
            self._reports.clear()
            self._acked.clear()
            shards = self._reporter.local_shards(wanted) if wanted is not None else ()
            out.actions.append(StartReplication(view.token, wanted if shards else None, shards, self.latest))
        if wanted is None or self._failure is not None:
            return
        # Check on every view, because a trainer may have reconnected to a restarted daemon in the meantime.
        for rank, trainer in self._state.trainers.items():
            if trainer.token == view.token and self._state.find_slot(rank, wanted) is None:
                self._failure = (rank, f"node {self._state.node} has no verified shard of this step", 0.0)
                self.send_unacked(out)
                return

    # ------------------------------------------------------------ reports

    def on_copied(self, rank: int, checkpoint: CheckpointId, location: Record, out: EffectsBuilder) -> None:
        """Report that the rank's replicas are verified, and keep the report until the coordinator acknowledges it."""
        slot = self._state.find_slot(rank, checkpoint)
        if checkpoint == self.in_progress and slot is not None and slot.shard is not None:
            self._reports[rank] = self._reporter.stored_report(slot.shard, "peer", location)
            self._acked.discard(rank)
            self._reporter.send([self._reports[rank]], out)

    def on_failed(self, rank: int, checkpoint: CheckpointId, reason: str, pause: float, out: EffectsBuilder) -> None:
        """Report that the rank's shard could not be replicated."""
        if checkpoint == self.in_progress:
            self._failure = (rank, reason, pause)
            self.send_unacked(out)

    def acknowledge(self, rank: int, step: int) -> None:
        """Stop resending the rank's report for `step`."""
        if self.in_progress is not None and step == self.in_progress.step:
            self._acked.add(rank)

    def repeat_after_gap(self, previous: JobView, view: JobView, out: EffectsBuilder) -> None:
        """Report again if views were missed, since the round may have been aborted and retried meanwhile."""
        if view.version > previous.version + 1 and view.committed == view.replicating == self.in_progress:
            self.reset_acks()
            self.send_unacked(out)

    def reset_acks(self) -> None:
        """Mark all reports for resending."""
        self._acked.clear()

    def send_unacked(self, out: EffectsBuilder) -> None:
        """Send the reports and the failure that the coordinator has not acknowledged."""
        token = self._state.token
        if self.in_progress is None or token is None:
            return
        self._reporter.send((report for rank, report in self._reports.items() if rank not in self._acked), out)
        if self._failure is not None:
            self._reporter.send([SendReplicationFailed(token, self.in_progress.step, *self._failure)], out)

    # ------------------------------------------------------------ auxiliary state

    def set_aux_interval(self, every: int) -> None:
        """Replicate the auxiliary state of one in `every` snapshots of the current attempt, or of none if 0."""
        self._aux_interval = {self._state.history.token: every}
        if not every:
            self._aux_steps = ()
            self._mark_aux_slots()

    def replicate_aux_state(self, view: JobView, out: EffectsBuilder) -> None:
        """Start replicating the auxiliary state of the newest committed step if it is due."""
        newest, token = view.committed, view.token
        if self._aux_interval is None or newest is None or token is None or (token, newest) in self._aux_steps:
            return
        every = self._aux_interval.get(token, 1)
        last = next((checkpoint.step for attempt, checkpoint in self._aux_steps if attempt == token), 0)
        is_thinned = every > 1 and newest.epoch == token.epoch
        if not every or (is_thinned and not crosses(last, newest.step, every * view.cadence.every)):
            return
        self._aux_steps = ((token, newest), *self._aux_steps[:1])
        self._mark_aux_slots()
        if shards := self._reporter.local_shards(newest):
            out.actions.append(StartReplication(token, newest, shards, aux_only=True))

    def _mark_aux_slots(self) -> None:
        wanted = {checkpoint for _, checkpoint in self._aux_steps}
        for table in self._state.tables.values():
            for slot in table.verified_slots():
                slot.backs_aux_replicas = slot.shard is not None and slot.shard.checkpoint in wanted
