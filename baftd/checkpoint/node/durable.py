"""A node's part in making a step durable: the writes it has started and the results it must report."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.reports import ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    CancelPersist,
    EffectsBuilder,
    SendPersistFailed,
    StartPersist,
)
from baftd.checkpoint.node.slots import SlotTable

__all__ = ["NodeDurableWrites"]


class NodeDurableWrites:
    """Durable writes of one job on one node, by (rank, step). Shares the slot tables of the state machine."""

    def __init__(self, tables: Mapping[int, SlotTable]) -> None:
        self._tables = tables
        self._reports: dict[tuple[int, int], ShardReport] = {}
        self._acked: set[tuple[int, int]] = set()
        self._failures: dict[tuple[int, int], str] = {}

    def clear(self) -> None:
        """Discard all results because a new attempt has started."""
        self._reports.clear()
        self._acked.clear()
        self._failures.clear()

    def apply_view(
        self, view: JobView, is_responsible: Callable[[int, CheckpointId], bool], out: EffectsBuilder
    ) -> None:
        """Start the writes that the view requests, cancel the others and discard their results."""
        wanted = set(view.persist)
        for key in [key for key in self._reports if key[1] not in wanted]:
            del self._reports[key]
            self._acked.discard(key)
        self._failures = {key: reason for key, reason in self._failures.items() if key[1] in wanted}
        for rank, table in self._tables.items():
            for slot in table.verified_slots():
                assert slot.shard is not None
                shard = slot.shard
                requested = shard.checkpoint in view.persisting and is_responsible(rank, shard.checkpoint)
                if slot.persisting and not requested:
                    out.actions.append(CancelPersist(rank, shard.checkpoint))
                elif requested and not slot.persisting and not self.has_result(rank, shard.step):
                    assert view.token is not None
                    slot.persisting = True
                    out.actions.append(StartPersist(rank, slot.index, slot.generation, shard, view.token))

    def end_write(self, rank: int, checkpoint: CheckpointId) -> ShardMetadata | None:
        """Release the slot that a write was reading and return its shard, or None if there is no such write."""
        for slot in self._tables.get(rank) or ():
            if slot.persisting and slot.shard is not None and slot.shard.checkpoint == checkpoint:
                slot.persisting = False
                return slot.shard
        return None

    def has_result(self, rank: int, step: int) -> bool:
        """Return True if the rank's write of `step` has succeeded or failed."""
        return (rank, step) in self._reports or (rank, step) in self._failures

    def add_report(self, report: ShardReport) -> None:
        """Keep a success report until the coordinator no longer requests the step."""
        self._reports[(report.shard.rank, report.shard.step)] = report

    def add_failure(self, rank: int, step: int, reason: str) -> None:
        """Keep a failure until the coordinator no longer requests the step."""
        self._failures[(rank, step)] = reason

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
