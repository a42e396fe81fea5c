"""Predict, from a job's layout alone, where the daemons will replicate each node's shards and how large they are.

auto       replicas on other nodes, without the ranges that those nodes hold themselves
replicas   like auto, but only on nodes that hold the same tensors
peer       full replicas
parity     the XOR of a group's shards, distributed over the group
none       no redundancy
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, cached_property
from itertools import islice
from typing import TYPE_CHECKING, Literal, TypeAlias

from baftd.checkpoint.redundancy.placement import (
    HolderRing,
    PlacementCandidate,
    assign_parity_groups,
    choose_from_rings,
)

if TYPE_CHECKING:  # The daemon imports this module, and starts without NumPy.
    from baftd.checkpoint.planning.assignment import Assignment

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
        by_holders: dict[tuple[tuple[int, ...], bool], int] = defaultdict(int)
        for held in assignment.held_ranges():
            by_holders[held.ranks, held.replicated] += held.nbytes
        for index, ((ranks, replicated), nbytes) in enumerate(by_holders.items()):
            self._bytes.append(nbytes)
            for rank in ranks:
                node = node_of_rank[rank]
                if not replicated:
                    self._own[node] += nbytes
                elif node in deduplicating:
                    self._held[node][index] = 1
                else:
                    self._held[node][index] += 1

    def nodes_by_overlap(self, node: str) -> list[tuple[int, int]]:
        """Return each `overlap` of `node` with other nodes, largest first, with those nodes as a bit mask over `nodes`.

        Bit masks avoid a step for each pair of nodes.
        """
        weights: dict[int, int] = defaultdict(int)
        for index, ranks in self._held[node].items():
            if index in self._masks:
                weights[self._masks[index]] += self._bytes[index] * ranks
        by_bytes = {0: (1 << len(self.nodes)) - 1 - (1 << bisect_left(self.nodes, node))}
        for holders, nbytes in weights.items():
            split: dict[int, int] = defaultdict(int)
            for shared, mask in by_bytes.items():
                split[shared + nbytes] |= mask & holders
                split[shared] |= mask & ~holders
            by_bytes = {shared: mask for shared, mask in split.items() if mask}
        total = max(1, self.total_bytes(node))
        by_overlap: dict[int, int] = defaultdict(int)
        for shared, mask in by_bytes.items():
            by_overlap[64 * shared // total] |= mask
        return sorted(by_overlap.items(), reverse=True)

    @cached_property
    def _masks(self) -> Mapping[int, int]:
        """For each index into `_bytes` whose ranges are on several nodes, these nodes as a bit mask."""
        holders: dict[int, list[int]] = defaultdict(list)
        for position, node in enumerate(self.nodes):
            for index in self._held[node]:
                holders[index].append(position)
        mask_of = cache(_mask_of)
        return {index: mask_of(tuple(positions)) for index, positions in holders.items() if len(positions) > 1}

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
        optional: The nodes that store more than their balanced share, to cover the loss of a domain.
    """

    mode: Redundancy
    peers: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    groups: tuple[tuple[str, ...], ...] = ()
    optional: frozenset[str] = frozenset()

    @staticmethod
    def of(
        mode: Redundancy,
        ranges: NodeRanges,
        *,
        copies: int = 1,
        group: int = 4,
        domains: Mapping[str, str] | None = None,
        refusing: Collection[str] = (),
    ) -> ReplicaPlan:
        """Predict the placement that the daemons will agree on.

        Args:
            domains: Each node's failure domain.
            refusing: The nodes that lack the memory for more than their balanced share.
        """
        nodes = ranges.nodes
        domain_of = domains or {}
        if mode == "parity":
            seats = [PlacementCandidate(node, domain_of.get(node, "")) for node in nodes]
            groups = assign_parity_groups(seats, group, shrink=not refusing)
            has_shrunk = groups != assign_parity_groups(seats, group)
            return ReplicaPlan(mode, groups=groups, optional=frozenset(nodes if has_shrunk else ()))
        if mode == "none" or len(nodes) < 2:
            return ReplicaPlan(mode)

        @cache
        def ring(mask: int) -> HolderRing:
            members = (nodes[position] for position in _positions_of(mask))
            return HolderRing([PlacementCandidate(member, domain_of.get(member, "")) for member in members])

        peers: dict[str, dict[str, int]] = {}
        optional: set[str] = set()
        position_of = {node: position for position, node in enumerate(nodes)}
        for node, position in position_of.items():
            masks = {overlap: mask for overlap, mask in ranges.nodes_by_overlap(node) if overlap or mode != "replicas"}
            overlap = max(masks, default=0)
            everyone, twins = ring(sum(masks.values()) | 1 << position), ring(masks.pop(overlap, 0) | 1 << position)
            others = (
                other
                for mask in masks.values()
                for other in islice(
                    (n for n in everyone.holders(node, 1) if mask >> position_of[n] & 1), mask.bit_count()
                )
            )
            distant, chosen = choose_from_rings(
                node, everyone, twins, others, copies, overlap=overlap, whole=mode == "peer"
            )
            if distant and distant[0] not in refusing:
                chosen = distant + chosen[:-1]
                optional.update(distant)
            peers[node] = {
                holder: ranges.total_bytes(node) if mode == "peer" else ranges.missing_bytes(node, holder)
                for holder in chosen
            }
        return ReplicaPlan(mode, peers=peers, optional=frozenset(optional))

    def group_of(self, node: str) -> tuple[str, ...]:
        """Return the node's parity group, or only the node itself if it has none."""
        return self._group_of.get(node, (node,))

    @cached_property
    def _group_of(self) -> Mapping[str, tuple[str, ...]]:
        return {node: group for group in self.groups for node in group}


def _mask_of(positions: Sequence[int]) -> int:
    """Return the integer with the bits at the ascending `positions` set."""
    import numpy as np

    bits = np.zeros(positions[-1] + 1, np.uint8)
    bits[list(positions)] = 1
    return int.from_bytes(np.packbits(bits, bitorder="little").tobytes(), "little")


def _positions_of(mask: int) -> list[int]:
    """Return the positions of the bits that are set."""
    import numpy as np

    data = np.frombuffer(mask.to_bytes(-(-mask.bit_length() // 8), "little"), np.uint8)
    positions: list[int] = np.flatnonzero(np.unpackbits(data, bitorder="little").view(np.bool_)).tolist()
    return positions
