"""Which lost nodes break a step, and from which tier it is whole without them. Pure.

A job goes on from a step when the shard of every rank can be had: its small state (RNG, data position) is that rank's
alone, so that replicas of its tensors on other nodes do not bring it back. A node's shards are gone when the node is
lost and

    copies     every node that keeps copies of them
    parity     a second node of its group

So the smallest sets of lost nodes that break a step are known at once: nothing is enumerated.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import combinations
from typing import TypeAlias

from baftd.checkpoint.model.metadata import Tier
from baftd.checkpoint.redundancy.replica_plan import Protection
from baftd.errors import UsageError

__all__ = ["Nodes", "Survival", "survivability"]

Nodes: TypeAlias = frozenset[str]


@dataclass(frozen=True)
class Survival:
    """What a step survives. breaking: the *smallest* sets of nodes, of at most `most`, whose loss leaves the shard of
    some rank in no memory, by size then name."""

    nodes: tuple[str, ...]
    protection: Protection
    most: int
    durable: bool
    breaking: tuple[Nodes, ...]

    def tier(self, lost: Collection[str]) -> Tier | None:
        """From where a step is whole when `lost` are gone, the worst of its parts: own slots, copies and parity on
        other nodes, or the durable tier (a step that is older by that tier's cadence). None: from nowhere."""
        gone = frozenset(lost).intersection(self.nodes)
        if any(broken <= gone for node in gone for broken in _breaking(node, self.protection)):
            return "durable" if self.durable else None
        return "peer" if gone else "memory"

    def survives_any(self, count: int) -> bool:
        """Whether a step stays whole in memory whichever `count` nodes are lost. Raises UsageError beyond `most`."""
        if count > self.most:
            raise UsageError(f"what the loss of {count} nodes means was not asked: only up to {self.most}.")
        return all(len(one) > count for one in self.breaking)


def survivability(nodes: Iterable[str], protection: Protection, *, most: int = 2, durable: bool = False) -> Survival:
    """What a step survives whose ranks are on `nodes`. most: sets of lost nodes are looked at up to this size."""
    ordered = tuple(sorted(set(nodes)))
    found = (broken for node in ordered for broken in _breaking(node, protection))
    return Survival(ordered, protection, most, durable, _smallest(found, most))


def _breaking(node: str, protection: Protection) -> Iterator[Nodes]:
    """The smallest sets whose loss takes the shards of `node`."""
    others = [other for other in protection.group_of(node) if other != node]
    if others:
        yield from (frozenset((node, other)) for other in others)
    else:
        yield frozenset((node, *protection.peers.get(node, ())))


def _smallest(sets: Iterable[Nodes], most: int) -> tuple[Nodes, ...]:
    """Those of at most `most` nodes that contain no other, by size, then by name."""
    kept: set[Nodes] = set()
    for one in sorted({some for some in sets if len(some) <= most}, key=lambda some: (len(some), sorted(some))):
        smaller: Iterable[Nodes]
        if 1 << len(one) < len(kept):
            smaller = (frozenset(some) for size in range(1, len(one)) for some in combinations(one, size))
            contained = any(some in kept for some in smaller)
        else:
            contained = any(some < one for some in kept)
        if not contained:
            kept.add(one)
    return tuple(sorted(kept, key=lambda some: (len(some), sorted(some))))
