"""Choose the nodes that hold replicas of each node's shards.

Nodes form a ring, in the order of their names and with each failure domain kept together. A node's k holders are evenly
spaced around the ring, so every node holds k replicas, and neighbors, which tend to share a rack, do not depend on each
other. If k + 1 divides the node count, the holders form closed groups. As in Gemini (Wang et al., SOSP 2023), that
minimizes the number of node sets whose failure loses a checkpoint.

A node's *balanced* holders come from the ring of its *twins*, the nodes that share the most tensors with it, because
only the difference has to be sent and stored. If that ring cannot cover the loss of a domain, a *distant* holder goes
first. It may refuse for lack of memory, so the balanced holders remain the fallback.

Parity groups are assigned round-robin along the ring, which spreads each domain over the most groups.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice, pairwise

from baftd.errors import UsageError

__all__ = ["HolderRing", "PlacementCandidate", "assign_parity_groups", "parity_groups"]


@dataclass(frozen=True)
class PlacementCandidate:
    """A node that can hold replicas.

    Attributes:
        domain: Its failure domain. If empty, the node is its own domain.
        overlap: The share of the data to be replicated that it already holds, in 64ths.
    """

    node: str
    domain: str = ""
    overlap: int = 0


def name_order(node: str) -> tuple[str, str]:
    """Return a sort key that compares the numbers in node names by value, so that "n9" is next to "n10"."""
    return re.sub("[0-9]+", lambda number: number[0].zfill(20), node), node


def _ring_order(candidates: Iterable[PlacementCandidate]) -> tuple[str, ...]:
    """Order nodes by name, except that the nodes of a domain follow its first one."""
    domains: dict[str, list[str]] = defaultdict(list)
    for candidate in sorted(candidates, key=lambda item: name_order(item.node)):
        domains[candidate.domain or f"\0{candidate.node}"].append(candidate.node)
    return tuple(node for nodes in domains.values() for node in nodes)


def _spaced_indices(index: int, count: int, copies: int) -> list[int]:
    size = min(copies + 1, count)
    return [(index + step * count // size) % count for step in range(1, size)]


class HolderRing:
    """Nodes that are equally suitable as each other's replica holders."""

    def __init__(self, members: Sequence[PlacementCandidate]) -> None:
        self._order = _ring_order(members)
        self._exposed: dict[int, dict[str, str | None]] = {}
        self._index = {node: index for index, node in enumerate(self._order)}
        domain_of = {member.node: member.domain for member in members}
        self._domains = [domain_of[node] for node in self._order]
        sizes = Counter(self._domains)
        self._largest = max(sizes, key=sizes.__getitem__, default="")
        self._minority = [node for node in self._order if domain_of[node] != self._largest]
        self._run_end = list(range(1, len(self._order) + 1))
        """For each index, the next one with another domain."""
        for index in reversed(range(len(self._order) - 1)):
            if self._domains[index] == self._domains[index + 1]:
                self._run_end[index] = self._run_end[index + 1]

    def holders(self, node: str, copies: int) -> Iterator[str]:
        """Yield the other members, best first: by domain, then the balanced default, then ring order."""
        own, count = self._index[node], len(self._order)
        domain = self._domains[own] or None
        chosen = dict.fromkeys(_spaced_indices(own, count, copies))
        first = next(iter(chosen), own)
        for in_domain in (False, True):
            yield from (self._order[index] for index in chosen if (self._domains[index] == domain) == in_domain)
            for index, stop in ((first, count), (0, first)):
                while index < stop:
                    if (self._domains[index] == domain) != in_domain:
                        index = self._run_end[index]
                        continue
                    if index not in chosen and index != own:
                        yield self._order[index]
                    index += 1

    def balanced(self, node: str, copies: int) -> list[str]:
        """Return the holders with which every member holds equally many replicas."""
        return [self._order[index] for index in _spaced_indices(self._index[node], len(self._order), copies)]

    def exposed(self, copies: int) -> dict[str, str | None]:
        """Map the members whose balanced holders are all in their domain to a member outside it, if there is any.

        Only a domain with more than half of the members has such nodes. The other members take them in turn.
        """
        if copies not in self._exposed:
            largest, outside = self._largest, self._minority
            nodes = [
                node
                for node in self._order
                if largest and all(self._domain(one) == largest for one in (node, *self.balanced(node, copies)))
            ]
            self._exposed[copies] = {
                node: outside[turn % len(outside)] if outside else None for turn, node in enumerate(nodes)
            }
        return self._exposed[copies]

    def distant(self, node: str, twins: HolderRing, copies: int, overlap: int, *, whole: bool) -> str | None:
        """Return the member that `node` should prefer to its balanced holders among `twins`, if there is any.

        Args:
            overlap: The share of its data that the twins hold, in 64ths.
            whole: Replicas are stored in full, so a twin saves nothing.
        """
        exposed = twins.exposed(copies)
        if len(twins._order) == len(self._order):
            return exposed.get(node)
        if not whole:
            if not exposed:
                return None
            if twins._minority and (len(exposed) / len(twins._minority) + 1) * (64 - overlap) <= 64:
                return exposed.get(node)  # Each twin outside the domain stores no more than one full replica.
        holder = self.exposed(1).get(node) or self.balanced(node, 1)[0]
        return holder if whole or not self._domain(node) or self._domain(holder) != self._domain(node) else None

    def _domain(self, node: str) -> str:
        return self._domains[self._index[node]]


