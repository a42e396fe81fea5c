"""Determine which lost shards can be rebuilt from parity.

A node's inventory lists every shard that its parity protects, but one such entry is not enough. A rebuild needs the
parity of all other group members, and the shards that they contributed for the same checkpoint. Those shards may be on
any node, since ranks can move.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.records import Record

__all__ = ["ParityRebuild", "resolve_parity"]


@dataclass(frozen=True)
class ParityRebuild:
    """How to rebuild a lost shard, as stored in `ShardAddress.place`.

    Attributes:
        group: The members of the parity group.
        holders: The nodes that each rebuild one part from their parity.
        others: (rank, node) for the surviving shards that must be XORed out of the parity.
        attempt_epoch: The epoch of the attempt that computed the parity.
    """

    group: tuple[str, ...]
    holders: tuple[str, ...]
    others: tuple[tuple[int, str], ...]
    attempt_epoch: int

    def to_record(self) -> Record:
        """Encode as a `ShardAddress.place`."""
        others = [list(pair) for pair in self.others]
        return {"group": list(self.group), "keepers": list(self.holders), "others": others, "start": self.attempt_epoch}

    @staticmethod
    def from_source(source: ShardAddress) -> ParityRebuild | None:
        """Return the rebuild that a source describes, or None if the source is an existing shard."""
        place = source.place
        if "keepers" not in place:
            return None
        return ParityRebuild(
            tuple(map(str, place["group"])),
            tuple(map(str, place["keepers"])),
            tuple((int(rank), str(node)) for rank, node in place["others"]),
            int(place["start"]),
        )


class _ShardKey(NamedTuple):
    """Identifies a shard by attempt, step, rank and contents."""

    token: FencingToken
    step: int
    rank: int
    root: bytes

    @staticmethod
    def of(shard: ShardMetadata) -> _ShardKey:
        return _ShardKey(shard.token, shard.step, shard.rank, shard.root_digest)


@dataclass
class _ParityGroup:
    """The shards of one step that a group's parity protects, by parity holder and then by original node."""

    protected: dict[str, dict[str, list[StoredShard]]] = field(default_factory=dict)


def resolve_parity(inventories: Sequence[ShardInventory]) -> tuple[ShardInventory, ...]:
    """Replace the parity entries in inventories with one source for each shard that can be rebuilt.

    For a shard that cannot be rebuilt, `ShardInventory.bad` names the nodes whose data is missing.
    """
    groups: dict[tuple[FencingToken, int, int, tuple[str, ...]], _ParityGroup] = {}
    locations: dict[_ShardKey, str] = {}
    filtered: list[ShardInventory] = []
    for inventory in inventories:
        kept: list[StoredShard] = []
        for stored in inventory.shards:
            place, shard = stored.source.place, stored.shard
            if "parity" not in place:
                kept.append(stored)
                if stored.source.tier != "durable":
                    locations.setdefault(_ShardKey.of(shard), stored.source.node)
                continue
            start = int(place["start"])
            group = groups.setdefault(
                (shard.token, shard.step, start, tuple(map(str, place["parity"]))), _ParityGroup()
            )
            group.protected.setdefault(stored.source.node, {}).setdefault(str(place["of"]), []).append(stored)
        filtered.append(replace(inventory, shards=tuple(kept)))
    sources: list[StoredShard] = []
    bad: list[tuple[CheckpointId, int, str]] = []
    for (_, _, start, members), group in groups.items():
        for result in _resolve_group(members, start, group, locations):
            if isinstance(result, StoredShard):
                sources.append(result)
            else:
                bad.append(result)
    return (*filtered, ShardInventory("", "", tuple(sources), bad=tuple(bad))) if groups else tuple(filtered)


def _resolve_group(
    members: tuple[str, ...], start: int, group: _ParityGroup, locations: Mapping[_ShardKey, str]
) -> Iterator[StoredShard | tuple[CheckpointId, int, str]]:
    """Yield, for each shard of the group, a source or the reason why it cannot be rebuilt."""
    shards = {node: node_shards for by_node in group.protected.values() for node, node_shards in by_node.items()}
    for lost, node_shards in shards.items():
        holders = tuple(node for node in members if node != lost)
        missing = {node for node in holders if node not in group.protected}
        others: list[tuple[int, str]] = []
        for node in holders if len(members) > 2 else ():
            for stored in shards.get(node, ()):  # A node whose parity is lost may not be listed.
                location = locations.get(_ShardKey.of(stored.shard))
                if location is None:
                    missing.add(node)
                else:
                    others.append((stored.shard.rank, location))
        for stored in node_shards:
            if missing:
                reason = f"the data of {', '.join(sorted(missing))} is also missing"
                reason = (
                    f"it was on node {lost} and cannot be rebuilt from the parity of {', '.join(members)}: {reason}"
                )
                yield stored.shard.checkpoint, stored.shard.rank, reason
            else:
                rebuild = ParityRebuild(members, holders, tuple(others), start)
                yield StoredShard(stored.shard, ShardAddress("peer", holders[0], rebuild.to_record()))
