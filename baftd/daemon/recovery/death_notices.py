"""Deliver the notice of a rank's death to all nodes, as the job's delegate."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.delegation import SharedRounds
from baftd.daemon.runtime.fanout import delegate_spacing
from baftd.errors import BaftError, Fenced
from baftd.wire.messages.nodes.delegates import SpreadDeath, SpreadReply
from baftd.wire.messages.nodes.rendezvous import RankDied

REQUEST_TIMEOUT = 10.0
"""Seconds for another node to answer."""
ROUND_TIMEOUT = 0.5
"""Seconds for which a round waits for the answers. Slower ones count in a later round."""
RETENTION = 60.0
"""Seconds after which a notice that nobody has repeated is forgotten."""
MAX_ORIGINS = 2
"""The nodes whose notices are passed on. The second one's is for the first, which may not know of another's death."""


@dataclass
class _Notice:
    """The equal notices of one attempt."""

    used_at: float = 0.0
    by_origin: dict[str, SpreadDeath] = field(default_factory=dict)
    notified: set[str] = field(default_factory=set)
    sending: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    logged: set[str] = field(default_factory=set)


class DeathNotices:
    """Sends each node one notice of each kind, however many nodes report a death."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._notices: dict[tuple[object, ...], _Notice] = {}
        self._rounds = SharedRounds(context.tasks)

    async def spread(self, request: SpreadDeath) -> SpreadReply:
        """Notify the live nodes that have not been, concurrently, and return which kinds of nodes are left."""
        now = self._context.clock()
        key = (request.job, request.token, request.failed, request.final, request.stop is not None)
        self._notices = {key: notice for key, notice in self._notices.items() if now - notice.used_at < RETENTION}
        notice = self._notices.setdefault(key, _Notice())
        notice.used_at = now
        if len(notice.by_origin) < MAX_ORIGINS:
            notice.by_origin.setdefault(request.node, request)
        spacing = await delegate_spacing(self._context)
        reply = await self._rounds.join(key, spacing, lambda: self._send_round(notice))
        return reply if request.node in notice.by_origin else SpreadReply()  # The origins keep it going.

    async def _send_round(self, notice: _Notice) -> SpreadReply:
        waiting, has_lost = [], False
        for lease in await self._context.coordinator.nodes():
            node = lease.info.name
            request = next((request for origin, request in notice.by_origin.items() if origin != node), None)
            if request is None or node in notice.notified:
                continue
            if not lease.alive:
                has_lost = True
                continue
            waiting.append(node)
            if node not in notice.sending:
                notice.sending[node] = start_optional_task(self._send(notice, node, request))
        if notice.sending:
            await asyncio.wait(notice.sending.values(), timeout=ROUND_TIMEOUT)
        return SpreadReply(unresponsive=not notice.notified.issuperset(waiting), lost=has_lost)

    async def _send(self, notice: _Notice, node: str, request: SpreadDeath) -> None:
        context = self._context
        message = RankDied(
            node=context.node,
            job=request.job,
            token=request.token,
            rank=request.rank,
            failed=request.failed,
            final=request.final,
            origin=request.node,
            stop=request.stop,
        )
        try:
            await context.ask(node, message, timeout=REQUEST_TIMEOUT)
        except Fenced:
            notice.notified.add(node)
        except BaftError as error:
            if node not in notice.logged:
                notice.logged.add(node)
                context.log.info("death_not_heard", job=request.job, rank=request.rank, node=node, why=error.message)
        else:
            notice.notified.add(node)
        finally:
            del notice.sending[node]
