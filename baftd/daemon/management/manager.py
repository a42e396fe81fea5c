"""Dispatch save, pin, unpin, fork and remove requests."""

from __future__ import annotations

import asyncio
import contextlib
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import TypeVar

from msgspec import structs

from baftd.checkpoint.model.ids import CheckpointId, check_job_name, check_pin_label
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.management.catalog import noting_on_error, read_catalog
from baftd.daemon.management.fork import check_name_unused, fork
from baftd.daemon.management.local import LocalOperations
from baftd.daemon.management.pins import pin, unpin
from baftd.daemon.management.remove import Remover
from baftd.daemon.management.save import JobSaver
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.replica_flush import ReplicaFlusher
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.data_movement import WRITES
from baftd.daemon.runtime.fanout import ask_node
from baftd.daemon.runtime.stores import keep_requested
from baftd.errors import Fenced, Unreachable, UsageError
from baftd.wire.messages import (
    Ack,
    ForkRequest,
    ManagementRequest,
    PartialForkRequest,
    PinReply,
    PinRequest,
    Progress,
    RemoveRequest,
    Reply,
    SaveReply,
    SaveRequest,
    UnpinRequest,
)
from baftd.wire.messages.nodes.durable import PersistAfterLoss
from baftd.wire.messages.nodes.management import ForwardedPin
from baftd.wire.server import Peer

__all__ = ["CheckpointManager"]

KEEPALIVE_INTERVAL = 2.0
PROGRESS_INTERVAL = 0.25
_Fork = ForkRequest | PartialForkRequest
_RequestT = TypeVar("_RequestT", bound=ManagementRequest)


