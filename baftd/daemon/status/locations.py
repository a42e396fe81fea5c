"""What is known of one checkpoint, from all nodes: which shards lie in whose slots, which as copies, and in which tiers
it is whole."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.metadata import Held, ShardFacts
from baftd.checkpoint.recovery.parity_sources import Rebuilding
from baftd.storage.base.interface import DurableCheckpoint
from baftd.wire.messages import ShardPlaces, Tier

__all__ = ["KnownCheckpoint"]


@dataclass
class KnownCheckpoint:
    """`memory` and `copies`: by rank, and there by node. Nodes that keep parity of a shard count as if each held a
    copy."""

    memory: dict[int, dict[str, Held]] = field(default_factory=dict)
    copies: dict[int, dict[str, Held]] = field(default_factory=dict)
    durable: DurableCheckpoint | None = None

    def add(self, held: Held) -> None:
        """A shard in the memory of some node."""
        places = self.memory if held.source.tier == "memory" else self.copies
        rebuilding = Rebuilding.of(held.source)
        for node in rebuilding.keepers if rebuilding is not None else (held.source.node,):
            places.setdefault(held.shard.rank, {})[node] = held

    @property
    def shards(self) -> dict[int, ShardFacts]:
        """The shard of each rank that lies in some memory, by rank."""
        found = {rank: next(iter(held.values())).shard for rank, held in (self.copies | self.memory).items()}
        return dict(sorted(found.items()))

    def tiers(self, world: int, history: History) -> list[Tier]:
        """In which memory the checkpoint is whole: "memory": in slots alone; "peer": also without any one node, or only
        with copies. What is known to be bad does not count."""

        def usable(rank: int, places: dict[int, dict[str, Held]]) -> set[str]:
            return {
                node
                for node, held in places.get(rank, {}).items()
                if history.is_bad(held.shard.checkpoint, rank, held.source.tier, node) is None
            }

        slots = [usable(rank, self.memory) for rank in range(world)]
        copies = [usable(rank, self.copies) for rank in range(world)]
        found: list[Tier] = ["memory"] if world and all(slots) else []
        both = list(zip(slots, copies, strict=True))
        safe = all(copy and len(slot | copy) > 1 for slot, copy in both)
        if world and (safe or (not found and all(slot or copy for slot, copy in both))):
            found.append("peer")
        return found

    def nodes(self, *, without: Collection[int]) -> set[str]:
        """Who holds copies, or slots of ranks that are not among `without`."""
        slots = {node for rank, held in self.memory.items() if rank not in without for node in held}
        return slots | {node for held in self.copies.values() for node in held}

    def places(self) -> list[ShardPlaces]:
        """For people: ranks whose shards lie alike, together."""
        found: dict[tuple[tuple[str, ...], tuple[str, ...]], list[int]] = {}
        for rank in self.shards:
            where = tuple(sorted(self.memory.get(rank, ()))), tuple(sorted(self.copies.get(rank, ())))
            found.setdefault(where, []).append(rank)
        return [ShardPlaces(ranks, list(slots), list(copies)) for (slots, copies), ranks in found.items()]
