"""Act as a job's delegate: ask all nodes on behalf of each. See `baftd.daemon.runtime._delegation`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from msgspec.structs import replace

from baftd.daemon.durable._shutdown import write_parent_for_others
from baftd.daemon.job._twin_search import index_twins
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.replication._placement_service import PlacementService
from baftd.daemon.runtime._delegation import SharedRounds
from baftd.daemon.runtime._fanout import answer_idle_query, answer_shard_count, delegate_spacing, spread_end
from baftd.daemon.runtime.context import DaemonContext
from baftd.wire import codec
from baftd.wire.messages._delegates import (
    DelegatedFlush,
    DelegatedParentWrite,
    DelegatedRequest,
    DelegatedSave,
    IdleQuery,
    PlacementRequest,
    ShardCountQuery,
    SpreadDeath,
    SpreadEnd,
    SpreadSnapshot,
    TwinQuery,
)
from baftd.wire.messages.nodes import NodeReply

_SharedRequest = (
    SpreadSnapshot | SpreadEnd | IdleQuery | ShardCountQuery | DelegatedSave | DelegatedFlush | DelegatedParentWrite
)


class DelegateHandler:
    """Answers the requests that nodes send to a delegate. Most do not need the job to be on this node."""

    def __init__(
        self,
        context: DaemonContext,
        rank_failures: RankFailureNotifier,
        manager: CheckpointManager,
        find_job: Callable[[str], Awaitable[LocalJob | None]],
    ) -> None:
        self.placements = PlacementService(context)
        self._context = context
        self._rank_failures = rank_failures
        self._manager = manager
        self._find_job = find_job
        self._rounds = SharedRounds(context.tasks)

    async def handle(self, request: DelegatedRequest) -> NodeReply:
        """Answer a request, together with the equal ones of other nodes."""
        context = self._context
        if isinstance(request, PlacementRequest):
            return await self.placements.place(request)
        if isinstance(request, SpreadDeath):
            return await self._rank_failures.notices.spread(request)
        spacing = await delegate_spacing(context)
        if isinstance(request, TwinQuery):
            index = await self._rounds.join(request.job, spacing, partial(index_twins, context, request.job))
            return index.answer(request)
        key = codec.encode(replace(request, node=context.node, to="", id=0, nonce=0))
        return await self._rounds.join(key, spacing, partial(self._run_round, request))

    async def _run_round(self, request: _SharedRequest) -> NodeReply:
        context = self._context
        if isinstance(request, SpreadEnd):
            return await spread_end(context, request.job)
        if isinstance(request, IdleQuery):
            return await answer_idle_query(context, request)
        if isinstance(request, ShardCountQuery):
            return await answer_shard_count(context, request)
        if isinstance(request, DelegatedSave):
            return await self._manager.saver.save_here(request)
        if isinstance(request, DelegatedFlush):
            return await self._manager.flusher.flush_for_others(await self._find_job(request.job))
        if isinstance(request, DelegatedParentWrite):
            return await write_parent_for_others(context, await self._find_job(request.job))
        return await self._manager.requester.spread(request)
