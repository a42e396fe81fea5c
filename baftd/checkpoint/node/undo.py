"""Keep the checkpoint that a rollback abandoned, so that the rollback can be undone until its memory is needed."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.node.commands import (
    EffectsBuilder,
)
from baftd.checkpoint.node.slots import (
    slot_record,
)
from baftd.checkpoint.node.state import NodeState

__all__ = ["keep_for_undo"]


def keep_for_undo(state: NodeState, newest: CheckpointId | None, out: EffectsBuilder) -> None:
    """Mark the previous epoch's newest checkpoint if the current epoch has abandoned it.

    One checkpoint is marked at a time: after consecutive rollbacks, the one that was trained last.
    """
    if newest is None or not state.history.is_abandoned(newest):
        return
    verified = [
        (rank, slot, slot.shard.checkpoint)
        for rank, table in state.tables.items()
        for slot in table.verified_slots()
        if slot.shard is not None
    ]
    keep = max([newest, *(checkpoint for _, slot, checkpoint in verified if slot.undo)])
    for rank, slot, checkpoint in verified:
        if slot.undo != (checkpoint == keep):
            slot.undo = checkpoint == keep
            out.records.append(slot_record("verified", rank, slot))
