"""Variants that each violate one replication rule. See `broken`.

Rules that random runs rarely exercise are covered by `tests/checkpoint/node/test_replication.py`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.model.records import Effects, Record
from baftd.checkpoint.model.reports import ShardReport, Verdict
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.machine import NodeStateMachine
from baftd.checkpoint.node.replication import NodeReplication
from baftd.checkpoint.node.slots import DispositionReason, Lineage, Slot, SlotTable
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS

__all__ = [
    "CopiedIsFree",
    "CopiesByStepNumber",
    "CopiesOfTheGone",
    "CopyingIsFree",
    "DeadIsFree",
    "FailedCopiesUnheard",
    "KeepersUntold",
    "NobodyTeaches",
    "SomeCopies",
    "oldest_place",
    "soon_left",
]


class CopiedIsFree(SlotTable):
    """A rank's own shard of the newest copied step goes: others hold it."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        return DispositionReason.SUPERSEDED if found is DispositionReason.COPIED else found


class CopyingIsFree(SlotTable):
    """So does that of the step that is being copied."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        return DispositionReason.SUPERSEDED if found is DispositionReason.COPYING else found


class DeadIsFree(SlotTable):
    """What was superseded before the coordinator came back is free, copied or not."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        if (
            found in (DispositionReason.COPIED, DispositionReason.COPYING)
            and slot.shard is not None
            and view is not None
        ):
            judged = self.reason_from_view(slot.shard, slot, lineage, view)
            return judged if judged is DispositionReason.DEAD else found
        return found


class KeepersUntold(NodeStateMachine):
    """Who keeps copies goes by what it has heard itself."""

    def learn_replicated(self, replicated: ReplicatedCheckpoint | None) -> Any:
        return Effects()


class _TrustsView(NodeReplication):
    def merge_into(self, view: JobView) -> JobView:
        return view


class NobodyTeaches(NodeStateMachine):
    """A coordinator that was wiped is not told which step has copies."""

    replication_class = _TrustsView

    def inventory(self) -> ShardInventory:
        return replace(super().inventory(), copied=None)


class SomeCopies(JobCoordinator):
    """A step is safe when the copies of all ranks but one are."""

    def _on_peer_report(
        self, report: ShardReport, records: list[Record], events: list[Any], now: float
    ) -> tuple[Verdict, str]:
        if report.shard.checkpoint == self._peer.in_progress and self._world > 1:
            missing = set(range(self._world)) - set(self._peer.reporters) - {report.shard.rank}
            if len(missing) == 1:
                self._peer.reporters[missing.pop()] = (report.node, report.incarnation)
        return super()._on_peer_report(report, records, events, now)


class CopiesOfTheGone(JobCoordinator):
    """The word of a node counts when its memory is gone."""

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[Any]:
        copied = dict(self._peer.reporters)
        found = super()._withdraw(node, incarnation, reason)
        self._peer.reporters = copied
        return found


class CopiesByStepNumber(JobCoordinator):
    """Copies of one step count for the one that is being copied."""

    def _on_peer_report(
        self, report: ShardReport, records: list[Record], events: list[Any], now: float
    ) -> tuple[Verdict, str]:
        if self._peer.in_progress is not None:
            report = replace(report, shard=replace(report.shard, step=self._peer.in_progress.step))
        return super()._on_peer_report(report, records, events, now)


class FailedCopiesUnheard(JobCoordinator):
    """A step whose copies find no place is waited for."""

    def copy_failed(self, token: FencingToken, step: int, rank: int, reason: str, pause: float, now: float) -> Any:
        return Effects()


def oldest_place(
    held: Mapping[int, CheckpointId], busy: Collection[int], safe: CheckpointId | None, history: History
) -> int | None:
    """A new copy goes where the oldest one lies, whether that is the last whole one of a rank or not."""
    return None if busy else min(range(NUM_BUFFERS), key=lambda place: held.get(place, CheckpointId(0, 0)))


def soon_left(held: Collection[CheckpointId], safe: CheckpointId | None) -> bool:
    """Copies go when anything newer is committed at all."""
    return safe is not None and any(checkpoint < safe for checkpoint in held)
