"""A node's part in making a step durable: the writes it has started and the results it must report."""

from __future__ import annotations

from collections.abc import Iterator

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Record
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    CancelPersist,
    EffectsBuilder,
    SendPersistFailed,
    StartPersist,
)
from baftd.checkpoint.node.node_state import NodeState
from baftd.checkpoint.node.reporter import NodeReporter

__all__ = ["NodeDurableWrites"]


class NodeDurableWrites:
    """Durable writes of one job on one node, by (rank, step)."""

    def __init__(self, state: NodeState, reporter: NodeReporter) -> None:
        self._state = state
        self._reporter = reporter
        self._reports: dict[tuple[int, int], ShardReport] = {}
        self._acked: set[tuple[int, int]] = set()
        self._failures: dict[tuple[int, int], str] = {}
        self._canceled: set[tuple[int, CheckpointId]] = set()
        """Writes that were told to stop, and are still running."""

    def clear(self) -> None:
        """Discard all results because a new attempt has started."""
        self._reports.clear()
        self._acked.clear()
        self._failures.clear()

    def apply_view(self, view: JobView, out: EffectsBuilder) -> None:
        """Start the writes that the view requests, cancel the others, and report the shards that are missing."""
        wanted = set(view.persist)
        for key in [key for key in self._reports if key[1] not in wanted]:
            del self._reports[key]
            self._acked.discard(key)
        self._failures = {key: reason for key, reason in self._failures.items() if key[1] in wanted}
        tables = self._state.tables
        is_writing = any(slot.persisting for table in tables.values() for slot in table.slots.values())
        if not (view.persisting or is_writing):  # as at most snapshots
            return
        for rank, table in tables.items():
            for slot in table.verified_slots():
                assert slot.shard is not None
                shard = slot.shard
                requested = shard.checkpoint in view.persisting and self._reporter.is_responsible_for(
                    rank, shard.checkpoint
                )
                if slot.persisting and not requested:
                    self._canceled.add((rank, shard.checkpoint))
                    out.actions.append(CancelPersist(rank, shard.checkpoint))
                elif requested and not slot.persisting and not self._has_result(rank, shard.step):
                    assert view.token is not None
                    slot.persisting = True
                    out.actions.append(StartPersist(rank, slot.index, slot.generation, shard, view.token))
        for rank, trainer in self._state.trainers.items():
            for checkpoint in view.persisting:
                step = checkpoint.step
                if trainer.token != view.token or self._has_result(rank, step):
                    continue
                # `SlotTable.live_steps` would miss a step that is superseded in memory but still held by its write.
                if not any(s.shard is not None and s.shard.checkpoint == checkpoint for s in self._state.table(rank)):
                    self._fail(rank, step, f"node {self._state.node} has no verified shard of this step", out)

    def on_written(self, rank: int, checkpoint: CheckpointId, location: Record, out: EffectsBuilder) -> None:
        """Report a complete write, and keep the report until the coordinator no longer requests the step."""
        shard = self._end_write(rank, checkpoint)
        if shard is not None and self._is_requested(checkpoint) and self._state.token is not None:
            report = self._reports[shard.rank, shard.step] = self._reporter.stored_report(shard, "durable", location)
            self._reporter.send([report], out)

    def on_failed(self, rank: int, checkpoint: CheckpointId, reason: str, out: EffectsBuilder) -> None:
        """Report a write that failed. Restart a canceled one if a new coordinator or attempt has requested it since."""
        was_canceled = (rank, checkpoint) in self._canceled
        if self._end_write(rank, checkpoint) is None or not self._is_requested(checkpoint):
            return
        if was_canceled and self._state.view is not None:
            self.apply_view(self._state.view, out)
        else:
            self._fail(rank, checkpoint.step, reason, out)

    def _end_write(self, rank: int, checkpoint: CheckpointId) -> ShardMetadata | None:
        """Release the slot that a write was reading and return its shard, or None if there is no such write."""
        self._canceled.discard((rank, checkpoint))
        for slot in self._state.tables.get(rank) or ():
            if slot.persisting and slot.shard is not None and slot.shard.checkpoint == checkpoint:
                slot.persisting = False
                return slot.shard
        return None

    def _is_requested(self, checkpoint: CheckpointId) -> bool:
        return self._state.view is not None and checkpoint in self._state.view.persisting

    def _has_result(self, rank: int, step: int) -> bool:
        return (rank, step) in self._reports or (rank, step) in self._failures

    def _fail(self, rank: int, step: int, reason: str, out: EffectsBuilder) -> None:
        self._failures[rank, step] = reason
        if self._state.token is not None:
            self._reporter.send([SendPersistFailed(self._state.token, step, rank, reason)], out)

    def acknowledge(self, rank: int, step: int) -> None:
        """Stop resending the rank's report for `step`."""
        if (rank, step) in self._reports:
            self._acked.add((rank, step))

    def reset_acks(self) -> None:
        """Mark all reports for resending."""
        self._acked.clear()

    def unacked(self, token: FencingToken) -> Iterator[ShardReport | SendPersistFailed]:
        """Yield the reports and failures that the coordinator has not acknowledged."""
        yield from (report for key, report in self._reports.items() if key not in self._acked)
        for (rank, step), reason in self._failures.items():
            yield SendPersistFailed(token, step, rank, reason)

    def results_to_repeat(self, previous: JobView, view: JobView) -> Iterator[ShardReport | SendPersistFailed]:
        """Yield the results that the coordinator may have discarded between two views of one attempt.

        It can abort a write and select the same step again, which looks like a write that is still pending. Without
        the results it would wait forever. A node that has not failed can overlook that only by missing a view.
        """
        if view.token is None or not view.persist or view.persist != previous.persist:
            return
        if self._failures or view.version > previous.version + 1:
            self.reset_acks()
            yield from self.unacked(view.token)
