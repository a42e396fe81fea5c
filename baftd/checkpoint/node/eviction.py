"""Decide whether a node's memory holds a checkpoint that the durable tier cannot replace."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory, ShardMetadata
from baftd.checkpoint.recovery.planner import plan_restore
from baftd.errors import NothingRestorable

__all__ = ["checkpoint_at_risk"]


def checkpoint_at_risk(
    history: History, local: Iterable[ShardMetadata], inventories: Sequence[ShardInventory], *, exhaustive: bool
) -> CheckpointId | None:
    """Return the newest checkpoint that freeing the `local` shards could destroy, or None if freeing them is safe.

    Replicas in other nodes' memory are no substitute, because those nodes may be freeing memory at the same time.

    Args:
        inventories: What the nodes and the durable tier hold.
        exhaustive: Every node has reported, so a step with a missing shard is known to be incomplete.
    """
    durable = [
        replace(inventory, shards=tuple(held for held in inventory.shards if held.source.tier == "durable"))
        for inventory in inventories
    ]
    try:
        fallback = plan_restore(history, durable).checkpoint
    except NothingRestorable:
        fallback = None

    def is_complete(checkpoint: CheckpointId, world: int, among: Sequence[ShardInventory]) -> bool:
        ranks = {
            held.shard.rank
            for inventory in among
            for held in inventory.shards
            if held.shard.checkpoint == checkpoint
            and not history.find_bad_source(checkpoint, held.shard.rank, held.source.tier, held.source.node)
        }
        return len(ranks) >= world

    for checkpoint, world in sorted({(shard.checkpoint, shard.world) for shard in local}, reverse=True):
        superseded = fallback is not None and checkpoint <= fallback
        if superseded or checkpoint in history.quarantined or is_complete(checkpoint, world, durable):
            continue
        if not exhaustive or is_complete(checkpoint, world, inventories):
            return checkpoint
    return None
