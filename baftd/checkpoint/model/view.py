"""The state of a job that the coordinator publishes to its nodes."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from math import inf

from baftd.checkpoint.model.cadence import CadenceProposal, SnapshotCadence
from baftd.checkpoint.model.divergence import Divergence
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, ReplicatedCheckpoint
from baftd.checkpoint.model.metadata import EpochMetadata

__all__ = ["JobView"]


@dataclass(frozen=True)
class JobView:
    """A full snapshot of the job state that nodes need.

    Lost, duplicated or reordered views are harmless: a node ignores a view unless its (store, version) is newer.

    Every rank keeps its own shard of both `replicated` and `replicating`, because a replica restores only its own rank.

    Attributes:
        store: The coordinator instance ID.
        lineage: The head epoch and its ancestors, newest first.
        committed: The newest checkpoint committed in memory: a step of the head epoch, or its resume checkpoint.
        durable: The newest checkpoint in the lineage that the coordinator has seen written, or that `baftd restore`
            has selected in the durable tier. After another rollback or a lost history, that tier can hold a newer one.
        aborted: Aborted steps of the head epoch that some rank still holds.
        persist: The steps to write to the durable tier.
        replicated: The newest checkpoint in the lineage that is replicated to other nodes.
        replicating: The checkpoint being replicated: a step of the head epoch, or its resume checkpoint.
    """

    store: str
    version: int
    lineage: tuple[EpochMetadata, ...]
    committed: CheckpointId | None
    durable: CheckpointId | None
    aborted: tuple[int, ...]
    persist: tuple[int, ...]
    quarantined: tuple[CheckpointId, ...]
    cadence: SnapshotCadence
    finished: bool = False
    replicated: ReplicatedCheckpoint | None = None
    replicating: CheckpointId | None = None
    cadence_by: CadenceProposal | None = None
    """The proposal that determines the schedule, with the node and rank that need it. None if there is no proposal."""
    persist_epoch: int = 0
    """The epoch that has saved the step in `persist`. With 0, that is the head epoch or its resume checkpoint."""
    left_out: str = ""
    """If set, `replicated` lacks the replicas of some nodes, which only the durable tier protects. It names one of them
    and the reason. See `baftd.daemon.replication.bypass`.
    """
    damaged_durable: tuple[CheckpointId, ...] = ()
    """See `History.damaged_durable`. It can include `durable`. Nodes do not store it, because a quarantine can end."""

    @property
    def token(self) -> FencingToken | None:
        """The job's current token, or None before its first epoch."""
        return self.lineage[0].token if self.lineage else None

    @cached_property
    def persisting(self) -> frozenset[CheckpointId]:
        """The checkpoints that `persist` refers to. One of them may be the resume checkpoint, or precede it."""
        if self.persist_epoch:
            return frozenset(CheckpointId(self.persist_epoch, step) for step in self.persist)
        return frozenset(self.lineage[0].checkpoint_at(step) for step in self.persist) if self.lineage else frozenset()

    @property
    def peer(self) -> CheckpointId | None:
        """The newest checkpoint in the lineage that is replicated to other nodes."""
        return None if self.replicated is None else self.replicated.checkpoint

    @property
    def is_replicated_by_current_attempt(self) -> bool:
        """True if the current attempt made the replicas. Those of an earlier attempt may have been on lost nodes."""
        return (
            self.replicated is not None and self.token is not None and self.replicated.attempt_epoch == self.token.epoch
        )

    def is_self_contained(self, *, nodes: int) -> bool:
        """Return True if the current attempt, which runs on `nodes` nodes, relies on the memory of no others."""
        needed = (self.last_finite, *self.persisting)
        is_own = all(one is not None and one.epoch == self.lineage[0].token.epoch for one in needed)
        return is_own and (nodes == 1 or self.replicated is None or self.is_replicated_by_current_attempt)

    @cached_property
    def restored(self) -> CheckpointId | None:
        """The resume checkpoint, which is pinned until the head epoch commits its own step. None if there is none."""
        return None if not self.lineage or self.has_own_commit else self.lineage[0].parent

    @cached_property
    def last_finite(self) -> CheckpointId | None:
        """The newest checkpoint in memory that the head epoch has not marked as diverged."""
        if self.committed is None or not self.lineage:
            return self.restored
        mark = self.lineage[0].divergence(self.committed.step)
        return self.committed if mark is None else mark.last_finite

    @cached_property
    def bad_statistics(self) -> Divergence | None:
        """The note about normalization statistics that have turned NaN in the lineage and have not recovered."""
        last_step = inf
        for epoch in self.lineage:
            for mark in reversed(epoch.divergences):
                if mark.statistics is not None and mark.start <= last_step:
                    return mark if mark.statistics else None
            last_step = 0 if epoch.parent is None else epoch.parent.step
        return None

    @cached_property
    def last_clean(self) -> CheckpointId | None:
        """The checkpoint from before `bad_statistics`, as long as only memory can keep it."""
        return None if self.bad_statistics is None or self.durable is not None else self.bad_statistics.last_finite

    @cached_property
    def has_own_commit(self) -> bool:
        """True if the head epoch has committed its own step in any tier."""
        head = self.lineage[0].token.epoch if self.lineage else 0
        return any(c is not None and c.epoch == head for c in (self.committed, self.durable))
