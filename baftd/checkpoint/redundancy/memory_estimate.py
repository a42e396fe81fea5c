"""How much shared memory each node needs for slots: before anything is reserved, from the layout alone. Pure.

A slot holds the 4 KiB header block, the image's JSON header, the tensors the rank saves and room for its small state.
A rank has 3 slots with the memory tier alone (committed, sealed, filling), 4 with a durable tier or in a cluster, and 5
where its shards are copied to other nodes: the one that is copied, and the newest of which there are copies, stay. For
shards of other nodes a node keeps 2 places each (the newest whole one, and the one that comes in), which take no memory
for what it holds itself, and so for parity. While a job is laid out anew the old generation stays until the first
commit of the new one: room for both is needed. All sizes are bytes; the JSON header is estimated from above.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from baftd.checkpoint.planning.assignment import Assignment
from baftd.checkpoint.redundancy.replica_buffers import PLACES
from baftd.checkpoint.redundancy.replica_plan import Protection, Redundancy
from baftd.checkpoint.serialization.shard import PAGE
from baftd.display import format_bytes

__all__ = [
    "NodeMemory",
    "memory_per_node",
    "room_problem",
    "slot_bytes",
    "slots_per_rank",
]

_HEADER_BASE = 2048
_HEADER_ENTRY = 256
"""Of a range in the JSON header, at most, its name left out; the pad before it included."""


@dataclass(frozen=True)
class NodeMemory:
    """Bytes of shared memory on one node.

    slots: of its own ranks. received: places for copies of other nodes' shards. parity: places for parity of its
    group. before: all of the generation that this one replaces.
    """

    slots: int = 0
    received: int = 0
    parity: int = 0
    before: int = 0

    @property
    def generation(self) -> int:
        """What this generation needs, when the one before it is gone."""
        return self.slots + self.received + self.parity

    @property
    def total(self) -> int:
        """What must fit at once."""
        return self.generation + self.before

    def parts(self) -> tuple[tuple[str, int], ...]:
        """(what, bytes) of all that is not zero, for people."""
        named = (
            ("own slots", self.slots),
            ("copies of other nodes", self.received),
            ("parity", self.parity),
            ("the generation before", self.before),
        )
        return tuple((what, nbytes) for what, nbytes in named if nbytes)


def slots_per_rank(mode: Redundancy, *, nodes: int, durable: bool, given: int | None = None) -> int:
    """As the daemon makes them. given: the number that the settings name; it is taken as it is."""
    if given is not None:
        return given
    if nodes > 1:
        return 5 if mode in ("auto", "peer", "parity") else 4
    return 4 if durable else 3


def slot_bytes(assignment: Assignment, rank: int, small_room: int) -> int:
    """A rank's slot file. `small_room`: kept for the small state (`shard.small_room_for`)."""
    return PAGE + _pages(_header_bytes(assignment, rank) + assignment.loads[rank] + small_room)


def _header_bytes(assignment: Assignment, rank: int) -> int:
    header = _HEADER_BASE + _HEADER_ENTRY * assignment.entries[rank] + assignment.name_bytes[rank]
    if assignment.mode == "divided":  # then the header says too what the rank holds
        entries, names = assignment.held[rank]
        header += _HEADER_ENTRY * entries + names
    return _pages(header)


def memory_per_node(
    assignment: Assignment,
    node_of_rank: Mapping[int, str],
    protection: Protection,
    *,
    durable: bool = False,
    small_room: int = 1 << 20,
    slots: int | None = None,
    before: Mapping[str, NodeMemory] | None = None,
) -> dict[str, NodeMemory]:
    """What each node needs. `slots`: of each rank, where the settings name a number (`slots_per_rank`). `before`: the
    generation that runs now, when the job is to be laid out anew."""
    shard: dict[str, int] = defaultdict(int)
    apart: dict[str, int] = defaultdict(int)
    """Of a node's shards what no other node can have: headers and small states."""
    for rank in range(assignment.layout.world):
        shard[node_of_rank[rank]] += slot_bytes(assignment, rank, small_room)
        apart[node_of_rank[rank]] += _header_bytes(assignment, rank) + _pages(small_room)
    received: dict[str, int] = defaultdict(int)
    for node, keepers in protection.peers.items():
        for keeper, nbytes in keepers.items():
            received[keeper] += PLACES * (apart[node] + _pages(nbytes))
    parity: dict[str, int] = {}
    for group in protection.groups:
        for node in group:
            others = [shard[other] for other in group if other != node and other in shard]
            if others:
                parity[node] = PLACES * _pages(-(-max(others) // (len(group) - 1)))
    each = slots_per_rank(protection.mode, nodes=len(shard), durable=durable, given=slots)
    old = before or {}
    return {
        node: NodeMemory(
            slots=each * shard.get(node, 0),
            received=received.get(node, 0),
            parity=parity.get(node, 0),
            before=old[node].generation if node in old else 0,
        )
        for node in sorted({*shard, *received, *parity, *old})
    }


def room_problem(memory: Mapping[str, NodeMemory], limit: int) -> str:
    """Why slots do not fit into `limit` bytes a node: the one that needs most, with the sum. Empty if they do."""
    if not memory:
        return ""
    node = max(memory, key=lambda one: (memory[one].total, one))
    need = memory[node]
    if need.total <= limit:
        return ""
    too_small = sum(one.total > limit for one in memory.values())
    parts = " + ".join(f"{what} {format_bytes(nbytes, rounding='up')}" for what, nbytes in need.parts())
    others = f" ({too_small} of {len(memory)} nodes do not have enough)" if too_small > 1 else ""
    total = f" = {format_bytes(need.total, rounding='up')}" if len(need.parts()) > 1 else ""
    available = format_bytes(limit, rounding="down")
    return f"node {node} needs {parts}{total} of shared memory, and {available} are there{others}"


def _pages(nbytes: int) -> int:
    return -(-nbytes // PAGE) * PAGE
