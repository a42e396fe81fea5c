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
    "CopyingIsFree",
    "CountsLostNodes",
    "DeadIsFree",
    "HoldersNotNotified",
    "IgnoresReplicationFailure",
    "ReplicatedStepNotReported",
    "SomeCopies",
    "obsolete_too_early",
    "oldest_buffer",
]


class CopiedIsFree(SlotTable):
    """Frees a rank's own shard of the newest replicated step."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        return DispositionReason.SUPERSEDED if found is DispositionReason.COPIED else found


class CopyingIsFree(SlotTable):
    """Frees a rank's own shard of the step that is being replicated."""

    def reason(self, slot: Slot, lineage: Lineage, view: JobView | None) -> DispositionReason:
        found = super().reason(slot, lineage, view)
        return DispositionReason.SUPERSEDED if found is DispositionReason.COPYING else found


class DeadIsFree(SlotTable):
    """Frees a step that was superseded before the coordinator restarted, even if it is replicated."""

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


class HoldersNotNotified(NodeStateMachine):
    """As a replica holder, ignores the newest replicated step that the sender reports."""

    def learn_replicated(self, replicated: ReplicatedCheckpoint | None) -> Any:
        return Effects()


class _TrustsView(NodeReplication):
    def merge_into(self, view: JobView) -> JobView:
        return view


class ReplicatedStepNotReported(NodeStateMachine):
    """Does not report the replicated step to a wiped coordinator."""

    replication_class = _TrustsView

    def inventory(self) -> ShardInventory:
        return replace(super().inventory(), copied=None)


class SomeCopies(JobCoordinator):
    """Counts a step as replicated while one rank's peer replica is missing."""

    def _on_peer_report(
        self, report: ShardReport, records: list[Record], events: list[Any], now: float
    ) -> tuple[Verdict, str]:
        if report.shard.checkpoint == self._peer.in_progress and self._world > 1:
            missing = set(range(self._world)) - set(self._peer.reporters) - {report.shard.rank}
            if len(missing) == 1:
                self._peer.reporters[missing.pop()] = (report.node, report.incarnation)
        return super()._on_peer_report(report, records, events, now)


class CountsLostNodes(JobCoordinator):
    """Counts the replication reports of a node that has lost its memory."""

    def _withdraw(self, node: str, incarnation: str, reason: str) -> list[Any]:
        copied = dict(self._peer.reporters)
        found = super()._withdraw(node, incarnation, reason)
        self._peer.reporters = copied
        return found


class CopiesByStepNumber(JobCoordinator):
    """Counts peer replicas of any step toward the step that is being replicated."""

    def _on_peer_report(
        self, report: ShardReport, records: list[Record], events: list[Any], now: float
    ) -> tuple[Verdict, str]:
        if self._peer.in_progress is not None:
            report = replace(report, shard=replace(report.shard, step=self._peer.in_progress.step))
        return super()._on_peer_report(report, records, events, now)


class IgnoresReplicationFailure(JobCoordinator):
    """Keeps waiting for a step whose replication has failed."""

    def copy_failed(self, token: FencingToken, step: int, rank: int, reason: str, pause: float, now: float) -> Any:
        return Effects()


def oldest_buffer(
    held: Mapping[int, CheckpointId], busy: Collection[int], safe: CheckpointId | None, history: History
) -> int | None:
    """Overwrite the oldest peer replica, even if it is the rank's last usable one."""
    return None if busy else min(range(NUM_BUFFERS), key=lambda place: held.get(place, CheckpointId(0, 0)))


def obsolete_too_early(held: Collection[CheckpointId], safe: CheckpointId | None) -> bool:
    """Free all of a rank's peer replicas as soon as any one of them is superseded."""
    return safe is not None and any(checkpoint < safe for checkpoint in held)
