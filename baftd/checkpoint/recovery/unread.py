"""Decide which durable checkpoints a restore has to read, so that it plans as if it had read all of them."""

from __future__ import annotations

from collections.abc import Sequence

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.recovery.planner import newest_restorable, restorable


def find_unread(inventories: Sequence[ShardInventory]) -> set[CheckpointId]:
    """Return the durable checkpoints that exist, but whose shards some inventory lacks."""
    return {checkpoint for inventory in inventories for checkpoint in inventory.unread}


def next_to_read(history: History, inventories: Sequence[ShardInventory], at_most: int | None) -> set[CheckpointId]:
    """Return unread checkpoints that could change the plan up to step `at_most`, or its explanation.

    Read them and ask again, until none is left. They come newest first, because each may make the others irrelevant.
    """
    unread = {checkpoint for checkpoint in find_unread(inventories) if at_most is None or checkpoint.step <= at_most}
    if not unread:
        return set()
    best = newest_restorable(history, inventories, at_most)
    rivals = {checkpoint for checkpoint in unread if best is None or checkpoint.step >= best.step}
    if lineage := [checkpoint for checkpoint in rivals if not history.is_abandoned(checkpoint)]:
        return {max(lineage, key=history.order)}
    if best is not None:
        return set()
    # There is no plan. The error offers the newest checkpoint that an operator can still select.
    selectable = restorable(history, inventories)
    return set() if selectable and selectable[-1] > max(rivals) else {max(rivals)}
