"""Act as a job's delegate: ask all nodes on behalf of each. See `baftd.daemon.runtime.delegation`."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TypeVar

from msgspec.structs import replace

from baftd.daemon.durable.shutdown import write_parent_for_others
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.replication.placement_service import PlacementService
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.delegation import SharedRounds
from baftd.daemon.runtime.fanout import ask_nodes, delegate_spacing, live_peers
from baftd.wire import codec
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import NodeReply
from baftd.wire.messages.nodes.base import NodeMessage
from baftd.wire.messages.nodes.delegates import (
    DelegatedFlush,
    DelegatedParentWrite,
    TwinQuery,
    TwinReply,
)
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.records import read_inventory

_RequestT = TypeVar("_RequestT", bound=NodeMessage)

SEARCH_TIMEOUT = 1.0
"""Seconds for which a search waits for a node. One that is still digesting must not hide the others' shards."""
MAX_TWINS = 3


class DelegateHandler:
    """Answers the requests that nodes send to a delegate. Most do not need the job to be on this node."""

    def __init__(
        self,
        context: DaemonContext,
        manager: CheckpointManager,
        find_job: Callable[[str], Awaitable[LocalJob | None]],
    ) -> None:
        self.placements = PlacementService(context)
        self._context = context
        self._manager = manager
        self._find_job = find_job
        self._rounds = SharedRounds(context.tasks)

    async def share_round(
        self, run_round: Callable[[_RequestT], Awaitable[NodeReply]], request: _RequestT
    ) -> NodeReply:
        """Answer a request with the result of one call of `run_round` for all equal requests of other nodes."""
        spacing = await delegate_spacing(self._context)
        key = codec.encode(replace(request, node=self._context.node, to="", id=0, nonce=0))
        return await self._rounds.join(key, spacing, partial(run_round, request))

    async def find_twins(self, request: TwinQuery) -> TwinReply:
        """Answer from one survey of the job's shards, which requests for any layout share."""
        spacing = await delegate_spacing(self._context)
        index = await self._rounds.join(request.job, spacing, partial(_index_twins, self._context, request.job))
        return index.answer(request)

    async def flush(self, request: DelegatedFlush) -> Ack:
        """Persist a crashed job from its replicas."""
        return await self._manager.flusher.flush_for_others(await self._find_job(request.job))

    async def write_parent(self, request: DelegatedParentWrite) -> Ack:
        """Persist the checkpoint that a job was about to load."""
        return await write_parent_for_others(self._context, await self._find_job(request.job))


@dataclass(frozen=True)
class _TwinIndex:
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


async def _index_twins(context: DaemonContext, job: str) -> _TwinIndex:
    """Ask this node and all other live ones for their shards, to find those that can supply a dead rank's tensors."""
    nodes = [context.node, *await live_peers(context)]
    request = InventoryRequest(node=context.node, job=job, rescue=True, epochs=False)
    answers = await ask_nodes(context, nodes, request, InventoryReply, SEARCH_TIMEOUT + await delegate_spacing(context))
    holders = defaultdict(list)
    for node, reply in answers.replies.items():
        shards = (held.shard for record in reply.inventories for held in read_inventory(record).shards)
        for key in {(shard.token.epoch, shard.step, shard.tree_digest) for shard in shards if not shard.plan}:
            holders[key].append(node)
    living = (node for node, reply in answers.replies.items() if reply.living)
    return _TwinIndex(dict(holders), {*living, *answers.errors})
