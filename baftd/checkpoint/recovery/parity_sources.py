"""Which lost shards parity brings back. Pure.

A node offers each shard that its parity protects. That is no source by itself: a lost shard is there again only with
the parity of all other members of its group, and with what these have put into it, of that very checkpoint. Wherever
such a shard lies it will do: ranks may have moved.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import Held, Inventory, Record, ShardFacts, Source

__all__ = ["Rebuilding", "with_parity"]


@dataclass(frozen=True)
class Rebuilding:
    """How a lost shard is rebuilt, as the `place` of its source says it: each of `keepers` rebuilds a part, from its
    parity of `group` that the start of epoch `start` had made. `others`: (rank, node) where the shards lie that must be
    taken out of the parity again."""

    group: tuple[str, ...]
    keepers: tuple[str, ...]
    others: tuple[tuple[int, str], ...]
    start: int

    def to_record(self) -> Record:
        """The place of a source."""
        others = [list(one) for one in self.others]
        return {"group": list(self.group), "keepers": list(self.keepers), "others": others, "start": self.start}

    @staticmethod
    def of(source: Source) -> Rebuilding | None:
        """None: the source is a shard that is there."""
        place = source.place
        if "keepers" not in place:
            return None
        return Rebuilding(
            tuple(map(str, place["group"])),
            tuple(map(str, place["keepers"])),
            tuple((int(rank), str(node)) for rank, node in place["others"]),
            int(place["start"]),
        )


class _Name(NamedTuple):
    """One shard of one start, by its bytes."""

    token: Token
    step: int
    rank: int
    root: bytes

    @staticmethod
    def of(shard: ShardFacts) -> _Name:
        return _Name(shard.token, shard.step, shard.rank, shard.root_digest)


@dataclass
class _Group:
    """What the members of a parity group offer of one step: by keeper, and the node that the shards were on."""

    offers: dict[str, dict[str, list[Held]]] = field(default_factory=dict)


def with_parity(inventories: Sequence[Inventory]) -> tuple[Inventory, ...]:
    """The same with one source for each shard that can be rebuilt, instead of what each member offers of it. Where it
    cannot, `bad` says what is missing, and on which nodes."""
    groups: dict[tuple[Token, int, int, tuple[str, ...]], _Group] = {}
    lying: dict[_Name, str] = {}
    rest: list[Inventory] = []
    for inventory in inventories:
        kept: list[Held] = []
        for held in inventory.shards:
            place, shard = held.source.place, held.shard
            if "parity" not in place:
                kept.append(held)
                if held.source.tier != "durable":
                    lying.setdefault(_Name.of(shard), held.source.node)
                continue
            start = int(place["start"])
            group = groups.setdefault((shard.token, shard.step, start, tuple(map(str, place["parity"]))), _Group())
            group.offers.setdefault(held.source.node, {}).setdefault(str(place["of"]), []).append(held)
        rest.append(replace(inventory, shards=tuple(kept)))
    sources: list[Held] = []
    bad: list[tuple[CheckpointId, int, str]] = []
    for (_, _, start, names), group in groups.items():
        for found in _rebuilt(names, start, group, lying):
            if isinstance(found, Held):
                sources.append(found)
            else:
                bad.append(found)
    return (*rest, Inventory("", "", tuple(sources), bad=tuple(bad))) if groups else tuple(rest)


def _rebuilt(
    names: tuple[str, ...], start: int, group: _Group, lying: Mapping[_Name, str]
) -> Iterator[Held | tuple[CheckpointId, int, str]]:
    """Of each shard of the group a source, or why there is none."""
    shards = {node: held for offer in group.offers.values() for node, held in offer.items()}
    for lost, held in shards.items():
        keepers = tuple(node for node in names if node != lost)
        gone = {node for node in keepers if node not in group.offers}
        others: list[tuple[int, str]] = []
        for node in keepers if len(names) > 2 else ():
            for one in shards.get(node, ()):  # whose parity is gone need not be known
                place = lying.get(_Name.of(one.shard))
                if place is None:
                    gone.add(node)
                else:
                    others.append((one.shard.rank, place))
        for one in held:
            if gone:
                why = f"what {', '.join(sorted(gone))} held is missing too"
                why = f"it was on node {lost}, and parity of {', '.join(names)} does not bring it back: {why}"
                yield one.shard.checkpoint, one.shard.rank, why
            else:
                way = Rebuilding(names, keepers, tuple(others), start)
                yield Held(one.shard, Source("peer", keepers[0], way.to_record()))
