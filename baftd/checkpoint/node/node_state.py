"""The state that the components of a node's state machine share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, WriterId
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import (
    EffectsBuilder,
    FreeSlot,
)
from baftd.checkpoint.node.slots import (
    Slot,
    SlotTable,
    slot_record,
)

__all__ = ["NodeState", "RegisteredTrainer"]


@dataclass
class RegisteredTrainer:
    """The process that trains a rank on this node, after it has registered its layout."""

    writer: WriterId
    token: FencingToken
    world: int
    tree_digest: bytes
    refusal: tuple[str, bool] | None = None
    """The `reason` and `pending` of the last `RefuseGrant`, or None after a grant."""
    finished: bool = False
    """The process takes no more snapshots."""
    device: bool = False
    """Its copies run asynchronously on an accelerator, so its slots are reserved when they are granted."""
    missed_slot: bool = False
    """It has just lacked a slot. The next `SlotAllocator.reconcile` adds one."""
    new_slot: bool = False
    """A slot was backed since its last `begin`, which may explain a skip that is reported late."""
    unreplicated_misses: int = 0
    """The snapshots that it has missed since replication began to fail repeatedly."""
    starved_ticks: int = 0
    """The number of ticks since it last had a slot to fill."""


class NodeState:
    """The slots and trainers of one job on one node, with the node's knowledge of the coordinator's decisions."""

    def __init__(self, node: str, incarnation: str, history: History, table_class: Callable[[int], SlotTable]) -> None:
        self.node = node
        self.incarnation = incarnation
        self.history = history
        self.view: JobView | None = None
        """The latest view from the coordinator, or None if there has been none since the daemon started."""
        self.tables: dict[int, SlotTable] = {}
        self.trainers: dict[int, RegisteredTrainer] = {}
        """`SlotAllocator` adds and removes them."""
        self.failed_replications = 0
        """The rounds that have ended without success since the last one that succeeded."""
        self.redundant: set[tuple[FencingToken, CheckpointId | None, int]] = set()
        """(attempt, resume checkpoint, rank). See `LeftoverPolicy.mark_redundant`."""
        self._table_class = table_class

    @property
    def token(self) -> FencingToken | None:
        """The job's newest fencing token known to this node."""
        return self.history.token

    def is_redundant(self, rank: int) -> bool:
        """Return True if the current attempt relies on another node's copy of the rank's resume shard."""
        head = self.history.head
        return head is not None and (head.token, head.parent, rank) in self.redundant

    def table(self, rank: int) -> SlotTable:
        """Return the rank's slots, starting an empty table if it has none."""
        if rank not in self.tables:
            self.tables[rank] = self._table_class(rank)
        return self.tables[rank]

    def generation(self, rank: int, slot: int) -> int:
        """Return the slot's generation, or -1 if it does not exist."""
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table else None
        return found.generation if found else -1

    def find_slot(self, rank: int, checkpoint: CheckpointId) -> Slot | None:
        """Return the slot that holds the rank's verified shard of a checkpoint of a known epoch, if any."""
        epoch, table = self.history.find(checkpoint.epoch), self.tables.get(rank)
        return table.find(epoch.token, checkpoint.step) if epoch is not None and table is not None else None

    def granted_slot(self, rank: int, writer: WriterId, slot: int | None, generation: int) -> Slot | None:
        """Return the slot if it is still granted to this writer under this generation."""
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None and slot is not None else None
        if found is None or found.state is not SlotState.FILLING:
            return None
        return found if found.generation == generation and found.writer == writer else None

    def sealed_slot(self, rank: int, slot: int, generation: int) -> Slot | None:
        """Return the slot if it still awaits verification under this generation."""
        table = self.tables.get(rank)
        found = table.slots.get(slot) if table is not None else None
        if found is None or found.state is not SlotState.SEALED:
            return None
        return found if found.generation == generation else None

    def clear(self, rank: int, slot: Slot, out: EffectsBuilder, *, damaged: bool = False) -> None:
        """Discard the slot's contents and free it."""
        quarantined = slot.shard is not None and slot.shard.checkpoint in self.history.quarantined
        if damaged or slot.suspect or quarantined:
            slot.generation += 1  # The trainer must not rely on the bytes that it left in the slot.
        slot.clear()
        out.records.append(slot_record("free", rank, slot))
        out.actions.append(FreeSlot(rank, slot.index, slot.generation))
