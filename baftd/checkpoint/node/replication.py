"""A node's part in replicating its ranks' shards to other nodes.

The coordinator selects one step at a time (`JobView.replicating`). The node replicates its shards of that step and
reports success or failure for each rank until the coordinator acknowledges it.

Where other nodes hold the same tensors, the auxiliary state of each committed step is replicated as well, concurrently
with any other transfer. The coordinator does not track those replicas: all nodes see the same commits and select the
same steps, and a restore determines which step is complete.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace

from baftd.checkpoint.model.cadence import crosses
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Record, replicated_journal_entry
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    EffectsBuilder,
    SendReplicationFailed,
    StartReplication,
)
from baftd.checkpoint.node.slots import SlotTable

__all__ = ["NodeReplication"]

_ShardLookup = Callable[[CheckpointId], tuple[ShardMetadata, ...]]
"""Returns the verified shards of a checkpoint that this node is responsible for."""


class NodeReplication:
    """Replication state of one job on one node. Owned by the node state machine, whose history and tables it shares."""

    def __init__(self, history: History, tables: Mapping[int, SlotTable]) -> None:
        self._history = history
        self._tables = tables
        self.in_progress: CheckpointId | None = None
        """The checkpoint that is being replicated."""
        self.failure: tuple[int, str, float] | None = None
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
        replicated = self._history.valid_replicated(self.latest)
        return view if view.replicated == replicated else replace(view, replicated=replicated)

    def mark_in_doubt(self, previous: JobView | None, view: JobView) -> None:
        """Keep the step that was being replicated when the coordinator was replaced.

        The new coordinator does not know about that step. Its replication may have completed, and other nodes may have
        freed the previous one. The mark is cleared at the next commit, when all nodes have reported what they know.
        """
        replaced = previous is not None and view.store != previous.store
        for table in self._tables.values() if replaced or view.committed is not None else ():
            for slot in table.verified_slots():
                in_progress = replaced and slot.shard is not None and slot.shard.checkpoint == self.in_progress
                slot.in_doubt = view.committed is None and (slot.in_doubt or in_progress)

    def apply_view(self, view: JobView, local_shards: _ShardLookup, out: EffectsBuilder) -> None:
        """Start or stop replication as the coordinator's view requests."""
        wanted = view.replicating
        if wanted != self.in_progress and view.token is not None:
            self.in_progress, self.failure = wanted, None
            self._reports.clear()
            self._acked.clear()
            shards = local_shards(wanted) if wanted is not None else ()
            out.actions.append(StartReplication(view.token, wanted if shards else None, shards, self.latest))

    # ------------------------------------------------------------ reports

    def add_report(self, report: ShardReport) -> None:
        """Keep a rank's success report until the coordinator acknowledges it."""
        self._reports[report.shard.rank] = report
        self._acked.discard(report.shard.rank)

    def acknowledge(self, rank: int, step: int) -> None:
        """Stop resending the rank's report for `step`."""
        if self.in_progress is not None and step == self.in_progress.step:
            self._acked.add(rank)

    def reset_acks(self) -> None:
        """Mark all reports for resending."""
        self._acked.clear()

    def unacked(self, token: FencingToken) -> Iterator[ShardReport | SendReplicationFailed]:
        """Yield the reports and the failure that the coordinator has not acknowledged."""
        if self.in_progress is None:
            return
        yield from (report for rank, report in self._reports.items() if rank not in self._acked)
        if self.failure is not None:
            yield SendReplicationFailed(token, self.in_progress.step, *self.failure)

    # ------------------------------------------------------------ auxiliary state

    def set_aux_interval(self, every: int) -> None:
        """Replicate the auxiliary state of one in `every` snapshots of the current attempt, or of none if 0."""
        self._aux_interval = {self._history.token: every}
        if not every:
            self._aux_steps = ()
            self._mark_aux_slots()

    def replicate_aux_state(self, view: JobView, local_shards: _ShardLookup, out: EffectsBuilder) -> None:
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
        if shards := local_shards(newest):
            out.actions.append(StartReplication(token, newest, shards, aux_only=True))

    def _mark_aux_slots(self) -> None:
        wanted = {checkpoint for _, checkpoint in self._aux_steps}
        for table in self._tables.values():
            for slot in table.verified_slots():
                slot.backs_aux_replicas = slot.shard is not None and slot.shard.checkpoint in wanted
