"""Choose the nodes that hold replicas of each node's shards.

Nodes are ordered so that neighbors are in different failure domains, as far as the domain sizes allow. With k replicas,
each k + 1 consecutive nodes form a group whose members hold each other's replicas. If the node count is not a multiple
of k + 1, each node replicates to the next k nodes of a ring. These are the placements of Gemini (Wang et al., SOSP
2023), whose groups minimize the number of node sets whose failure loses a checkpoint.

Nodes that already hold the same tensors are preferred, because only the difference has to be sent and stored.

Parity groups are assigned round-robin, one domain after another, which spreads each domain over the most groups.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise, zip_longest

from baftd.errors import UsageError

__all__ = [
    "HolderRing",
    "PlacementCandidate",
    "assign_parity_groups",
    "interleave_domains",
    "parity_groups",
    "rank_holders",
]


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


def interleave_domains(candidates: Iterable[PlacementCandidate]) -> tuple[str, ...]:
    """Order nodes so that neighbors are in different domains, provided that no domain has more than half of them."""
    domains: dict[str, list[str]] = defaultdict(list)
    for candidate in sorted(candidates, key=lambda item: item.node):
        domains[candidate.domain or f"\0{candidate.node}"].append(candidate.node)
    columns = sorted(domains.values(), key=lambda nodes: (-len(nodes), nodes))
    return tuple(node for row in zip_longest(*columns) for node in row if node is not None)


def _holder_indices(index: int, count: int, copies: int) -> list[int]:
    size = copies + 1
    if count % size:
        return [(index + step) % count for step in range(1, min(size, count))]
    first = index - index % size
    return [other for other in range(first, first + size) if other != index]


class HolderRing:
    """Nodes that are equally suitable as each other's replica holders, in the order of `interleave_domains`."""

    def __init__(self, members: Sequence[PlacementCandidate]) -> None:
        self._order = interleave_domains(members)
        self._index = {node: index for index, node in enumerate(self._order)}
        domain_of = {member.node: member.domain for member in members}
        self._domains = [domain_of[node] for node in self._order]
        self._run_end = list(range(1, len(self._order) + 1))
        """For each index, the next one with another domain."""
        for index in reversed(range(len(self._order) - 1)):
            if self._domains[index] == self._domains[index + 1]:
                self._run_end[index] = self._run_end[index + 1]

    def holders(self, node: str, copies: int) -> Iterator[str]:
        """Yield the other members, best first: by domain, then the balanced default, then ring order."""
        own, count = self._index[node], len(self._order)
        domain = self._domains[own] or None
        chosen = dict.fromkeys(_holder_indices(own, count, copies))
        for in_domain in (False, True):
            yield from (self._order[index] for index in chosen if (self._domains[index] == domain) == in_domain)
            for index, stop in ((own + 1, count), (0, own)):
                while index < stop:
                    if (self._domains[index] == domain) != in_domain:
                        index = self._run_end[index]
                        continue
                    if index not in chosen:
                        yield self._order[index]
                    index += 1


def rank_holders(own: PlacementCandidate, others: Iterable[PlacementCandidate], copies: int) -> tuple[str, ...]:
    """Rank all other nodes as holders of the replicas of `own`, best first. The first `copies` should be used.

    Nodes with more overlap come first. Ties prefer another domain, then the balanced default, then ring
    order.
    """
    candidates = {candidate.node: candidate for candidate in others if candidate.node != own.node}
    max_overlap = max((candidate.overlap for candidate in candidates.values()), default=0)
    best = [candidate for candidate in candidates.values() if candidate.overlap == max_overlap]
    ring = HolderRing([own, *best]).holders(own.node, copies)
    rest = sorted(
        (candidate for candidate in candidates.values() if candidate.overlap < max_overlap),
        key=lambda candidate: (-candidate.overlap, candidate.node),
    )
    return (*ring, *(candidate.node for candidate in rest))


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


def assign_parity_groups(candidates: Iterable[PlacementCandidate], size: int) -> tuple[tuple[str, ...], ...]:
    """Assign nodes to groups sized as in `parity_groups`, with as few nodes of one domain in each group as possible.

    The result, including the order within each group, depends only on the set of candidates.
    """
    order = [candidate.node for candidate in sorted(candidates, key=lambda item: (item.domain, item.node))]
    count = len(parity_groups(order, size))
    return tuple(tuple(order[first::count]) for first in range(count))
