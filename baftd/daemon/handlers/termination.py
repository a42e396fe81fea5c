"""Training processes that were told to end: what they have sealed is brought to safety while they are held.

Where a rank has died the others are ended to be started again, and what lies in memory is all that it takes. Where
nobody has died the job makes way: for an operator, or because the node is taken away and its memory with it. Then the
newest complete step is made durable, whatever the cadence. A node that goes tells its daemon as well, at the same
moment: that stays until its training processes are safe.
"""

from __future__ import annotations

import asyncio

from baftd.daemon.durable.drain import LOOK_AGAIN, can_become_durable, newest_whole
from baftd.daemon.handlers.snapshot import Trainer
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.waiters import Waiters
from baftd.daemon.recovery.rank_failures import Deaths
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError
from baftd.wire.messages import Ack, Ending
from baftd.wire.messages.nodes import Holdings, HoldingsRequest

__all__ = ["GRACE", "Endings"]

SETTLE = 3.0
"""Seconds for which the step that a rank has sealed last may still be completed by the others. Ranks that are told in
different steps have different ones, and the older is the one that counts."""
ASK_WITHIN = 3.0
"""Seconds for another node to say whether a rank of it has died."""
GRACE = 2.0
"""Seconds within which training processes that are told to end with this daemon must have said so. Launchers pass the
signal on some tenths of a second later."""
LOOK = 0.05
"""Seconds between two looks whether they are safe."""


class Endings:
    """Answers `Ending`, and knows who will say so."""

    def __init__(self, context: Context, waiters: Waiters, trainer: Trainer, deaths: Deaths) -> None:
        self._context = context
        self._deaths = deaths
        self._waiters = waiters
        self._trainer = trainer
        self._asking: dict[str, asyncio.Task[bool]] = {}
        """Job -> the question to other nodes that is under way."""

    def hear(self, client: Client) -> None:
        """A process was told to end, and seals what it can."""
        client.ending = True

    async def passed(self, clients: ClientTable) -> None:
        """Return when what training processes hold that are told to end is safe: for a daemon that is told as well.
        Those that say nothing within `GRACE` seconds were not told, and go on without it."""
        clock, began = self._context.clock, self._context.clock()
        while True:
            training = [one for one in clients if one.alive and one.state == "training"]
            within = self._context.settings.exit_wait if any(one.ending for one in training) else GRACE
            if not training or clock() - began >= within:
                return
            await asyncio.sleep(LOOK)

    async def told(self, job: JobOnNode, client: Client, message: Ending) -> None:
        """A process has sealed what it could. Answer when that is safe."""
        client.ending = True  # also one that has said nothing before
        try:
            await self._bring_to_safety(job, client, message)
        finally:
            client.ending = False

    async def _bring_to_safety(self, job: JobOnNode, client: Client, message: Ending) -> None:
        """What it has sealed was taken before this."""
        context = self._context
        token = self._trainer.admit(job, client, message.token, message.rank)
        durable = context.tier is not None and not await self._has_died(job, client)
        job.log.info("told_to_end", rank=client.rank, pid=client.pid, step=message.step, durable=durable)
        if durable:
            self._deaths.hurry(job)
            await job.caught_up()
            until = context.clock() + SETTLE
            while self._committed(job, client) < message.step and (left := until - context.clock()) > 0:
                await self._waiters.news(job, left)
            step = self._committed(job, client)
            if step > 0:
                self._waiters.want(job, client.peer, message.id, step, finish=False)
                try:
                    await context.coordinator.want_durable(job.name, token, step)
                except BaftError:
                    self._waiters.drop(job, client.peer, message.id)
                    raise
                self._waiters.settle(job)
                await self._look_after(job, client, message.id)
                return
        context.server.send(client.peer, Ack(id=message.id))

    async def _look_after(self, job: JobOnNode, client: Client, id: int) -> None:
        """Until the process has its answer. One that waits for shards that are lost by now would wait in vain."""
        context, began = self._context, self._context.clock()
        while self._waiters.is_waiting(job, client.peer, id) and client.alive:
            await self._waiters.news(job, LOOK_AGAIN)
            if context.clock() - began < LOOK_AGAIN:
                continue
            began = context.clock()
            if not await can_become_durable(context, job) and self._waiters.is_waiting(job, client.peer, id):
                job.log.warning("not_durable", rank=client.rank, why="a part of the step was lost with its node")
                self._waiters.drop(job, client.peer, id)
                context.server.send(client.peer, Ack(id=id))

    def _committed(self, job: JobOnNode, client: Client) -> int:
        """The newest step that is complete in memory; 0: there is none."""
        done = newest_whole(job) if job.token == client.token else None
        return done.step if done is not None else 0

    async def _has_died(self, job: JobOnNode, client: Client) -> bool:
        """Whether a rank of the same start has died, here or on another node."""
        if any(one.state == "dead" and one.incarnation == client.incarnation for one in job.clients.of_job(job.name)):
            return True
        if client.token is not None and job.lost_in == client.token:
            return True
        if not self._context.coordinator.several_nodes:
            return False
        asking = self._asking.get(job.name)
        if asking is None:  # ranks are told at the same time: one question does for all of this node
            asking = self._asking[job.name] = asyncio.ensure_future(self._has_died_elsewhere(job.name))
            asking.add_done_callback(lambda task: self._asking.pop(job.name))
        return await asyncio.shield(asking)

    async def _has_died_elsewhere(self, job: str) -> bool:
        context = self._context
        request = HoldingsRequest(node=context.node, job=job, shards=False, ends=True)
        names = [lease.facts.name for lease in await context.coordinator.nodes() if lease.alive]
        answers = await asyncio.gather(
            *(context.ask(name, request, timeout=ASK_WITHIN) for name in names if name != context.node),
            return_exceptions=True,
        )
        return any(isinstance(answer, Holdings) and answer.broken for answer in answers)
