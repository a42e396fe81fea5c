"""Find out which nodes take part in an attempt and what they hold, and tell a node where to place its shards.

The job's delegate does this for all nodes. See `placement_service.py`.
"""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property

from baftd.checkpoint.redundancy.job_placement import JobPlacement, ParityLayout, lay_out_parity
from baftd.checkpoint.redundancy.placement import PlacementCandidate
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_nodes
from baftd.errors import Degraded
from baftd.wire.messages.nodes.delegates import PlacementPeer, PlacementReply, PlacementRequest
from baftd.wire.messages.nodes.replication import ReplicaProbeReply, ReplicaProbeRequest

REQUEST_TIMEOUT = 10.0
"""Seconds to wait for a reply. Peers reply within a few seconds even while a transfer is running."""
UNRESPONSIVE_NODE_TIMEOUT = 1.0
"""A shorter timeout for a node that missed the last census, because every replication waits for it."""
MEMBERSHIP_TTL = 10.0
"""The least seconds for which a census is used. Also the backoff after two consecutive failures."""
MAX_NAMED_NODES = 4
"""The unresponsive nodes that an error names."""
COMPARED_NODES = 3
"""The nodes whose transfers a slow one is compared with."""


@dataclass(frozen=True)
class Probed:
    """The result of probing nodes."""

    participants: dict[str, ReplicaProbeReply]
    domains: dict[str, str]
    unresponsive: list[str]

    def covers(self, nodes: Iterable[str]) -> bool:
        """Return whether all `nodes` take part and still have the step."""
        return all(node in self.participants and self.participants[node].has_step for node in nodes)


async def probe_nodes(
    context: DaemonContext, request: PlacementRequest, nodes: Collection[str] | None, suspects: Collection[str]
) -> Probed:
    """Ask the live ones of `nodes`, or else of the cluster, whether they take part, and for their sketches."""
    live = [lease.info for lease in await context.coordinator.nodes() if lease.alive]
    domains = {node.name: node.domain for node in live if nodes is None or node.name in nodes}
    domains[request.node] = request.domain  # even if its lease has expired
    probe = ReplicaProbeRequest(
        node=context.node,
        job=request.job,
        token=request.token,
        step=request.step,
        stride=request.stride,
        measure=bool(request.parity_group) and any(domains.values()),
    )
    slow = [node for node in domains if node in suspects]
    rest = [node for node in domains if node not in suspects]
    answers = await asyncio.gather(
        ask_nodes(context, rest, probe, ReplicaProbeReply, REQUEST_TIMEOUT),
        ask_nodes(context, slow, probe, ReplicaProbeReply, UNRESPONSIVE_NODE_TIMEOUT),
    )
    replies = answers[0].replies | answers[1].replies
    participants = {node: replies[node] for node in domains if node in replies and replies[node].takes_part}
    return Probed(participants, domains, [node for node in domains if node not in replies])


@dataclass
class Census:
    """The nodes of one attempt at one time. Do not change it after the first call of `reply`."""

    members: Mapping[str, PlacementCandidate]
    """All nodes that have taken part. One that is absent for a while must not shift the others."""
    replies: Mapping[str, ReplicaProbeReply]
    """Their last replies."""
    present: Collection[str]
    unresponsive: Collection[str]
    placement: JobPlacement
    """It compares the sketches of the members, which therefore need no overlaps."""
    _parity: dict[int, ParityLayout] = field(default_factory=dict, init=False)

    @cached_property
    def _ring_id(self) -> int:
        seats = sorted((member.node, member.domain) for member in self.members.values())
        return zlib.crc32(repr(seats).encode())

    @cached_property
    def _domain_sizes(self) -> Counter[str]:
        return Counter(member.domain for member in self.members.values())

    @cached_property
    def left_out(self) -> dict[str, float]:
        """The nodes that stay out of parity groups, and for how many seconds. At least two nodes remain."""
        leaving = sorted(node for node in self.present if self.replies[node].left_out_for)
        return {node: self.replies[node].left_out_for for node in leaving[: max(0, len(self.present) - 2)]}

    def reply(self, request: PlacementRequest, valid_for: float) -> PlacementReply:
        """Tell a member where to place its shards. Raise `Degraded` if no other node qualifies."""
        domain = self.members[request.node].domain
        inside = self._domain_sizes[domain] if domain else 1
        reply = PlacementReply(
            ring_id=self._ring_id,
            valid_for=valid_for,
            has_node_outside=len(self.members) > inside,
            unresponsive=sorted(self.unresponsive)[:MAX_NAMED_NODES],
        )
        has_others = len(self.present) > 1
        if request.parity_group:
            if not has_others and self.unresponsive:
                return reply
            if not has_others:
                raise Degraded(f"node {request.node} has no parity group: no other node takes part in the job.")
            layout = self._lay_out_parity(request.parity_group)
            reply.group = list(layout.groups.get(request.node, ()))
            reply.claim = layout.claims.get(request.node)
            reply.shortage = layout.shortage
            reply.stand_ins = list(layout.next_groups.get(request.node, ())[:COMPARED_NODES])
            peers = [self.members[node] for node in (*reply.group, *reply.stand_ins) if node != request.node]
        else:
            choice = self.placement.choose(
                request.node, request.copies, min_overlap=request.min_overlap, whole=request.whole
            )
            peers = list(choice.peers)
            has_candidate = any(peer.node in self.present or peer.node in self.unresponsive for peer in peers)
            if has_others and not has_candidate:
                raise Degraded(f"node {request.node} has no replicas: no other node holds the same tensors.")
            reply.distant = list(choice.holders.distant)
            reply.balanced = list(choice.holders.balanced)
            reply.stand_ins = list(choice.holders.stand_ins)
            reply.has_twin_inside = choice.has_twin_inside
        reply.peers = [PlacementPeer(peer.node, peer.domain, peer.overlap, peer.node in self.present) for peer in peers]
        return reply

    def _lay_out_parity(self, size: int) -> ParityLayout:
        if size not in self._parity:
            shard_bytes = {node: reply.shard_bytes for node, reply in self.replies.items()}
            capacity = {node: reply.capacity for node, reply in self.replies.items()}
            seats = [self.members[node] for node in self.present if node not in self.left_out]
            self._parity[size] = lay_out_parity(seats, size, shard_bytes, capacity)
        return self._parity[size]


def describe_unresponsive(reply: PlacementReply) -> list[str]:
    """Name both ends of each connection that has failed in a census, since any node may show the text."""
    return [f"node {reply.delegate} cannot reach node {node}" for node in reply.unresponsive]
