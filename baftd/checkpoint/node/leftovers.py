"""Select what a job gives up when memory that it cannot do without does not fit.

Slots, replicas and parity of an earlier placement or layout are normally freed by the next commit in their tier. If
that commit needs their memory, they go first, the least valuable before the others and no more than necessary. One
copy of every shard of the newest checkpoint always stays.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from enum import Enum, IntEnum
from typing import Literal, NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.node_state import NodeState
from baftd.checkpoint.node.reporter import NodeReporter
from baftd.checkpoint.node.slots import Disposition, Slot
from baftd.checkpoint.redundancy.parity import ParityBlock
from baftd.checkpoint.redundancy.replica_budget import ReplicaBudget

__all__ = ["Buffer", "LeftoverPolicy", "Loss", "Purpose"]


class Loss(IntEnum):
    """What the job loses with a buffer, in the order of eviction."""

    NOTHING = 0
    OLDER_STEP = 1
    """A step that a newer complete one supersedes."""
    DUPLICATE = 2
    """A shard that is verified in a slot of another node. Replicas and parity of its step may rely on it."""
    UNDO = 3
    """The step that a rollback abandoned."""
    REDUNDANCY = 4
    """The newest replicated step, and with it the protection against a node loss until the next replication."""
    DURABLE = 5
    """A resume checkpoint of another world size that all ranks have loaded. A restart reads the durable copy."""


class Purpose(Enum):
    """What the memory is needed for."""

    RESTORE = "restore"
    SNAPSHOT = "snapshot"
    REPLICA = "replica"
    REBALANCE = "rebalance"
    """A replica or parity on a node that stood in for another, and holds more than its share of the replicated step."""


class Buffer(NamedTuple):
    """A file in a job's shared memory.

    Attributes:
        rank: The rank whose shard it holds, or -1 for parity.
        checkpoint: The contents of a replica or parity buffer, if they are complete.
        attempt_epoch: The last attempt that is known to have asked for those contents.
    """

    kind: Literal["slot", "replica", "parity"]
    rank: int
    number: int
    nbytes: int
    checkpoint: CheckpointId | None = None
    attempt_epoch: int = 0


class LeftoverPolicy:
    """Ranks the buffers of one job on one node. Frees nothing itself."""

    def __init__(self, state: NodeState, reporter: NodeReporter) -> None:
        self._state = state
        self._reporter = reporter
        self._budget = state.history.token, ReplicaBudget()
        self.restore_evicts_replicated: FencingToken | None = None
        """The attempt whose restore does not fit unless it gives up the replicated step."""
        self.slots_evict_replicas: FencingToken | None = None
        """The attempt whose slots leave too little memory for replicas."""

    @property
    def budget(self) -> ReplicaBudget:
        """The claims of other nodes on this node's memory in the current attempt."""
        if self._budget[0] != self._state.history.token:
            self._budget = self._state.history.token, ReplicaBudget()
        return self._budget[1]

    def mark_redundant(self, ranks: Iterable[int]) -> None:
        """Record the ranks whose shards of the resume checkpoint the restore has verified, and keeps, elsewhere."""
        head = self._state.history.head
        self._state.redundant = {(head.token, head.parent, rank) for rank in ranks} if head is not None else set()

    def is_redundant(self, rank: int) -> bool:
        """Return True if the restore must not rely on the rank's slot on this node."""
        return self._state.is_redundant(rank)

    def is_duplicate(self, shard: ShardMetadata) -> bool:
        """Return True if this is a shard of the resume checkpoint for which another node is responsible."""
        head, view = self._state.history.head, self._state.view
        if head is None or view is None or shard.checkpoint != head.parent:
            return False
        # With an unchanged world size, a commit shows that every rank has loaded its shard on its own node.
        is_placed = view.committed is not None and shard.world == head.world
        is_local = shard.rank in self._state.trainers or self._reporter.is_responsible_for(shard.rank, shard.checkpoint)
        return self.is_redundant(shard.rank) or (is_placed and not is_local)

    def slots_for_first_commit(self, rank: int, reusable: Collection[int]) -> int:
        """Return how many slots a rank needs for one snapshot, given that some of `reusable` hold other steps."""
        history, view, table = self._state.history, self._state.view, self._state.table(rank)
        kept = (slot for slot in table.verified_slots() if table.disposition(slot, history, view) is Disposition.KEEP)
        return 1 + sum(slot.index in reusable for slot in kept)

    def replica_purpose(self, held: Iterable[ShardMetadata], share: int) -> Purpose:
        """Return the purpose of a new replica on a node that has the replicas `held`, and should have `share` ranks."""
        view = self._state.view
        ranks = {shard.rank for shard in held if view is not None and shard.checkpoint == view.peer}
        return Purpose.REBALANCE if len(ranks) > share else Purpose.REPLICA

    @staticmethod
    def parity_purpose(held: Iterable[ParityBlock], group: Collection[str]) -> Purpose:
        """Return the purpose of new parity for `group`. The parity of a smaller group is larger."""
        return Purpose.REBALANCE if any(len(block.group) < len(group) for block in held) else Purpose.REPLICA

    def select(
        self, buffers: Iterable[Buffer], missing: int, purpose: Purpose, running: Collection[int]
    ) -> dict[Buffer, Loss]:
        """Return the buffers to free for `missing` bytes, or none if all that may go would not be enough.

        Args:
            buffers: All slots, and the replica and parity buffers that nobody reads or writes.
            running: The ranks that have a process on this node.
        """
        view = self._state.view
        if view is None or view.token is None:
            return {}
        # A restore may have to fall back to the replicated step. The first commit frees the abandoned one anyway.
        fallback = None if self.restore_evicts_replicated == view.token else Loss.REDUNDANCY
        spared = {Purpose.RESTORE: fallback, Purpose.SNAPSHOT: None}.get(purpose, Loss.UNDO)
        losses = {
            buffer: loss
            for buffer in buffers
            if buffer.nbytes and (loss := self._loss(buffer, view, purpose, running)) is not None and loss is not spared
        }
        selected: dict[Buffer, Loss] = {}
        for buffer in sorted(losses, key=lambda buffer: (losses[buffer], -buffer.nbytes)):
            selected[buffer] = losses[buffer]
            missing -= buffer.nbytes
            if missing <= 0:
                return selected
        return {}

    @staticmethod
    def needs_all_ranks(losses: Iterable[Loss], purpose: Purpose) -> bool:
        """Return True if the caller must first confirm that every rank is running.

        After a node loss, these buffers may be all that is left of its shards, and no commit is going to replace them.
        """
        return purpose is not Purpose.RESTORE and bool({Loss.DUPLICATE, Loss.REDUNDANCY, Loss.DURABLE} & {*losses})

    def _loss(self, buffer: Buffer, view: JobView, purpose: Purpose, running: Collection[int]) -> Loss | None:
        """Return what freeing the buffer costs, or None if it must stay."""
        if buffer.kind != "slot":
            return self._replica_loss(buffer, view, purpose)
        table = self._state.tables.get(buffer.rank)
        slot = table.slots.get(buffer.number) if table is not None else None
        if slot is None or not slot.is_backed or slot.persisting or slot.sending or slot.reserved_for is not None:
            return None
        if buffer.rank in self._state.trainers and not slot.retired:
            return None  # The rank's pool manages it.
        if slot.state is SlotState.FREE:  # Once a rank has loaded, it is about to register for its empty slots.
            return None if buffer.rank in running and purpose is not Purpose.RESTORE else Loss.NOTHING
        return self._shard_loss(slot, view, is_local=buffer.rank in running)

    def _shard_loss(self, slot: Slot, view: JobView, *, is_local: bool) -> Loss | None:
        shard, history = slot.shard, self._state.history
        if slot.state is not SlotState.VERIFIED or shard is None or shard.token.epoch > history.epoch:
            return None
        if not history.in_lineage(shard.token, shard.step):
            return Loss.UNDO if slot.undo else Loss.NOTHING
        if shard.token == view.token and not slot.retired:
            return None  # Its trainer has died, or is about to reconnect to a restarted daemon.
        if self.is_duplicate(shard) and (not is_local or self.is_redundant(shard.rank)):
            return Loss.DUPLICATE
        if shard.checkpoint in view.persisting or slot.in_doubt:
            return None
        if shard.checkpoint == view.committed == view.durable and shard.world != view.lineage[0].world:
            return Loss.DURABLE
        return self._step_loss(shard.checkpoint, view)

    def _replica_loss(self, buffer: Buffer, view: JobView, purpose: Purpose) -> Loss | None:
        checkpoint, history = buffer.checkpoint, self._state.history
        if checkpoint is not None and checkpoint.epoch > history.epoch:
            return None
        if checkpoint is None or history.is_abandoned(checkpoint):
            return Loss.NOTHING
        if purpose is Purpose.SNAPSHOT and self.slots_evict_replicas == view.token and view.committed is not None:
            return Loss.REDUNDANCY if checkpoint in (view.peer, view.replicating) else Loss.DUPLICATE
        if history.epoch in (checkpoint.epoch, buffer.attempt_epoch):
            if checkpoint == view.peer and purpose is Purpose.SNAPSHOT and self.budget.granted(view.peer):
                return Loss.REDUNDANCY  # A state that grows takes back the memory of optional replicas.
            if checkpoint == view.peer and purpose is not Purpose.REBALANCE:
                return None
        elif checkpoint == view.committed:  # An earlier attempt placed it here, and all shards are in slots again.
            is_needed = checkpoint == view.peer and not view.is_replicated_by_current_attempt
            return Loss.REDUNDANCY if is_needed else Loss.DUPLICATE
        return self._step_loss(checkpoint, view)

    def _step_loss(self, checkpoint: CheckpointId, view: JobView) -> Loss | None:
        newest = view.committed or view.restored
        if newest is None or checkpoint >= newest or checkpoint in (view.last_finite, view.replicating):
            return None
        return Loss.REDUNDANCY if checkpoint == view.peer else Loss.OLDER_STEP
