"""Dispatch of requests from other daemons: rendezvous, surveys, shard loading, replication and management."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgpack

from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.recovery.codec import inventory_record
from baftd.daemon.durable.inventory import read_durable
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.handlers.join import Joining
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.leader import Leading
from baftd.daemon.recovery.rank_failures import Deaths
from baftd.daemon.replication.parity_decoder import Rebuilder
from baftd.daemon.replication.parity_encoder import Encoder
from baftd.daemon.replication.receiver import Keeper
from baftd.daemon.replication.shard_server import offer_shard
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.status.node_loss import free_memory
from baftd.errors import Degraded, Fenced, ProtocolError
from baftd.storage.base.relocated import relocation_problem
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import (
    Bring,
    Encode,
    FetchRequest,
    ForwardedPin,
    Holdings,
    HoldingsRequest,
    Keep,
    KeeperReply,
    KeeperRequest,
    Living,
    ManagementStep,
    NameCheckpoint,
    NodeReply,
    NodeRequest,
    RankDied,
    Rebuild,
    Room,
    RoomRequest,
    StartNews,
)

__all__ = ["Answers"]

HELD_FOR = 60.0
"""Seconds for which slots reported to another daemon are not overwritten, unless its restore plan arrives first."""


class Answers:
    """Answers requests from other daemons, and from this daemon to itself."""

    def __init__(
        self,
        context: Context,
        clients: ClientTable,
        joining: Joining,
        leading: Leading,
        deaths: Deaths,
        open_job: Callable[[str], Awaitable[JobOnNode]],
        known: Callable[[str], bool],
        durable: DurableWriter | None,
        manager: CheckpointManager,
    ) -> None:
        """Create the handler. `is_open` returns whether this node has a job in memory."""
        self._context = context
        self._clients = clients
        self._joining = joining
        self._leading = leading
        self._deaths = deaths
        self._open_job = open_job
        self._known = known
        self._durable = durable
        self._manager = manager
        self._keeper = Keeper(context)
        self._encoder = Encoder(context)
        self._rebuilder = Rebuilder(context)
        self._holds: dict[str, asyncio.TimerHandle] = {}

    async def answer(self, node: str, message: NodeRequest) -> NodeReply:
        """Answer one request from the daemon on `node`. A raised `BaftError` is sent back."""
        if isinstance(message, RoomRequest):
            return Room(free=await self._context.workers.urgent(free_memory, self._context.settings))
        check_job_name(message.job)
        if isinstance(message, ManagementStep | ForwardedPin):
            return await self._manager.handle_node(message)
        if isinstance(message, StartNews):
            return await self._leading.news(node, message)
        if isinstance(message, RankDied):
            known = self._known(message.job)
            return await self._deaths.elsewhere(await self._open_job(message.job), message) if known else Ack()
        if isinstance(message, HoldingsRequest):
            return await self._holdings(node, message)
        if isinstance(message, Bring):
            job = await self._begun(message)
            try:
                return await self._joining.bring(job, message)
            finally:
                self._let_go(job)
        if isinstance(message, FetchRequest):
            job = await (self._in_memory if message.yields else self._held)(message.job)
            return await offer_shard(self._context, job, message)
        if isinstance(message, KeeperRequest):
            known = self._known(message.job)
            return self._keeper.reply(await self._open_job(message.job), message) if known else KeeperReply()
        if isinstance(message, Keep):
            return await self._keeper.keep(await self._in_memory(message.job), message)
        if isinstance(message, Encode):
            return await self._encoder.encode(await self._in_memory(message.job), message)
        if isinstance(message, Rebuild):
            return await self._rebuilder.rebuild(await self._in_memory(message.job), message)
        if isinstance(message, NameCheckpoint) and self._durable is not None:
            return await self._durable.name_for(await self._held(message.job), message)
        raise ProtocolError(f"this daemon does not handle {type(message).__name__}.", field="type")

    async def _in_memory(self, name: str) -> JobOnNode:
        """Return a job that is in this node's memory, or raise `Degraded`.

        A late request from another node must not recreate a job that has just finished here.
        """
        if self._known(name):
            return await self._open_job(name)
        raise Degraded(f"node {self._context.node} has no data of job {name} in memory.")

    async def _held(self, name: str) -> JobOnNode:
        """Return a job that has data on this node, or raise `Degraded`, so that requests cannot create jobs here."""
        tier = self._context.tier
        if self._known(name) or (tier is not None and name in await self._context.workers.asking(tier.jobs)):
            return await self._open_job(name)
        raise Degraded(f"node {self._context.node} has no data of job {name}.")

    async def _begun(self, message: Bring) -> JobOnNode:
        """Return the job of a restore plan, creating it if necessary. Raises `Fenced` if its epoch is not open."""
        if not self._known(message.job):
            token = (await self._context.coordinator.history(message.job)).token
            if token is None or (token.epoch, token.incarnation) != (message.token.epoch, message.token.incarnation):
                raise Fenced(f"job {message.job}: epoch {message.token.epoch} is not the current epoch.")
        return await self._open_job(message.job)

    async def _holdings(self, node: str, message: HoldingsRequest) -> Holdings:
        """Report this node's shards and trainers of a job, without creating the job. See `Holdings`."""
        found: list[bytes] = []
        problems: list[str] = []
        relocated = ""
        if message.durable:
            durable = await read_durable(self._context, message.job, problems)
            if durable is not None and durable.bad:
                relocated = await self._relocation_problem(message.job, problems)
            if durable is not None and not relocated:
                found.append(msgpack.packb(inventory_record(durable)))
        problem = "; ".join(problems)[:4000]
        if not self._known(message.job):
            return Holdings(inventories=found, durable_problem=problem, relocated=relocated)
        job = await self._open_job(message.job)
        if message.report_parent is not None:
            attempt, ranks = message.report_parent
            for rank in job.core.tables.keys() & ranks:
                job.apply(job.core.restored(rank, read_token(attempt)))
        if message.ends and self._durable is not None:
            self._durable.hurry(job)
            self._deaths.hurry(job)
        if message.shards:
            if message.hold and node != self._context.node:
                self._hold(job)
            await job.caught_up(rescues=not message.rescue)  # a sealed slot is included once it is digested
            found.insert(0, msgpack.packb(inventory_record(job.inventory())))
        token = job.token
        known = [one for one in self._clients.of_job(job.name) if token and one.incarnation == token.incarnation]
        training = [client for client in known if client.state in ("training", "restoring")]
        return Holdings(
            inventories=found,
            living=[Living(rank=one.rank, pid=one.pid) for one in training if self._clients.still_alive(one)],
            broken=any(client.state != "training" or not self._clients.still_alive(client) for client in known),
            advances=job.pace.advances(self._context.clock()),
            reached=job.reached,
            durable_problem=problem,
            relocated=relocated,
        )

    async def _relocation_problem(self, job: str, problems: list[str]) -> str:
        """Check for a renamed or copied job directory. A storage error is added to `problems`."""
        try:
            return (await self._context.workers.asking(relocation_problem, self._context.tier, job))[:4000]
        except Degraded as error:
            problems.append(str(error))
            return ""

    # ------------------------------------------------------------------ holding slots while another daemon plans

    def _hold(self, job: JobOnNode) -> None:
        timer = self._holds.pop(job.name, None)
        if timer is not None:
            timer.cancel()
        else:
            job.core.hold()
        self._holds[job.name] = asyncio.get_running_loop().call_later(HELD_FOR, self._let_go, job)

    def _let_go(self, job: JobOnNode) -> None:
        timer = self._holds.pop(job.name, None)
        if timer is not None:
            timer.cancel()
            if not job.closed:
                job.apply(job.core.release())
