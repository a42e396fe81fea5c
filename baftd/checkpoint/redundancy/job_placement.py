"""Place the replicas or the parity of all nodes of a job at once, in about linear time.

Nodes compare their tensors through *sketches*: the digests of large chunks that are multiples of a common stride. Two
nodes therefore sample the same chunks of the tensors that they share, wherever those are in their shards.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, islice, pairwise
from operator import or_

from baftd.checkpoint.redundancy.holder_search import MAX_FULL_NODES, MAX_SUBSTITUTES
from baftd.checkpoint.redundancy.placement import (
    HolderChoice,
    HolderRing,
    PlacementCandidate,
    assign_parity_groups,
    choose_from_rings,
)

SKETCH_CHUNKS = 128
"""The least number of chunks that the stride should select, if there are that many."""
MAX_SKETCH_CHUNKS = 1024
_KEY_BYTES = 8


def sketch_stride(digests: Collection[bytes]) -> int:
    """Return the stride for a job in which a typical node has these chunks."""
    return max(1, len(digests) // SKETCH_CHUNKS)


def make_sketch(digests: Iterable[bytes], stride: int) -> bytes:
    """Return the sketch of a node's chunks. It is empty only if they are."""
    keys = sorted(digest[:_KEY_BYTES] for digest in digests)
    selected = [key for key in keys if int.from_bytes(key, "little") % stride == 0]
    return b"".join(selected[:MAX_SKETCH_CHUNKS] or keys[:1])


def _keys(sketch: bytes) -> list[bytes]:
    return [sketch[start : start + _KEY_BYTES] for start in range(0, len(sketch), _KEY_BYTES)]


def is_outside(domain: str, peer: PlacementCandidate) -> bool:
    """Return whether `peer` is in another domain. A node without a label is a domain of its own."""
    return not peer.domain or peer.domain != domain


@dataclass(frozen=True)
class NodeChoice:
    """The holders for one node. `peers` describes those that `holders` names."""

    holders: HolderChoice
    peers: Sequence[PlacementCandidate]
    has_twin_inside: bool
    """Whether a node of its own domain holds all of its tensors."""


