"""Which other nodes keep copies of a node's shards. Pure.

Nodes are put in an order in which neighbours lie in different failure domains, as far as their numbers allow. With k
copies, k + 1 nodes that follow one another make a group whose members keep each other's copies; where the nodes cannot
be divided so, each one's copies go to the k that follow it, in a ring. Both are the placements of Gemini (Wang et al.,
SOSP 2023), whose groups keep the number of node sets that lose a checkpoint as small as can be.

Nodes that hold the same tensors themselves go first: there only what differs has to be sent and kept.

Parity groups are dealt out like cards, one domain after the other, so that a domain is spread over as many as can be.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise, zip_longest

from baftd.errors import UsageError

__all__ = ["Seat", "arrange", "grouped", "keepers", "parity_groups", "placed"]


@dataclass(frozen=True)
class Seat:
    """A node that can keep copies. `domain`: what fails together; empty: the node alone. `alike`: how much of
    what is to be copied it holds itself, in 64ths."""

    node: str
    domain: str = ""
    alike: int = 0


def arrange(seats: Iterable[Seat]) -> tuple[str, ...]:
    """The nodes in an order in which neighbours lie in different domains, if no domain has more than half of them."""
    domains: dict[str, list[str]] = defaultdict(list)
    for seat in sorted(seats, key=lambda one: one.node):
        domains[seat.domain or f"\0{seat.node}"].append(seat.node)
    columns = sorted(domains.values(), key=lambda nodes: (-len(nodes), nodes))
    return tuple(node for row in zip_longest(*columns) for node in row if node is not None)


def placed(nodes: Sequence[str], copies: int) -> dict[str, tuple[str, ...]]:
    """For each node those that keep its copies: `copies` of them, or all others where there are fewer."""
    size, count = copies + 1, len(nodes)
    grouped = count > 0 and count % size == 0
    found: dict[str, tuple[str, ...]] = {}
    for at, node in enumerate(nodes):
        first = at - at % size
        ring = (nodes[(at + step) % count] for step in range(1, min(size, count)))
        found[node] = tuple(n for n in nodes[first : first + size] if n != node) if grouped else tuple(ring)
    return found


def keepers(own: Seat, others: Iterable[Seat], copies: int) -> tuple[str, ...]:
    """All other nodes, the best place for a copy of the own node's shards first; the first `copies` are to be asked.

    Among nodes that hold equally much themselves: those of another domain, as `placed` says, then those next in order.
    """
    seats = {seat.node: seat for seat in others if seat.node != own.node}
    most = max((seat.alike for seat in seats.values()), default=0)
    best = [seat for seat in seats.values() if seat.alike == most]
    order = arrange([own, *best])
    at = order.index(own.node)
    chosen = placed(order, copies)[own.node]
    ring = [*chosen, *(node for node in order[at + 1 :] + order[:at] if node not in chosen)]
    ring.sort(key=lambda node: bool(own.domain) and seats[node].domain == own.domain)
    rest = sorted((seat for seat in seats.values() if seat.alike < most), key=lambda seat: (-seat.alike, seat.node))
    return (*ring, *(seat.node for seat in rest))


def parity_groups(nodes: Sequence[str], group: int) -> tuple[tuple[str, ...], ...]:
    """The nodes in groups of at most `group`, in order, whose sizes differ by at most one. A node alone would be
    protected by nobody: three nodes in groups of two are one group.

    Raises UsageError for groups of fewer than two nodes.
    """
    if group < 2:
        raise UsageError(f"a parity group of {group} protects nothing; 2 nodes or more are needed.")
    number = max(1, min(-(-len(nodes) // group), len(nodes) // 2))
    cuts = [len(nodes) * at // number for at in range(number + 1)]
    return tuple(tuple(nodes[start:stop]) for start, stop in pairwise(cuts))


def grouped(seats: Iterable[Seat], size: int) -> tuple[tuple[str, ...], ...]:
    """Parity groups of at most `size` nodes, as many and as large as `parity_groups` makes them. No group has more
    nodes of a domain than it must. All who know the same seats find the same groups, and the same order in each."""
    order = [seat.node for seat in sorted(seats, key=lambda one: (one.domain, one.node))]
    number = len(parity_groups(order, size))
    return tuple(tuple(order[first::number]) for first in range(number))
