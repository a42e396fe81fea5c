"""Act as a job's delegate: ask all nodes on behalf of each. See `baftd.daemon.runtime.delegation`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from baftd.daemon.durable.shutdown import write_parent_for_others
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.twin_search import index_twins
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.replication.placement_service import PlacementService
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.delegation import SharedRounds
from baftd.daemon.runtime.fanout import delegate_spacing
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

_RequestT = TypeVar("_RequestT", bound=NodeMessage)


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
        index = await self._rounds.join(request.job, spacing, partial(index_twins, self._context, request.job))
        return index.answer(request)

    async def flush(self, request: DelegatedFlush) -> Ack:
        """Persist a crashed job from its replicas."""
        return await self._manager.flusher.flush_for_others(await self._find_job(request.job))

    async def write_parent(self, request: DelegatedParentWrite) -> Ack:
        """Persist the checkpoint that a job was about to load."""
        return await write_parent_for_others(self._context, await self._find_job(request.job))
