"""Predict, from a job's layout alone, where the daemons will replicate each node's shards and how large they are.

auto       replicas on other nodes, without the ranges that those nodes hold themselves
replicas   like auto, but only on nodes that hold the same tensors
peer       full replicas
parity     the XOR of a group's shards, distributed over the group
none       no redundancy
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, TypeAlias

from baftd.checkpoint.planning.assignment import Assignment
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups, rank_holders

__all__ = ["NodeRanges", "Redundancy", "ReplicaPlan"]

Redundancy: TypeAlias = Literal["auto", "replicas", "peer", "parity", "none"]


class NodeRanges:
    """The tensor ranges that the ranks of each node hold."""

    def __init__(
        self, assignment: Assignment, node_of_rank: Mapping[int, str], deduplicating: Collection[str] = ()
    ) -> None:
        """Index the ranges by node. `node_of_rank` must include every rank.

        The `deduplicating` nodes save one copy of the ranges that several of their ranks hold.
        """
        self.nodes = tuple(sorted(set(node_of_rank.values())))
        self._bytes: list[int] = []
        """The bytes per rank of each group of ranges with the same holders."""
        self._held: dict[str, dict[int, int]] = {node: defaultdict(int) for node in self.nodes}
        """For each node and index into `_bytes`, the number of the node's ranks that save those ranges."""
        self._own: dict[str, int] = defaultdict(int)
        """For each node, the bytes that are not replicated on any other rank."""
        for index, held in enumerate(assignment.held_ranges()):
            self._bytes.append(held.nbytes)
            for rank in held.ranks:
                node = node_of_rank[rank]
                if not held.replicated:
                    self._own[node] += held.nbytes
                elif node in deduplicating:
                    self._held[node][index] = 1
                else:
                    self._held[node][index] += 1
        holders: dict[int, list[str]] = defaultdict(list)
        for node in self.nodes:
            for index in self._held[node]:
                holders[index].append(node)
        by_node_set: dict[tuple[str, ...], Counter[str]] = defaultdict(Counter)
        for index, nodes in holders.items():
            for node in nodes:
                by_node_set[tuple(nodes)][node] += self._bytes[index] * self._held[node][index]
        self._shared: dict[str, Counter[str]] = {node: Counter() for node in self.nodes}
        """For each pair of nodes, the bytes in the first node's shards that the second also holds."""
        for nodes_, nbytes in by_node_set.items():
            for node in nodes_:
                self._shared[node].update(dict.fromkeys(nodes_, nbytes[node]))

    def overlap(self, node: str, other: str) -> int:
        """Return the share of the bytes of `node` that `other` also holds, in 64ths.

        Daemons sample 64 chunks instead.
        """
        return 64 * self._shared[node][other] // max(1, self.total_bytes(node))

    def missing_bytes(self, node: str, holder: str) -> int:
        """Return the tensor bytes in the shards of `node` that `holder` does not hold itself."""
        theirs = self._held[holder]
        shared = sum(self._bytes[index] * ranks for index, ranks in self._held[node].items() if index not in theirs)
        return shared + self._own[node]

    def replicated_bytes(self, node: str) -> tuple[int, int]:
        """Return the size of the ranges that several ranks of `node` save: of all their copies, and of one."""
        counts = [(self._bytes[index], ranks) for index, ranks in self._held[node].items() if ranks > 1]
        return sum(nbytes * ranks for nbytes, ranks in counts), sum(nbytes for nbytes, _ in counts)

    def total_bytes(self, node: str) -> int:
        """Return the tensor bytes in the shards of `node`."""
        return sum(self._bytes[index] * ranks for index, ranks in self._held[node].items()) + self._own[node]


@dataclass(frozen=True)
class ReplicaPlan:
    """The redundancy that protects each node's shards. Only the field that the mode uses is set.

    Attributes:
        peers: For each node, its replica holders and the tensor bytes that each receives and stores.
        groups: The parity groups.
    """

    mode: Redundancy
    peers: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    groups: tuple[tuple[str, ...], ...] = ()

    @staticmethod
    def of(
        mode: Redundancy,
        ranges: NodeRanges,
        *,
        copies: int = 1,
        group: int = 4,
        domains: Mapping[str, str] | None = None,
    ) -> ReplicaPlan:
        """Predict the placement that the daemons will agree on. `domains` gives each node's failure domain."""
        nodes = ranges.nodes
        domain_of = domains or {}
        if mode == "parity":
            return ReplicaPlan(
                mode,
                groups=assign_parity_groups(
                    (PlacementCandidate(node, domain_of.get(node, "")) for node in nodes), group
                ),
            )
        if mode == "none" or len(nodes) < 2:
            return ReplicaPlan(mode)
        peers: dict[str, dict[str, int]] = {}
        for node in nodes:
            candidates = [
                PlacementCandidate(other, domain_of.get(other, ""), ranges.overlap(node, other))
                for other in nodes
                if other != node
            ]
            if mode == "replicas":
                candidates = [candidate for candidate in candidates if candidate.overlap]
            chosen = rank_holders(PlacementCandidate(node, domain_of.get(node, "")), candidates, copies)[:copies]
            peers[node] = {
                holder: ranges.total_bytes(node) if mode == "peer" else ranges.missing_bytes(node, holder)
                for holder in chosen
            }
        return ReplicaPlan(mode, peers=peers)

    def group_of(self, node: str) -> tuple[str, ...]:
        """Return the node's parity group, or only the node itself if it has none."""
        return self._group_of.get(node, (node,))

    @cached_property
    def _group_of(self) -> Mapping[str, tuple[str, ...]]:
        return {node: group for group in self.groups for node in group}
