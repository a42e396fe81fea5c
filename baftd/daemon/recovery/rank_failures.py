"""Saying that a rank has died, to the training processes of its start on this node and on others.

Launchers end those that are left, some by SIGKILL alone: what they have copied must be complete before.
"""

from __future__ import annotations

import asyncio

from baftd.checkpoint.model.ids import Token
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.clients import Client
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.wire_convert import read_token, wire_token
from baftd.errors import BaftError, Fenced
from baftd.wire.messages import Ack, RankLost
from baftd.wire.messages.nodes import RankDied

__all__ = ["Deaths"]

ANSWER_WITHIN = 10.0
"""Seconds for another node to answer."""
SAY_AGAIN = 1.0
"""Seconds until one is told again that has not,"""
GIVE_UP = 60.0
"""and until nobody waits any more for what its ranks might bring."""


class Deaths:
    """Those of all jobs."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def here(self, job: JobOnNode, lost: Client) -> None:
        """A training process of this node is gone."""
        if lost.token is None:
            return  # it had nothing to copy yet, and neither had the others
        self._tell(job, lost.token, lost.rank)
        context = self._context
        if context.coordinator.several_nodes and job.token == lost.token != job.lost_in:
            job.lost_in, job.lost_rank = lost.token, lost.rank
            context.tasks.start(self._say_on(job, lost.token, lost.rank), f"death of {job.name} rank {lost.rank}")

    async def elsewhere(self, job: JobOnNode, message: RankDied) -> Ack:
        """One of another node is gone. Raises `Fenced` for an older start."""
        token = read_token(message.token)
        if job.token is not None and token != job.token and token.epoch <= job.token.epoch:
            raise Fenced(f"epoch {token.epoch} of job {job.name} is over: another start has taken over.")
        if token == job.token:
            # All nodes hear of the first death: others of this start need not be said on.
            job.lost_in, job.lost_rank = token, message.rank
            job.log.info("rank_died_elsewhere", rank=message.rank, on=message.node)
            self._tell(job, token, message.rank)
        return Ack()

    def hurry(self, job: JobOnNode) -> None:
        """A rank was told to end, here or on another node. The others may not be, or only later: what they copy of the
        step that all have finished is missing until then."""
        if job.token is not None:
            self._tell(job, job.token)

    def remind(self, job: JobOnNode, client: Client) -> None:
        """A training process has come back to this daemon, which may have heard of a death while it was not there."""
        if client.token is not None and client.token == job.lost_in:
            self._context.server.send(client.peer, RankLost(token=wire_token(client.token), rank=job.lost_rank))

    def _tell(self, job: JobOnNode, token: Token, rank: int | None = None) -> None:
        """The others may be ended any moment, and complete their snapshots now."""
        for client in job.clients.of_job(job.name):
            if client.alive and client.token == token:
                self._context.server.send(client.peer, RankLost(token=wire_token(token), rank=rank))

    async def _say_on(self, job: JobOnNode, token: Token, rank: int) -> None:
        """To all nodes at once: one that does not answer holds nobody up. Its daemon may just be starting again, and
        its ranks hang in a collective, with a copy that is half done."""
        context = self._context
        message = RankDied(node=context.node, job=job.name, token=wire_token(token), rank=rank)
        try:
            names = [lease.facts.name for lease in await context.coordinator.nodes() if lease.alive]
        except BaftError as error:
            job.log.warning("death_not_said_on", rank=rank, why=error.message)
            return
        await asyncio.gather(*(self._say_to(job, name, message) for name in names if name != context.node))

    async def _say_to(self, job: JobOnNode, name: str, message: RankDied) -> None:
        context, token = self._context, job.token
        until = context.clock() + GIVE_UP
        told = False
        while job.token == token and not job.closed:
            try:
                await context.ask(name, message, timeout=ANSWER_WITHIN)
            except Fenced:
                return
            except BaftError as error:
                if not told:
                    job.log.info("death_not_heard", rank=message.rank, node=name, why=error.message)
                    told = True
            else:
                return
            if context.clock() >= until:
                return
            await asyncio.sleep(SAY_AGAIN)
