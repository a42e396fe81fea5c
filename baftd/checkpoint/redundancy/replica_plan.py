"""Where copies of each node's shards lie, and how large they are: what the daemons will do with a job, from its layout
alone. Pure.

    auto       copies on other nodes, without the ranges that these hold themselves
    replicas   the same, but only on nodes that hold the same tensors
    peer       copies of everything
    parity     the exclusive or of a group's shards, spread over the group
    none       nothing
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Literal, TypeAlias

from baftd.checkpoint.planning.assignment import Assignment
from baftd.checkpoint.redundancy.placement import Seat, grouped, keepers

__all__ = ["NodeRanges", "Protection", "Redundancy"]

Redundancy: TypeAlias = Literal["auto", "replicas", "peer", "parity", "none"]


class NodeRanges:
    """What the ranks of each node hold."""

    def __init__(self, assignment: Assignment, node_of_rank: Mapping[int, str]) -> None:
        """`node_of_rank`: of every rank."""
        self.nodes = tuple(sorted(set(node_of_rank.values())))
        self._bytes: list[int] = []
        """Of ranges that are held alike, on one rank."""
        self._held: dict[str, dict[int, int]] = {node: defaultdict(int) for node in self.nodes}
        """Node -> place in `_bytes` -> how many of its ranks hold these ranges."""
        self._own: dict[str, int] = defaultdict(int)
        """Bytes that no other rank has."""
        for number, held in enumerate(assignment.holdings()):
            self._bytes.append(held.nbytes)
            for rank in held.ranks:
                if held.replicated:
                    self._held[node_of_rank[rank]][number] += 1
                else:
                    self._own[node_of_rank[rank]] += held.nbytes
        holders: dict[int, list[str]] = defaultdict(list)
        for node in self.nodes:
            for number in self._held[node]:
                holders[number].append(node)
        together: dict[tuple[str, ...], Counter[str]] = defaultdict(Counter)
        for number, nodes in holders.items():
            for node in nodes:
                together[tuple(nodes)][node] += self._bytes[number] * self._held[node][number]
        self._shared: dict[str, Counter[str]] = {node: Counter() for node in self.nodes}
        """Node -> another one -> bytes in the shards of the first that the other holds, too."""
        for nodes_, nbytes in together.items():
            for node in nodes_:
                self._shared[node].update(dict.fromkeys(nodes_, nbytes[node]))

    def alike(self, node: str, other: str) -> int:
        """How much of the shards of `node` a rank of `other` holds too, in 64ths of their bytes. Daemons find it out by
        as many of their chunks."""
        return 64 * self._shared[node][other] // max(1, self.all(node))

    def missing(self, node: str, keeper: str) -> int:
        """Bytes of tensors in the shards of `node` that `keeper` does not hold itself."""
        theirs = self._held[keeper]
        shared = sum(self._bytes[one] * ranks for one, ranks in self._held[node].items() if one not in theirs)
        return shared + self._own[node]

    def all(self, node: str) -> int:
        """Bytes of tensors in the shards of `node`."""
        return sum(self._bytes[one] * ranks for one, ranks in self._held[node].items()) + self._own[node]


@dataclass(frozen=True)
class Protection:
    """What protects the shards in a node's memory.

    peers: for each node those that keep copies of its shards, and the bytes of tensors that are sent to each and kept
    there. groups: parity groups. Only what the mode asks for is set.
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
    ) -> Protection:
        """What the daemons of these nodes arrange among themselves. `domains`: what fails together with each node."""
        nodes = ranges.nodes
        of = domains or {}
        if mode == "parity":
            return Protection(mode, groups=grouped((Seat(node, of.get(node, "")) for node in nodes), group))
        if mode == "none" or len(nodes) < 2:
            return Protection(mode)
        peers: dict[str, dict[str, int]] = {}
        for node in nodes:
            seats = [Seat(other, of.get(other, ""), ranges.alike(node, other)) for other in nodes if other != node]
            if mode == "replicas":
                seats = [seat for seat in seats if seat.alike]
            chosen = keepers(Seat(node, of.get(node, "")), seats, copies)[:copies]
            peers[node] = {
                keeper: ranges.all(node) if mode == "peer" else ranges.missing(node, keeper) for keeper in chosen
            }
        return Protection(mode, peers=peers)

    def group_of(self, node: str) -> tuple[str, ...]:
        """The parity group of a node; itself alone where it has none."""
        return self._group_of.get(node, (node,))

    @cached_property
    def _group_of(self) -> Mapping[str, tuple[str, ...]]:
        return {node: group for group in self.groups for node in group}
