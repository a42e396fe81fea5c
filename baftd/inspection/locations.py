"""Where one checkpoint is stored across all nodes: in slots, in peer replicas and in the durable tier."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.storage.base.interface import DurableCheckpoint
from baftd.wire.messages import ShardLocations, Tier

__all__ = ["CheckpointLocations"]


@dataclass
class CheckpointLocations:
    """The locations of one checkpoint's shards.

    `memory` and `replicas` map rank -> node -> shard. Each node that stores parity of a shard counts as holding a
    replica.
    """

    memory: dict[int, dict[str, StoredShard]] = field(default_factory=dict)
    replicas: dict[int, dict[str, StoredShard]] = field(default_factory=dict)
    durable: DurableCheckpoint | None = None

    def add(self, held: StoredShard) -> None:
        """Add a shard that is in some node's memory."""
        table = self.memory if held.source.tier == "memory" else self.replicas
        rebuilding = ParityRebuild.from_source(held.source)
        for node in rebuilding.holders if rebuilding is not None else (held.source.node,):
            table.setdefault(held.shard.rank, {})[node] = held

    @property
    def shards(self) -> dict[int, ShardMetadata]:
        """Return the shards that are in any node's memory, by rank."""
        found = {rank: next(iter(held.values())).shard for rank, held in (self.replicas | self.memory).items()}
        return dict(sorted(found.items()))

    def tiers(self, world: int, history: History) -> list[Tier]:
        """Return the memory tiers in which the checkpoint is complete, ignoring sources known to be bad.

        "memory" means that the slots alone are complete. "peer" means that it survives the loss of any one node, or
        that it is complete only with replicas.
        """

        def usable(rank: int, places: dict[int, dict[str, StoredShard]]) -> set[str]:
            return {
                node
                for node, held in places.get(rank, {}).items()
                if history.find_bad_source(held.shard.checkpoint, rank, held.source.tier, node) is None
            }

        slots = [usable(rank, self.memory) for rank in range(world)]
        replicas = [usable(rank, self.replicas) for rank in range(world)]
        found: list[Tier] = ["memory"] if world and all(slots) else []
        both = list(zip(slots, replicas, strict=True))
        safe = all(replica and len(slot | replica) > 1 for slot, replica in both)
        if world and (safe or (not found and all(slot or replica for slot, replica in both))):
            found.append("peer")
        return found

    def nodes(self, *, without: Collection[int]) -> set[str]:
        """Return the nodes that hold a replica, or a slot of a rank not in `without`."""
        slots = {node for rank, held in self.memory.items() if rank not in without for node in held}
        return slots | {node for held in self.replicas.values() for node in held}

    def grouped_locations(self) -> list[ShardLocations]:
        """Group the ranks whose shards are on the same nodes, for display."""
        found: dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = {}
        for rank in self.shards:
            where = tuple(sorted(self.memory.get(rank, ()))), tuple(sorted(self.replicas.get(rank, ())))
            found.setdefault(where, []).append(rank)
        return [ShardLocations(ranks, list(slots), list(replicas)) for (slots, replicas), ranks in found.items()]
