"""Which nodes have had ranks of a job, and so may hold its shards.

Many jobs and spares can share one Redis. A node that does not answer must delay a restore only if it may have a part
of the step to resume from. The coordinator therefore lists the nodes of each attempt before they load or report a
shard. The list is lost with the coordinator's data, so it also records from which fencing epoch on it is complete.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from baftd.checkpoint.model.view import JobView


@dataclass(frozen=True)
class Participants:
    """The nodes that have had ranks of a job.

    Attributes:
        last_epochs: The newest fencing epoch in which each has had any.
        complete_from: The first epoch from which no node is missing, or None if that is true of no epoch.
    """

    last_epochs: Mapping[str, int] = field(default_factory=dict)
    complete_from: int | None = None

    def may_include(self, node: str, since: int) -> bool:
        """Return False only if the node is known to have had no ranks in the fencing epoch `since` or a later one."""
        if self.complete_from is None or since < self.complete_from:
            return True
        return self.last_epochs.get(node, 0) >= since


def oldest_epoch_in_memory(view: JobView) -> int:
    """Return the oldest fencing epoch of the steps that the job keeps in memory. The job must have an epoch."""
    kept = (view.committed, view.last_finite, view.peer, view.restored)
    return min([view.lineage[0].token.epoch, *(checkpoint.epoch for checkpoint in kept if checkpoint is not None)])


def epoch_of_durable_step(view: JobView) -> int:
    """Return the fencing epoch of the newest durable step, or else of the step from which the job has resumed."""
    head = view.lineage[0]
    checkpoint = view.durable or head.parent
    return head.token.epoch if checkpoint is None else checkpoint.epoch
