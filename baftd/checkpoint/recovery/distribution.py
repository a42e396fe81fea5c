"""Distribute a restore plan over nodes: which node loads which shards, and where other nodes fetch their chunks."""

from __future__ import annotations

import heapq
from collections.abc import Container, Iterable, Mapping
from dataclasses import replace

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan

__all__ = [
    "assign_readers",
    "assign_shards",
    "chunk_sources",
    "count_placed",
    "group_by_rank",
    "needed_shards",
    "redundant_slots",
    "split_plan",
]

_NEAREST_FIRST = ("memory", "peer", "durable")


def assign_shards(plan: RestorePlan, rank_nodes: Mapping[int, str]) -> dict[int, str]:
    """Map saved ranks to the node that must hold their full shard in a slot.

    With an unchanged world size, that is each rank's node. Otherwise shards stay where they are, except that a lost one
    is rebuilt from parity on one node.
    """
    sources = {rank: stored.source for rank, stored in plan.sources.items()}
    return {
        rank: rank_nodes[rank % len(rank_nodes)]
        for rank, source in sources.items()
        if len(rank_nodes) == plan.world or ParityRebuild.from_source(source) is not None
    }


def assign_readers(
    plan: RestorePlan, stores: Mapping[str, str], leader: str, *, avoided: Container[str] = ()
) -> dict[int, str]:
    """Map saved ranks to the node that reads their shard without keeping it.

    A shard in memory is read where it is. Durable shards are spread by size over all nodes that share their store.

    Args:
        stores: Each live node -> the ID of its durable tier.
        avoided: The nodes that get no shard that another node could read.
    """
    by_store: dict[str, list[tuple[int, str]]] = {}
    for node in sorted(stores):
        if node not in avoided:
            by_store.setdefault(stores[node], []).append((0, node))
    readers = {}
    for rank, stored in sorted(plan.sources.items(), key=lambda item: -item[1].shard.image_length):
        holder = stored.source.node or leader
        is_shared = stored.source.tier == "durable" and stores.get(holder) in by_store
        if is_shared:
            readers[rank] = _take_least_loaded(by_store[stores[holder]], stored.shard.image_length)
        else:
            readers[rank] = holder
    return readers


def _take_least_loaded(loads: list[tuple[int, str]], nbytes: int) -> str:
    """Add `nbytes` to the first node in a heap of (bytes, node), and return that node."""
    load, node = loads[0]
    heapq.heapreplace(loads, (load + nbytes, node))
    return node


def count_placed(plan: RestorePlan, rank_nodes: Mapping[int, str]) -> int:
    """Return the number of shards that are already in a slot on the node of their rank."""
    sources = ((rank, stored.source) for rank, stored in plan.sources.items())
    return sum((source.tier, source.node) == ("memory", rank_nodes.get(rank)) for rank, source in sources)


def redundant_slots(
    plan: RestorePlan, holders: Mapping[int, str], inventories: Iterable[ShardInventory]
) -> dict[str, list[int]]:
    """Return, by node, the ranks whose shard is in a slot there that is neither a source nor a destination.

    Attempts that move ranks and end before their first commit leave such slots. Nothing is returned while a shard
    comes from a replica or parity, which may rely on any slot of its step.
    """
    redundant: dict[str, list[int]] = {}
    if any(stored.source.tier == "peer" for stored in plan.sources.values()):
        return redundant
    for stored in (stored for one in inventories for stored in one.shards):
        rank, source = stored.shard.rank, stored.source
        if source.tier == "memory" and stored.shard.checkpoint == plan.checkpoint and rank in plan.sources:
            planned = plan.sources[rank].source
            if planned.tier == "memory" and source.node not in (planned.node, holders.get(rank)):
                redundant.setdefault(source.node, []).append(rank)
    return redundant


def split_plan(plan: RestorePlan, holders: Mapping[int, str], nodes: Iterable[str] = ()) -> dict[str, RestorePlan]:
    """Return the part of the plan for each node in `holders`, and an empty part for all other `nodes`."""
    sources: dict[str, dict[int, StoredShard]] = {node: {} for node in nodes}
    for rank, node in sorted(holders.items()):
        sources.setdefault(node, {})[rank] = plan.sources[rank]
    return {node: replace(plan, sources=part) for node, part in sources.items()}


def needed_shards(plan: RestorePlan, rank_nodes: Mapping[int, str]) -> dict[str, set[int]]:
    """Return, by node, the shards with the state that its ranks saved. The world size must be unchanged.

    These are the ranks' own shards, and those that were deduplicated together with them.
    """
    groups: dict[bytes, set[int]] = {}
    for rank, stored in plan.sources.items():
        groups.setdefault(stored.shard.plan, set()).add(rank)
    needed: dict[str, set[int]] = {node: set() for node in rank_nodes.values()}
    for rank, node in rank_nodes.items():
        dedup_plan = plan.sources[rank].shard.plan
        if rank not in needed[node]:
            needed[node] |= groups[dedup_plan] if dedup_plan else {rank}
    return needed


def group_by_rank(sources: Iterable[StoredShard]) -> dict[int, list[StoredShard]]:
    """Group sources by their saving rank, keeping their order."""
    groups: dict[int, list[StoredShard]] = {}
    for stored in sources:
        groups.setdefault(stored.shard.rank, []).append(stored)
    return groups


def chunk_sources(
    plan: RestorePlan,
    holders: Mapping[int, str],
    inventories: Iterable[ShardInventory],
    history: History,
) -> tuple[StoredShard, ...]:
    """Return every source that can serve chunks of the plan's shards, best first. `holders` have loaded theirs."""
    candidates = [
        StoredShard(plan.sources[rank].shard, ShardAddress("memory", node, {})) for rank, node in holders.items()
    ]
    candidates += (stored for one in inventories for stored in one.shards if stored.shard.checkpoint == plan.checkpoint)
    usable: dict[tuple[int, str, str], StoredShard] = {}
    for stored in candidates:
        shard, source = stored.shard, stored.source
        planned = plan.sources.get(shard.rank)
        if (
            planned is not None
            and shard.root_digest == planned.shard.root_digest
            and "parity" not in source.place
            and ParityRebuild.from_source(source) is None
            and history.find_bad_source(shard.checkpoint, shard.rank, source.tier, source.node) is None
        ):
            usable.setdefault((shard.rank, source.tier, source.node), stored)
    return tuple(sorted(usable.values(), key=lambda stored: _NEAREST_FIRST.index(stored.source.tier)))
