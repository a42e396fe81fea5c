"""Handling of trainers that received a termination notice: they wait while their last snapshot is made safe.

If a rank has died, the others are being terminated for a restart, and the checkpoint in memory is enough. Otherwise the
job is being preempted, by an operator or because the node and its memory are being reclaimed, and the newest complete
step is made durable regardless of the schedule. A node that shuts down signals its daemon at the same time, and the
daemon keeps running until its trainers' state is safe.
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
"""Seconds to wait for the other ranks to complete the step that a rank sealed last. Ranks that are signaled in
different steps seal different ones, and then the older step is used.
"""
ASK_WITHIN = 3.0
"""Seconds for another node to report whether one of its ranks has died."""
GRACE = 2.0
"""Seconds within which trainers that were signaled together with the daemon must report it. Launchers forward the
signal a few tenths of a second later.
"""
LOOK = 0.05
"""Seconds between checks whether the trainers' state is safe."""


class Endings:
    """Handles `Ending`, and tracks which trainers are about to send it."""

    def __init__(self, context: Context, waiters: Waiters, trainer: Trainer, deaths: Deaths) -> None:
        self._context = context
        self._deaths = deaths
        self._waiters = waiters
        self._trainer = trainer
        self._asking: dict[str, asyncio.Task[bool]] = {}
        """Job -> the running query to other nodes."""

    def hear(self, client: Client) -> None:
        """Record that a trainer received a termination notice and is sealing its last snapshot."""
        client.ending = True

    async def passed(self, clients: ClientTable) -> None:
        """Wait until the state of all terminating trainers is safe. Called when the daemon itself is signaled.

        Trainers that report nothing within `NOTICE_GRACE` seconds were not signaled, and continue without the daemon.
        """
        clock, started = self._context.clock, self._context.clock()
        while True:
            training = [client for client in clients if client.alive and client.state == "training"]
            timeout = self._context.settings.exit_wait if any(client.ending for client in training) else GRACE
            if not training or clock() - started >= timeout:
                return
            await asyncio.sleep(LOOK)

    async def told(self, job: JobOnNode, client: Client, message: Ending) -> None:
        """Handle a trainer that has sealed what it could, and reply once that state is safe."""
        client.ending = True  # even if it sent no notice before
        try:
            await self._bring_to_safety(job, client, message)
        finally:
            client.ending = False

    async def _bring_to_safety(self, job: JobOnNode, client: Client, message: Ending) -> None:
        """Persist the newest step if the job is being preempted. The trainer's seals have already been processed."""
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
        """Wait until the request is answered, and release the trainer if shards of the step are lost."""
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
        """Return the newest step that is complete in memory, or 0."""
        done = newest_whole(job) if job.token == client.token else None
        return done.step if done is not None else 0

    async def _has_died(self, job: JobOnNode, client: Client) -> bool:
        """Return True if a rank of the same attempt has died, on any node."""
        if any(one.state == "dead" and one.incarnation == client.incarnation for one in job.clients.of_job(job.name)):
            return True
        if client.token is not None and job.lost_in == client.token:
            return True
        if not self._context.coordinator.several_nodes:
            return False
        query = self._asking.get(job.name)
        if query is None:  # ranks are signaled together, so one query serves all ranks of this node
            query = self._asking[job.name] = asyncio.ensure_future(self._has_died_elsewhere(job.name))
            query.add_done_callback(lambda task: self._asking.pop(job.name))
        return await asyncio.shield(query)

    async def _has_died_elsewhere(self, job: str) -> bool:
        context = self._context
        request = HoldingsRequest(node=context.node, job=job, shards=False, ends=True)
        names = [lease.facts.name for lease in await context.coordinator.nodes() if lease.alive]
        answers = await asyncio.gather(
            *(context.ask(name, request, timeout=ASK_WITHIN) for name in names if name != context.node),
            return_exceptions=True,
        )
        return any(isinstance(answer, Holdings) and answer.broken for answer in answers)
