"""Predict where replicas end up when their planned holders refuse them for lack of memory."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import islice

from baftd.checkpoint.redundancy.holder_search import MAX_FULL_NODES
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.checkpoint.redundancy.replica_plan import NodeRanges, ReplicaPlan


def place_within(
    plan: ReplicaPlan, ranges: NodeRanges, slot_bytes: Mapping[str, int], free: Mapping[str, int]
) -> ReplicaPlan | None:
    """Return the placement that fits, or None if some node gets no replica, so that no step is replicated.

    Args:
        plan: The placement that does not fit.
        slot_bytes: The size of one slot of each of a node's ranks together.
        free: The bytes that each node has beside its slots.
    """
    if plan.mode == "parity":  # A group has no stand-ins.
        return None
    nodes, left = list(ranges.nodes), dict(free)
    position_of = {node: position for position, node in enumerate(nodes)}
    peers: dict[str, dict[str, int]] = {node: {} for node in plan.peers}

    def place(sender: str, holder: str) -> bool:
        total = ranges.total_bytes(sender)
        tensors = total if plan.mode == "peer" else ranges.missing_bytes(sender, holder)
        needed = NUM_BUFFERS * (tensors + slot_bytes[sender] - total)
        qualifies = plan.mode != "replicas" or tensors < total
        if not qualifies or holder in peers[sender] or needed > left[holder]:
            return False
        left[holder] -= needed
        peers[sender][holder] = tensors
        return True

    def stand_ins(sender: str, holder: str) -> Iterable[str]:
        following = (nodes[(position_of[holder] + offset) % len(nodes)] for offset in range(1, len(nodes)))
        return islice((node for node in following if node != sender), MAX_FULL_NODES - 1)

    for copy in range(max(map(len, plan.peers.values()))):
        planned = {sender: list(holders)[copy] for sender, holders in plan.peers.items() if copy < len(holders)}
        refused = [sender for sender, holder in planned.items() if not place(sender, holder)]
        for sender in refused:
            is_placed = any(place(sender, node) for node in stand_ins(sender, planned[sender]))
            if not is_placed and not peers[sender]:
                return None
    return ReplicaPlan(plan.mode, peers=peers)