class JobPlacement:
    """Chooses each node's distant and balanced holders, as `placement` describes, and the first few stand-ins.

    A set of nodes is an integer with a bit for each. Twins have equal sets, and so share their rings.
    """

    def __init__(self, members: Sequence[PlacementCandidate], sketches: Mapping[str, bytes]) -> None:
        self._members = {member.node: member for member in members}
        self._sketches = sketches
        self._bits = {node: 1 << position for position, node in enumerate(self._members)}
        self._everyone = (1 << len(self._members)) - 1
        self._rings: dict[int, HolderRing] = {}
        self._domains: dict[str, int] = defaultdict(int)
        self._owners: dict[bytes, int] = {}
        for node, bit in self._bits.items():
            self._domains[self._members[node].domain] |= bit
            for key in _keys(sketches[node]):
                self._owners[key] = self._owners[key] | bit if key in self._owners else bit

    def choose(self, node: str, copies: int, *, min_overlap: int, whole: bool) -> NodeChoice:
        """Choose holders for `node` among the nodes that hold at least `min_overlap` 64ths of its tensors."""
        levels = [(overlap, nodes) for overlap, nodes in self._levels(node) if overlap >= min_overlap]
        if not levels:
            return NodeChoice(HolderChoice((), (), ()), (), has_twin_inside=False)
        domain, limit = self._members[node].domain, copies + MAX_FULL_NODES
        ranked: dict[str, PlacementCandidate] = {}
        rings = list(accumulate((nodes | self._bits[node] for _, nodes in levels), or_))

        def describe(peer: str) -> PlacementCandidate:
            overlap = next(overlap for overlap, nodes in levels if nodes & self._bits[peer])
            return replace(self._members[peer], overlap=overlap)

        outside: list[str] = []
        for ring in rings:  # Each yields the nodes of other domains first.
            ranked |= {peer: describe(peer) for peer in islice(self._ring(ring).holders(node, 1), limit)}
            outside = [name for name, peer in ranked.items() if is_outside(domain, peer)]
            if len(ranked) >= limit and len(outside) > copies + MAX_SUBSTITUTES:
                break
        overlap, twins = levels[0]
        distant, balanced = choose_from_rings(
            node, self._ring(rings[-1]), self._ring(rings[0]), ranked, copies, overlap=overlap, whole=whole
        )
        others = [peer for peer in ranked if peer not in distant + balanced]
        substitutes = [peer for peer in others if peer in outside][:MAX_SUBSTITUTES]
        stand_ins = tuple(dict.fromkeys([*others[:MAX_FULL_NODES], *substitutes]))
        return NodeChoice(
            HolderChoice(distant, balanced, stand_ins),
            [describe(peer) for peer in distant + balanced + stand_ins],
            has_twin_inside=overlap == 64 and bool(domain) and bool(twins & self._domains[domain]),
        )

    def _levels(self, node: str) -> list[tuple[int, int]]:
        """Return the other nodes by the 64ths of the node's tensors that they hold, most first."""
        keys = _keys(self._sketches[node])
        by_count = {0: self._everyone & ~self._bits[node]}
        for owners, chunks in Counter(self._owners[key] for key in keys).items():
            refined: dict[int, int] = defaultdict(int)
            for count, nodes in by_count.items():
                refined[count] |= nodes & ~owners
                refined[count + chunks] |= nodes & owners
            by_count = {count: nodes for count, nodes in refined.items() if nodes}

        def overlap(count: int) -> int:
            return max(64 * count // len(keys), min(count, 1)) if keys else 64

        return [(overlap(count), by_count[count]) for count in sorted(by_count, reverse=True) if by_count[count]]

    def _ring(self, nodes: int) -> HolderRing:
        if nodes not in self._rings:
            self._rings[nodes] = HolderRing([self._members[name] for name, bit in self._bits.items() if nodes & bit])
        return self._rings[nodes]


@dataclass(frozen=True)
class ParityLayout:
    """The parity group of every node."""

    groups: Mapping[str, tuple[str, ...]]
    claims: Mapping[str, int] = field(default_factory=dict)
    """If the groups have shrunk to cover the loss of a domain, the bytes per step that each node stores."""
    shortage: tuple[str, int] | None = None
    """If memory has prevented that, the node that lacks the most, and how many bytes per step."""

    @cached_property
    def next_groups(self) -> Mapping[str, tuple[str, ...]]:
        """For each node, the group after its own in a ring of all groups. It is empty if there is only one."""
        ring = list(dict.fromkeys(self.groups.values()))
        if len(ring) == 1:
            return {}
        return {node: following for group, following in pairwise([*ring, ring[0]]) for node in group}


def lay_out_parity(
    members: Sequence[PlacementCandidate],
    size: int,
    shard_bytes: Mapping[str, int],
    capacity: Mapping[str, int],
) -> ParityLayout:
    """Group at least two nodes. Groups shrink to cover the loss of a domain if all nodes have the memory."""

    def by_node(groups: Iterable[tuple[str, ...]]) -> dict[str, tuple[str, ...]]:
        return {node: group for group in groups for node in group}

    groups = assign_parity_groups(members, size)
    smaller = assign_parity_groups(members, size, shrink=True)
    if len(smaller) <= len(groups):
        return ParityLayout(by_node(groups))
    needed = {
        node: max(shard_bytes[other] for other in group if other != node) // (len(group) - 1)
        for node, group in by_node(smaller).items()
    }
    missing, fullest = max((nbytes - capacity[node], node) for node, nbytes in needed.items())
    if missing > 0:
        return ParityLayout(by_node(groups), shortage=(fullest, missing))
    return ParityLayout(by_node(smaller), claims=needed)
