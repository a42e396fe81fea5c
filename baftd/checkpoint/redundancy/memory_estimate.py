"""Estimate the shared memory that each node needs for slots, from the layout alone and before anything is reserved.

A slot holds a 4 KiB header block, the shard's JSON header, the rank's tensors and space for its auxiliary state. The
number of slots per rank follows `memory_policy`.

A node has 2 buffers for each replica or parity block that it stores: the newest complete one and the incoming one.
Ranges that the node holds itself take no space in a replica. All sizes are in bytes, and the JSON header size is an
upper bound.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from baftd.checkpoint.redundancy.memory_policy import slot_counts
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.checkpoint.serialization.shard import PAGE
from baftd.text.display import format_bytes

if TYPE_CHECKING:  # These import NumPy, which would lengthen the daemon's start.
    from baftd.checkpoint.planning.assignment import Assignment
    from baftd.checkpoint.redundancy.replica_plan import ReplicaPlan

__all__ = ["NodeMemory", "describe_shortfall", "memory_per_node", "slot_overhead", "with_metadata"]

_HEADER_BASE = 2048
_HEADER_ENTRY = 256
"""An upper bound on the JSON header bytes for one range and its preceding pad, excluding its name."""
_METADATA_SHARE = 0.005
"""For chunk lists and page tables."""
_METADATA_BYTES_PER_RANK = 4 << 20
"""For auxiliary state that grows."""
_JOURNAL_BYTES = 4 << 20
"""The size at which a job's journal is compacted."""


@dataclass(frozen=True)
class NodeMemory:
    """Bytes of shared memory on one node. The field names are keys of `baftd plan --json`.

    Attributes:
        slots: Slots of the node's own ranks, at the peak.
        received: Buffers for replicas of other nodes' shards.
        parity: Buffers for the parity of the node's group.
        before: Always 0.
        steady_slots: The part of `slots` that is in use between durable writes and replications.
        slots_per_rank: The number of slots at the peak.
    """

    slots: int = 0
    received: int = 0
    parity: int = 0
    before: int = 0
    steady_slots: int = 0
    slots_per_rank: int = 0

    @property
    def steady(self) -> int:
        """The bytes in use between durable writes and replications."""
        return self.steady_slots + self.received + self.parity

    @property
    def total(self) -> int:
        """The peak requirement."""
        return self.slots + self.received + self.parity

    @property
    def buffers(self) -> int:
        """The bytes that are stored for other nodes."""
        return self.received + self.parity

    @property
    def slot_bytes(self) -> int:
        """The size of one slot of each rank together."""
        return self.slots // max(1, self.slots_per_rank)

    def with_slots(self, count: int) -> NodeMemory:
        """Return the memory with at most `count` slots per rank."""
        count = min(count, self.slots_per_rank)
        slots = count * self.slot_bytes
        return replace(self, slots=slots, steady_slots=min(self.steady_slots, slots), slots_per_rank=count)

    def parts(self) -> tuple[tuple[str, int], ...]:
        """Return (label, bytes) for each nonzero component, for display."""
        named = (("own slots", self.slots), ("peer replicas", self.received), ("parity", self.parity))
        return tuple((label, nbytes) for label, nbytes in named if nbytes)


def slot_overhead(entries: int, name_bytes: int) -> int:
    """Return the bytes of a slot besides its `entries` tensors and its auxiliary state, including the rounding."""
    return 2 * PAGE + _round_to_pages(_HEADER_BASE + _HEADER_ENTRY * entries + name_bytes)


def with_metadata(nbytes: int, ranks: int) -> int:
    """Return the memory to recommend for a node whose `ranks` have `nbytes` of slots and buffers.

    This allows for all that the metadata may grow to, which is more than the state of a small job. Nothing is therefore
    refused for lack of the difference: the daemon counts the metadata that exists.
    """
    return nbytes + int(_METADATA_SHARE * nbytes) + ranks * _METADATA_BYTES_PER_RANK + _JOURNAL_BYTES


def _header_bytes(assignment: Assignment, rank: int) -> int:
    header = _HEADER_BASE + _HEADER_ENTRY * assignment.entries[rank] + assignment.name_bytes[rank]
    if assignment.mode != "all":  # The header then also lists the ranges that the rank holds.
        entries, names = assignment.held[rank]
        header += _HEADER_ENTRY * entries + names
    return _round_to_pages(header)


def memory_per_node(
    assignment: Assignment,
    node_of_rank: Mapping[int, str],
    replica_plan: ReplicaPlan,
    *,
    durable: bool = False,
    aux_capacity: int = 1 << 20,
    slots: int | None = None,
    limit: int | None = None,
    device: bool = False,
) -> dict[str, NodeMemory]:
    """Return the shared memory that each node needs.

    Args:
        slots: The configured number of slots for each rank, if any.
        limit: The bytes that a node may use. Ranks get fewer slots, down to the minimum, to stay within it.
        device: The state is on accelerators.
    """
    shard: dict[str, int] = defaultdict(int)
    unique: dict[str, int] = defaultdict(int)
    """The bytes of a node's shards that no other node can have: headers and auxiliary state."""
    for rank in range(assignment.layout.world):
        node, header = node_of_rank[rank], _header_bytes(assignment, rank)
        shard[node] += PAGE + _round_to_pages(header + assignment.loads[rank] + aux_capacity)
        unique[node] += header + _round_to_pages(aux_capacity)
    received: dict[str, int] = defaultdict(int)
    for node, holders in replica_plan.peers.items():
        for holder, nbytes in holders.items():
            received[holder] += NUM_BUFFERS * (unique[node] + _round_to_pages(nbytes))
    parity: dict[str, int] = {}
    for group in replica_plan.groups:
        for node in group:
            others = [shard[other] for other in group if other != node and other in shard]
            if others:
                parity[node] = NUM_BUFFERS * _round_to_pages(-(-max(others) // (len(group) - 1)))
    ranks_on = Counter(node_of_rank[rank] for rank in range(assignment.layout.world))
    memory = {}
    for node in sorted({*shard, *received, *parity}):
        size = shard.get(node, 0)
        buffers = NodeMemory(received=received.get(node, 0), parity=parity.get(node, 0))
        counts = slot_counts(
            replica_plan.mode, nodes=len(shard), durable=durable, configured=slots,
            slot_bytes=size // max(1, ranks_on[node]), device=device,
        )  # fmt: skip
        count = counts.peak if size else 0
        if limit is not None and size:
            count = max(counts.minimum, min(count, (limit - buffers.total) // size))
        memory[node] = replace(
            buffers, slots=count * size, steady_slots=min(count, counts.steady) * size, slots_per_rank=count
        )
    return memory


def describe_shortfall(memory: Mapping[str, NodeMemory], limit: int) -> str:
    """Describe the largest requirement above `limit` bytes per node, or return an empty string if all nodes fit."""
    if not memory:
        return ""
    node = max(memory, key=lambda item: (memory[item].total, item))
    need = memory[node]
    if need.total <= limit:
        return ""
    too_small = sum(item.total > limit for item in memory.values())
    parts = " + ".join(f"{label} {format_bytes(nbytes, rounding='up')}" for label, nbytes in need.parts())
    others = f" ({too_small} of {len(memory)} nodes do not have enough)" if too_small > 1 else ""
    total = f" = {format_bytes(need.total, rounding='up')}" if len(need.parts()) > 1 else ""
    available = format_bytes(limit, rounding="down")
    return f"node {node} needs {parts}{total} of shared memory, but only {available} is available{others}"


def _round_to_pages(nbytes: int) -> int:
    return -(-nbytes // PAGE) * PAGE