@dataclass(frozen=True)
class HolderChoice:
    """Other nodes, by their role for one node's replicas. `stand_ins` replace holders that fail, best first."""

    distant: tuple[str, ...]
    balanced: tuple[str, ...]
    stand_ins: tuple[str, ...]


def choose_from_rings(
    node: str, everyone: HolderRing, twins: HolderRing, others: Iterable[str], copies: int, *, overlap: int, whole: bool
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the distant and the balanced holders. `others`, best first, is read only to make up for too few twins."""
    first = twins.balanced(node, copies)
    balanced = (*first, *islice((other for other in others if other not in first), copies - len(first)))
    distant = everyone.distant(node, twins, copies, overlap, whole=whole)
    return (distant,) if distant and distant not in balanced else (), balanced


def parity_groups(nodes: Sequence[str], group: int) -> tuple[tuple[str, ...], ...]:
    """Split the nodes, in order, into groups of at most `group` whose sizes differ by at most one.

    No node is left alone, since it would be unprotected: three nodes in groups of two form one group.

    Raises:
        UsageError: `group` is less than 2.
    """
    if group < 2:
        raise UsageError(f"invalid parity group size: expected at least 2 nodes, got {group}.")
    count = max(1, min(-(-len(nodes) // group), len(nodes) // 2))
    bounds = [len(nodes) * index // count for index in range(count + 1)]
    return tuple(tuple(nodes[start:stop]) for start, stop in pairwise(bounds))


def assign_parity_groups(
    candidates: Iterable[PlacementCandidate], size: int, *, shrink: bool = False
) -> tuple[tuple[str, ...], ...]:
    """Assign nodes to groups sized as in `parity_groups`, with as few nodes of one domain in each group as possible.

    With `shrink`, the groups are small enough that none has two nodes of one domain. That is impossible for a domain
    with more than half of the nodes. The result, including the order within each group, depends only on the set of
    candidates.
    """
    members = sorted(candidates, key=lambda item: (item.domain, item.node))
    order = _ring_order(members)
    count = len(parity_groups(order, size))
    if shrink:
        sizes = Counter(member.domain for member in members if member.domain).values()
        count = max([count, *(nodes for nodes in sizes if 2 * nodes <= len(order))])
    return tuple(order[first::count] for first in range(count))
