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
from functools import cached_property
from itertools import combinations
from typing import TypeAlias

from baftd.checkpoint.model.metadata import TierName
from baftd.checkpoint.redundancy.replica_plan import ReplicaPlan
from baftd.errors import UsageError

__all__ = ["FaultTolerance", "NodeSet", "fault_tolerance"]

NodeSet: TypeAlias = frozenset[str]


@dataclass(frozen=True)
class FaultTolerance:
    """The node failures that a step survives.

    Attributes:
        max_failures: The size of the largest set of nodes that was analyzed.
        fatal_sets: The minimal sets of nodes whose loss removes some rank's shard from memory, by size and then name.
    """

    nodes: tuple[str, ...]
    replica_plan: ReplicaPlan
    max_failures: int
    durable: bool
    fatal_sets: tuple[NodeSet, ...]

    @cached_property
    def _node_set(self) -> NodeSet:
        return frozenset(self.nodes)

    def tier(self, lost: Collection[str]) -> TierName | None:
        """Return the slowest tier needed to recover after losing the nodes `lost`, or None if recovery is impossible.

        "peer" means replicas or parity on other nodes. "durable" means a step that may be older by the durable
        interval.
        """
        failed = self._node_set.intersection(lost)
        if any(fatal <= failed for node in failed for fatal in _fatal_sets(node, self.replica_plan)):
            return "durable" if self.durable else None
        return "peer" if failed else "memory"

    def survives_any(self, count: int) -> bool:
        """Return True if a step stays in memory after any `count` failures. Raise `UsageError` above `max_failures`."""
        if count > self.max_failures:
            raise UsageError(
                f"cannot evaluate the loss of {count} nodes: only up to {self.max_failures} were analyzed."
            )
        return all(len(fatal) > count for fatal in self.fatal_sets)


def fault_tolerance(
    nodes: Iterable[str], replica_plan: ReplicaPlan, *, max_failures: int = 2, durable: bool = False
) -> FaultTolerance:
    """Analyze the loss of up to `max_failures` of the `nodes` that run the job's ranks."""
    ordered = tuple(sorted(set(nodes)))
    found = (fatal for node in ordered for fatal in _fatal_sets(node, replica_plan))
    return FaultTolerance(ordered, replica_plan, max_failures, durable, _minimal_sets(found, max_failures))


def _fatal_sets(node: str, replica_plan: ReplicaPlan) -> Iterator[NodeSet]:
    """Yield the minimal sets of nodes whose loss destroys the shards of `node`."""
    others = [other for other in replica_plan.group_of(node) if other != node]
    if others:
        yield from (frozenset((node, other)) for other in others)
    else:
        yield frozenset((node, *replica_plan.peers.get(node, ())))


def _minimal_sets(sets: Iterable[NodeSet], max_size: int) -> tuple[NodeSet, ...]:
    """Return the sets of at most `max_size` nodes that contain no other set, by size and then name."""
    minimal: set[NodeSet] = set()
    for candidate in sorted(
        {nodes for nodes in sets if len(nodes) <= max_size}, key=lambda nodes: (len(nodes), sorted(nodes))
    ):
        smaller: Iterable[NodeSet]
        if 1 << len(candidate) < len(minimal):
            smaller = (frozenset(nodes) for size in range(1, len(candidate)) for nodes in combinations(candidate, size))
            contained = any(nodes in minimal for nodes in smaller)
        else:
            contained = any(nodes < candidate for nodes in minimal)
        if not contained:
            minimal.add(candidate)
    return tuple(sorted(minimal, key=lambda nodes: (len(nodes), sorted(nodes))))
