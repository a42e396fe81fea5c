"""Determine which node failures make a step unrecoverable from memory, and which tier recovers the others.

Resuming needs the shard of every rank. Auxiliary state (RNG state, data position) is unique to a rank, so data-parallel
replicas of its tensors are not enough. A node's shards are lost if the node fails together with:

    replicas   all of its replica holders
    parity     any other node of its group

The minimal fatal sets of nodes follow directly from this, without enumerating failure combinations.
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
    """The node failures that a step survives.

    Attributes:
        max_failures: The size of the largest set of nodes that was analyzed.
        fatal_sets: The minimal sets of nodes whose loss removes some rank's shard from memory, by size and then name.
    """

    nodes: tuple[str, ...]
    protection: Protection
    most: int
    durable: bool
    breaking: tuple[Nodes, ...]

    def tier(self, lost: Collection[str]) -> Tier | None:
        """Return the slowest tier needed to recover after losing the nodes `lost`, or None if recovery is impossible.

        "peer" means replicas or parity on other nodes. "durable" means a step that may be older by the durable
        interval.
        """
        failed = frozenset(lost).intersection(self.nodes)
        if any(fatal <= failed for node in failed for fatal in _breaking(node, self.protection)):
            return "durable" if self.durable else None
        return "peer" if failed else "memory"

    def survives_any(self, count: int) -> bool:
        """Return True if a step stays in memory after any `count` failures. Raise `UsageError` above `max_failures`."""
        if count > self.most:
            raise UsageError(f"cannot evaluate the loss of {count} nodes: only up to {self.most} were analyzed.")
        return all(len(fatal) > count for fatal in self.breaking)


def survivability(nodes: Iterable[str], protection: Protection, *, most: int = 2, durable: bool = False) -> Survival:
    """Analyze the loss of up to `max_failures` of the `nodes` that run the job's ranks."""
    ordered = tuple(sorted(set(nodes)))
    found = (fatal for node in ordered for fatal in _breaking(node, protection))
    return Survival(ordered, protection, most, durable, _smallest(found, most))


def _breaking(node: str, protection: Protection) -> Iterator[Nodes]:
    """Yield the minimal sets of nodes whose loss destroys the shards of `node`."""
    others = [other for other in protection.group_of(node) if other != node]
    if others:
        yield from (frozenset((node, other)) for other in others)
    else:
        yield frozenset((node, *protection.peers.get(node, ())))


def _smallest(sets: Iterable[Nodes], most: int) -> tuple[Nodes, ...]:
    """Return the sets of at most `max_size` nodes that contain no other set, by size and then name."""
    minimal: set[Nodes] = set()
    for candidate in sorted(
        {nodes for nodes in sets if len(nodes) <= most}, key=lambda nodes: (len(nodes), sorted(nodes))
    ):
        smaller: Iterable[Nodes]
        if 1 << len(candidate) < len(minimal):
            smaller = (frozenset(nodes) for size in range(1, len(candidate)) for nodes in combinations(candidate, size))
            contained = any(nodes in minimal for nodes in smaller)
        else:
            contained = any(nodes < candidate for nodes in minimal)
        if not contained:
            minimal.add(candidate)
    return tuple(sorted(minimal, key=lambda nodes: (len(nodes), sorted(nodes))))