class CheckpointManager:
    """Coordinates the management requests that this daemon receives, and takes part in those of other daemons."""

    def __init__(
        self,
        context: DaemonContext,
        clients: ClientTable,
        restorer: Restorer,
        local: LocalOperations,
        open_job: Callable[[str], Awaitable[LocalJob]],
        requester: SnapshotRequester,
        flush_lost: Callable[[str], Awaitable[None]],
    ) -> None:
        self.saver = JobSaver(context, requester)
        self.flusher = ReplicaFlusher(context, restorer)
        self.requester = requester
        self._flush_lost = flush_lost
        self._context = context
        self._restorer = restorer
        self._local = local
        self._clients = clients
        self._open_job = open_job
        self._locks: weakref.WeakValueDictionary[str, asyncio.Lock] = weakref.WeakValueDictionary()
        self._pending_pins: dict[tuple[object, ...], asyncio.Task[PinReply]] = {}

    async def run(
        self, work: Callable[[Peer, _RequestT], Coroutine[None, None, Reply]], peer: Peer, request: _RequestT
    ) -> Reply:
        """Return the result of `work`, and report its progress meanwhile if a command has sent the request."""
        check_job_name(request.job)
        is_command = self._clients.of_peer(peer) is None
        task = start_optional_task(work(peer, request))
        keepalive_at = self._context.clock() + KEEPALIVE_INTERVAL
        try:
            while not (await asyncio.wait({task}, timeout=PROGRESS_INTERVAL))[0]:
                progress = self._progress(request)
                if is_command and (progress.total or self._context.clock() >= keepalive_at):
                    self._context.server.send(peer, progress)
                    keepalive_at = self._context.clock() + KEEPALIVE_INTERVAL
        finally:
            task.cancel()
        return task.result()

    async def persist_after_loss(self, request: PersistAfterLoss) -> Ack:
        """Persist a job that has lost nodes from its replicas. Raises `TryAgain` while another node prepares that."""
        name = request.job
        await self._flush_lost(name)
        view = await self._context.coordinator.view(name)
        if view.token is not None and view.token.is_provisional and view.restored != view.durable:
            async with self._restorer.exclusive(await self._open_job(name), "a save"):
                pass
        return Ack()

    def _progress(self, request: ManagementRequest) -> Progress:
        """Report the bytes that a fork has copied or that this node has written for a save, if there are any."""
        if isinstance(request, _Fork | SaveRequest | PinRequest):
            what, job = ("copying", request.new_job) if isinstance(request, _Fork) else ("writing", request.job)
            done, total = self._context.workers.write_progress.totals(job)
            if total:
                return Progress(id=request.id, what=what, done=min(done, total), total=total, unit="bytes")
        return Progress(id=request.id, what=f"working on job {request.job}", done=0, total=0)

    async def on_forwarded_pin(self, message: ForwardedPin) -> PinReply:
        """Coordinate a pin that another daemon has received."""
        # All ranks send the same pin at about the same time; they share one operation.
        key = (message.job, message.step, message.epoch, message.label, message.from_trainer)
        task = self._pending_pins.get(key)
        if task is None:
            task = self._pending_pins[key] = start_optional_task(self._pin(message))
            task.add_done_callback(lambda _: self._pending_pins.pop(key))
        return structs.replace(await asyncio.shield(task))

    async def pin(self, peer: Peer, request: PinRequest) -> PinReply:
        """Pin a checkpoint for a command or a trainer."""
        return await self._forward_pin(request, self._clients.of_peer(peer))

    async def unpin(self, peer: Peer, request: UnpinRequest) -> Reply:
        """Remove pins."""
        async with self._lock(request.job):
            return await unpin(self._context, request)

    async def remove(self, peer: Peer, request: RemoveRequest) -> Reply:
        """Remove a job or one of its checkpoints."""
        (await read_catalog(self._context, request.job)).check_exists()
        async with self._exclusive(request.job, "rm", peer) as job:
            return await Remover(self._context, self._restorer, job, request).run()

    async def fork(self, peer: Peer, request: ForkRequest) -> Reply:
        """Copy a checkpoint to a new job."""
        await check_name_unused(self._context, check_job_name(request.new_job), request.job)
        async with self._exclusive(request.new_job, "fork", peer):
            reply = await fork(self._context, request)
            await self._record_fork(request.new_job)
            return reply

    async def fork_partial(self, peer: Peer, request: PartialForkRequest) -> Reply:
        """Make a new job from the shards that have survived, and older ones in place of the lost ones."""
        from baftd.daemon.management.partial_fork import fork_partial  # imports NumPy

        await check_name_unused(self._context, check_job_name(request.new_job), request.job)
        (await read_catalog(self._context, request.job)).check_exists()
        # A start of the source job would overwrite the survivors' slots.
        async with self._exclusive(request.job, "fork", peer) as job, self._exclusive(request.new_job, "fork", peer):
            await check_name_unused(self._context, request.new_job, request.job)
            reply = await fork_partial(job, await self._restorer.survey(job.name, hold=False), request)
            if not request.dry_run:
                await self._record_fork(request.new_job)
            return reply

    async def _record_fork(self, new_job: str) -> None:
        """Record the new job's history, so that a run that cannot read the copy does not begin at step 0."""
        with noting_on_error(f"Job {new_job} was created all the same, and `baftd rm --job {new_job}` removes it."):
            await self._restorer.survey(new_job, hold=False)

    async def save(self, peer: Peer, request: SaveRequest) -> SaveReply:
        """Save a job now, and pin that checkpoint if the request has a label."""
        if request.pin:
            check_pin_label(request.pin)
            if request.memory or self._context.tier is None:
                raise UsageError(
                    "only a durable checkpoint can be pinned.",
                    hint="Set durable_dir or durable_url and restart the daemon, or save without --pin.",
                )
        reply = await self.saver.save(request)
        if request.keep and not request.memory and reply.tier == "durable":
            await keep_requested(self._context, reply.job, CheckpointId(reply.epoch, reply.step))
        if request.pin:
            with noting_on_error(f"Step {reply.step} was saved all the same."):
                await self._forward_pin(PinRequest(request.job, reply.step, reply.epoch, request.pin), None)
        self._context.log.info("saved", job=reply.job, step=reply.step, tier=reply.tier, path=reply.path or None)
        return structs.replace(reply, pin=request.pin, fallback=await self.saver.describe_fallback(reply))

    async def _forward_pin(self, request: PinRequest, trainer: Client | None) -> PinReply:
        """Send a pin to the first reachable node, so that concurrent moves of a label reach all stores in one order."""
        context = self._context
        if trainer is not None and trainer.token != (await context.coordinator.view(request.job)).token:
            raise Fenced(f"{trainer} cannot pin a checkpoint: it is not in the current attempt of job {request.job}.")
        message = ForwardedPin(
            request.job, request.step, request.epoch, request.label, from_trainer=trainer is not None, node=context.node
        )
        for lease in await context.coordinator.nodes():
            node = lease.info.name
            if lease.alive and not lease.stopped and node < context.node:
                try:
                    return await ask_node(
                        context, node, message, PinReply, context.settings.durable_timeout, follow=WRITES
                    )
                except Unreachable as error:
                    context.log.warning("node_does_not_answer", job=request.job, node=node, why=str(error))
        return await ask_node(context, context.node, message, PinReply, context.settings.durable_timeout)

    async def _pin(self, message: ForwardedPin) -> PinReply:
        request = PinRequest(message.job, message.step, message.epoch, message.label)
        async with self._lock(message.job):
            return await pin(self._context, request, from_trainer=message.from_trainer)

    def _lock(self, job: str) -> asyncio.Lock:
        return self._locks.setdefault(job, asyncio.Lock())

    @contextlib.asynccontextmanager
    async def _exclusive(self, name: str, command: str, peer: Peer) -> AsyncIterator[LocalJob]:
        """Open a job and hold its restore lease, which keeps it from starting."""
        holder = f"baftd {command} (pid {peer.pid} on node {self._context.node})"
        async with self._lock(name):
            was_open = self._local.is_open(name)
            job = await self._open_job(name)
            try:
                async with self._restorer.exclusive(job, holder):
                    yield job
            finally:
                if not was_open:
                    self._local.close_if_empty(job)
