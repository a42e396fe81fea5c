"""Find the nodes that can supply a dead rank's tensors, for all salvaging nodes at once."""

from __future__ import annotations

import zlib
from collections import defaultdict
from dataclasses import dataclass
from itertools import islice

from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import ask_nodes, delegate_spacing, live_peers
from baftd.wire.messages.nodes.delegates import TwinQuery, TwinReply
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.records import read_inventory

SEARCH_TIMEOUT = 1.0
"""Seconds for which a search waits for a node. One that is still digesting must not hide the others' shards."""
MAX_TWINS = 3


@dataclass(frozen=True)
class TwinIndex:
    """What the live nodes hold of a job."""

    holders: dict[tuple[int, int, bytes], list[str]]
    """(epoch, step, tree digest) -> the nodes with such a shard."""
    unsettled: set[str]
    """The nodes that have live ranks, or have not answered."""

    def answer(self, query: TwinQuery) -> TwinReply:
        """Name a few nodes, and different ones to each sender."""
        holders = self.holders.get((*query.checkpoint, query.tree_digest), [])
        first = zlib.crc32(query.node.encode())
        rotated = (holders[(first + offset) % len(holders)] for offset in range(len(holders)))
        return TwinReply(
            nodes=list(islice((node for node in rotated if node != query.node), MAX_TWINS)),
            may_appear=any(node != query.node for node in self.unsettled),
        )


async def index_twins(context: DaemonContext, job: str) -> TwinIndex:
    """Ask this node and all other live ones for their shards."""
    nodes = [context.node, *await live_peers(context)]
    request = InventoryRequest(node=context.node, job=job, rescue=True, epochs=False)
    answers = await ask_nodes(context, nodes, request, InventoryReply, SEARCH_TIMEOUT + await delegate_spacing(context))
    holders = defaultdict(list)
    for node, reply in answers.replies.items():
        shards = (held.shard for record in reply.inventories for held in read_inventory(record).shards)
        for key in {(shard.token.epoch, shard.step, shard.tree_digest) for shard in shards if not shard.plan}:
            holders[key].append(node)
    living = (node for node, reply in answers.replies.items() if reply.living)
    return TwinIndex(dict(holders), {*living, *answers.errors})
