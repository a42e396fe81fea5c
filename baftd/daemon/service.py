"""The daemon: one process a node. Owns the sockets, the loop, the timers, and the order in which things begin and end.

Start: lock and socket first (so that there is one daemon), then the arena, the node's identity, the coordinator, the
jobs that have slots here, the sweep, and only then the first message is read. End: running durable writes are
awaited, slots stay.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from typing import Any

from baftd import __version__
from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.model.membership import NodeFacts
from baftd.daemon.durable.crash_flush import Crashed
from baftd.daemon.durable.writer import DurableWriter
from baftd.daemon.gc import Housekeeping
from baftd.daemon.handlers.coordinator import Decisions
from baftd.daemon.handlers.join import Joining
from baftd.daemon.handlers.peer import Answers
from baftd.daemon.handlers.snapshot import Trainer
from baftd.daemon.handlers.termination import GRACE, Endings
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.job.waiters import Waiters
from baftd.daemon.management.local import LocalOperations
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.leader import Leading
from baftd.daemon.recovery.manual_restore import Operator
from baftd.daemon.recovery.rank_failures import Deaths
from baftd.daemon.recovery.reopen import open_job
from baftd.daemon.recovery.restore import Restorer
from baftd.daemon.recovery.shard_loader import Bringer
from baftd.daemon.replication.aux_replicator import LightProtector
from baftd.daemon.replication.parity_group import GroupProtector
from baftd.daemon.replication.replicator import Protector
from baftd.daemon.replication.shard_server import open_bulk
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.coordinator_factory import make_coordinator, policy_in_words
from baftd.daemon.runtime.peer_links import open_links
from baftd.daemon.runtime.priority import make_way
from baftd.daemon.runtime.workers import SILENCE, Workers
from baftd.daemon.status.queries import Inspector
from baftd.errors import BaftError, TryAgain, Unreachable, UsageError
from baftd.memory.arena import ArenaRoot
from baftd.memory.journal import FileOps
from baftd.memory.manifest import node_identity
from baftd.settings import Settings
from baftd.storage.base.interface import Tier
from baftd.storage.base.limiter import TokenBucket
from baftd.storage.factory import open_tier
from baftd.storage.io.file_ops import FileOps as StorageOps
from baftd.storage.io.file_ops import OsFiles, telling
from baftd.telemetry import get_logger
from baftd.wire.codec import error_reply
from baftd.wire.messages import (
    Ack,
    Begin,
    BubblesRequest,
    Declare,
    Ending,
    ErrorReply,
    Finish,
    GcRequest,
    Hello,
    LayoutRequest,
    Leave,
    ListRequest,
    ManagementRequest,
    Request,
    Restored,
    RestoreRequest,
    Resume,
    Save,
    Seal,
    Skip,
    StatusRequest,
    StopRequest,
    Timings,
    Told,
    TraceRequest,
    VerifyRequest,
)
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import Incoming, Peer, Server

__all__ = ["Seams", "Service", "run_daemon", "serve"]

DRAIN_TIMEOUT = 600.0
"""Seconds that running durable writes get when the daemon is asked to stop."""
_QUESTIONS = StatusRequest | ListRequest | LayoutRequest | VerifyRequest | BubblesRequest | TraceRequest


@dataclass
class Seams:
    """What tests replace: file operations that fail or end the process at a chosen point, the clock."""

    journal_ops: FileOps = field(default_factory=FileOps)
    """Of journals beside slots and of the state directory."""
    storage_ops: StorageOps = field(default_factory=OsFiles)
    """Of the durable directory."""
    clock: Callable[[], float] = time.monotonic
    random_bits: Callable[[], int] = lambda: secrets.randbits(64)


class Service:
    """One daemon. `serve` runs it until it is asked to stop."""

    def __init__(self, settings: Settings, seams: Seams | None = None) -> None:
        self.settings = settings
        self.seams = seams or Seams()
        self.jobs: dict[str, JobOnNode] = {}
        self.protectors: dict[str, Protector] = {}
        self.light_protectors: dict[str, LightProtector] = {}
        self.started = self.seams.clock()
        self._opening: dict[str, asyncio.Lock] = {}
        self._log = get_logger("daemon")
        self._stop = asyncio.Event()
        self._forced = asyncio.Event()
        """Running durable writes are given up."""
        self.hangs = False
        """Whether `serve` has left threads behind that only the end of the process ends."""
        self._taken_up = asyncio.Event()
        """What lay here when the daemon began is known."""
        self._listening = False
        """Between two messages."""
        self._tick: asyncio.TimerHandle | None = None
        self._leaving: asyncio.Task[None] | None = None
        """Waits for training processes that are told to end with this daemon."""
        self._told_at = 0.0
        """When SIGTERM came."""

    async def serve(self) -> None:
        """Run until SIGTERM, SIGINT or a `StopRequest`. Raises `TryAgain` when another daemon runs, `UsageError`."""
        settings = self.settings
        server = Server(settings.socket, allow_uids=settings.clients, clock=self.seams.clock)
        server.bind()
        try:
            await self._begin(server)
            await self._receive()
        finally:
            await self._end(server)

    # ------------------------------------------------------------------ begin and end

    async def _begin(self, server: Server) -> None:
        settings, seams = self.settings, self.seams
        asyncio.get_running_loop().set_exception_handler(self._escaped)
        root = ArenaRoot(settings.shm_dir)
        try:
            settings.state_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            root.create(settings.clients)
        except OSError as error:
            hint = "Set state_dir and shm_dir to directories that this user may write to."
            if not settings.shm_dir.is_dir():  # made on the wrong file system it would hold slots on a disk
                hint = f"shm_dir must be there, on a tmpfs: mkdir -p {settings.shm_dir}"
            raise UsageError(f"{error.filename} cannot be made: {error.strerror}.", hint=hint) from error
        incarnation, fresh = node_identity(
            settings.state_dir, settings.node, root, seams.random_bits, ops=seams.journal_ops
        )
        rate = settings.durable_rate
        workers = Workers(
            clock=seams.clock,
            limit=TokenBucket(rate, rate, seams.clock) if rate else None,
            silence=None if settings.durable_url else SILENCE,
        )
        files = telling(seams.storage_ops, workers.heard)
        tier = open_tier(settings, cluster=bool(settings.redis), file_ops=files, clock=seams.clock)
        coordinator = make_coordinator(
            settings,
            durable=tier is not None,
            journal_ops=seams.journal_ops,
            random_bits=seams.random_bits,
            clock=seams.clock,
        )
        context = self.context = Context(
            settings=settings,
            incarnation=incarnation,
            root=root,
            server=server,
            coordinator=coordinator,
            workers=workers,
            clock=seams.clock,
            tier=tier,
            journal_ops=seams.journal_ops,
        )
        self.clients = ClientTable(self._client_died, clock=seams.clock, last_heard=server.last_heard)
        self.waiters = Waiters(server)
        self.durable = DurableWriter(context, tier, self.waiters) if tier is not None else None
        self.restorer = Restorer(context)
        self.trainer = Trainer(context, self.waiters)
        self.deaths = Deaths(context)
        self.endings = Endings(context, self.waiters, self.trainer, self.deaths)
        self.joining = Joining(context, self.clients, Bringer(context), self.trainer)
        self.leading = Leading(context, self.restorer, self.job)
        local = LocalOperations(context, self.clients, self.jobs, self.release, self._forget)
        self.manager = CheckpointManager(context, self.restorer, local, self.job)
        context.answer = Answers(
            context, self.clients, self.joining, self.leading, self.deaths, self.job, lambda job: job in self.jobs,
            self.durable, self.manager,
        ).answer  # fmt: skip
        self.housekeeping = Housekeeping(context, self.clients, self.jobs, self.release)
        self.inspector = Inspector(
            context, self.clients, self.jobs, self.protectors, self.durable, self.restorer, self.started
        )
        self.operator = Operator(context, self.restorer, self.job, self.inspector.known)
        facts = NodeFacts(
            settings.node,
            incarnation,
            domain=settings.domain,
            store=await self._identity(tier),
            version=__version__,
            policy=policy_in_words(settings),
        )
        if settings.redis:
            facts = await self._reach_others(facts)
        await coordinator.start(
            facts,
            Decisions(context, self.jobs, self.waiters, self.durable, self.release, self._tick_within),
        )
        if tier is not None and settings.durable_url:
            # An object appears whole or not at all: nothing there has to be mended first, and the store may be away.
            context.tasks.start(self._sweep_durable(tier), "sweep of the durable tier")
        elif tier is not None:
            await self._sweep_durable(tier)
        await self.housekeeping.sweep()  # before jobs are taken up, which writes to their files
        for name in root.jobs():
            try:
                await self.job(name)
            except (BaftError, OSError) as error:
                self._log.error("job_not_taken_up", job=name, why=str(error))
        self._taken_up.set()
        self._log.info(
            "started", node=settings.node, incarnation=incarnation, new_memory=fresh, socket=settings.socket,
            shm=settings.shm_dir, durable=settings.durable_place or None, jobs=sorted(self.jobs),
        )  # fmt: skip
        loop = asyncio.get_running_loop()
        with contextlib.suppress(NotImplementedError, RuntimeError):  # not in the main thread: a test's service
            loop.add_signal_handler(signal.SIGTERM, self._told)
            loop.add_signal_handler(signal.SIGINT, lambda: self.stop(force=self._stop.is_set()))  # Ctrl-C, and again
        self._schedule_tick()
        self.housekeeping.start()
        if self.durable is not None:
            self.crashed = Crashed(context, self.clients, self.durable)
            context.tasks.start(self.crashed.watch(self.jobs.values()), "jobs that have crashed")

    async def _reach_others(self, facts: NodeFacts) -> NodeFacts:
        """Open the channels to other daemons; the facts, with where they are."""
        context = self.context
        context.links = links = await open_links(
            self.settings,
            nodes=context.coordinator.nodes,
            answer=self._answer,
            counters=context.counters,
            clock=self.seams.clock,
        )
        context.bulk = bulk = await open_bulk(
            self.settings, context.counters, keys=bool(links.key), allowed=links.allows
        )
        return replace(facts, control=links.address, key=links.key, bulk=bulk.address)

    async def _answer(self, node: str, message: NodeRequest) -> NodeReply:
        """Answer another daemon: before the jobs are taken up it would hear that nothing of them is here."""
        await self._taken_up.wait()
        return await self.context.answer(node, message)

    def _escaped(self, loop: asyncio.AbstractEventLoop, what: dict[str, Any]) -> None:
        """An exception that no task and no handler took: logged and counted, the loop goes on."""
        error = what.get("exception")
        if hasattr(self, "context"):
            self.context.counters.add("internal_errors")
        self._log.error("escaped", what=what.get("message"), error=repr(error))

    async def _identity(self, tier: Tier | None) -> str:
        """Which durable directory this node has; empty: none, or one that it shares with nobody."""
        try:
            return await self.context.workers.asking(tier.identity) if tier is not None else ""
        except (BaftError, OSError) as error:  # each durable write looks again
            self._log.warning("durable_unreadable", path=self.settings.durable_place, why=str(error))
            return ""

    async def _sweep_durable(self, tier: Tier) -> None:
        """Finish what a daemon that was killed left half done, before anything there is believed."""
        try:
            for name in await self.context.workers.asking(tier.jobs):
                swept = await self.context.workers.asking(tier.sweep, name)
                for line in (*swept.lines, *swept.problems):
                    self._log.info("swept", job=name, what=line)
        except (BaftError, OSError) as error:
            self._log.warning("durable_unreadable", path=self.settings.durable_place, why=str(error))

    async def _end(self, server: Server) -> None:
        if hasattr(self, "context"):
            if self.durable is not None and not self._forced.is_set():
                await self._drain(self.durable)
            if self._tick is not None:
                self._tick.cancel()
            self.housekeeping.close()
            self.context.workers.stop()
            await self.context.tasks.close()
            self.clients.close()
            for job in self.jobs.values():
                self._close(job)
                if not job.arena.slots() and not job.arena.keeps_others():
                    job.arena.remove()  # nothing but an empty journal
            await self.context.coordinator.close()
            if self.context.links is not None:
                await self.context.links.close()
            if self.context.bulk is not None:
                await asyncio.to_thread(self.context.bulk.close)
            if not self.context.workers.close():
                self.hangs = True
                self._log.warning("threads_hang", why="a file system does not answer; the process ends without them")
            self.context.root.remove_if_empty()
        await server.close()
        self._log.info("stopped")

    async def _drain(self, durable: DurableWriter) -> None:
        """Let running durable writes come to their end. Who asks how far that is has an answer, and may end it."""
        taking = asyncio.ensure_future(self._take_last())
        ends = {asyncio.ensure_future(one) for one in (durable.drained(self.jobs.values()), self._forced.wait())}
        try:
            await asyncio.wait(ends, timeout=DRAIN_TIMEOUT, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (taking, *ends):
                task.cancel()
            await asyncio.wait({taking, *ends})

    def _told(self) -> None:
        """SIGTERM. Perhaps the whole node goes, and its memory with it: then training processes are told now as well,
        and need this daemon. Told once more it ends without them, unless that is the same word by another way: what
        forwards signals (`su`, the init of a container) does so also where the whole group has them anyway."""
        now = self.seams.clock()
        if self.durable is None or (self._leaving is not None and now - self._told_at >= GRACE):
            self.stop()
        elif self._leaving is None:
            self._told_at = now
            self._leaving = self.context.tasks.start(self._leave(), "the end")

    async def _leave(self) -> None:
        await self.endings.passed(self.clients)
        try:
            await self.crashed.save(self.jobs.values())
        finally:
            self.stop()

    def stop(self, *, force: bool = False) -> None:
        """End `serve` soon. With `force` running durable writes are given up."""
        self._stop.set()
        if force:
            self._forced.set()

    # ------------------------------------------------------------------ messages

    async def _receive(self) -> None:
        """Take messages until the daemon shall end. What is being done then is done."""
        stopping = asyncio.ensure_future(self._stop.wait())
        taking = asyncio.ensure_future(self._take_all())
        try:
            await asyncio.wait({taking, stopping}, return_when=asyncio.FIRST_COMPLETED)
            if self._listening:
                taking.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await taking
        finally:
            stopping.cancel()
            taking.cancel()

    async def _take_all(self) -> None:
        while not self._stop.is_set():
            self._listening = True
            incoming = await self.context.server.recv()
            self._listening = False
            await self._take(incoming)
            await asyncio.sleep(0)  # or timers, tasks and signals would have no turn while messages lie there

    async def _take_last(self) -> None:
        """Messages of a daemon that is ending: questions and another `StopRequest` are answered. A training process
        keeps what it says for the next daemon; one that wants an answer is sent away to look for that."""
        while True:
            incoming = await self.context.server.recv()
            peer, message = incoming.peer, incoming.message
            if isinstance(message, _QUESTIONS | StopRequest):
                await self._take(incoming)
            elif not isinstance(message, Begin | Seal | Skip | Timings | Told):
                error = TryAgain(
                    f"the daemon of node {self.settings.node} is ending.",
                    hint="It finishes durable writes; `baftd start` when it has ended.",
                )
                # Number 0 is no answer to a request, which the client keeps and sends again.
                asks = isinstance(message, Hello | RestoreRequest | GcRequest) or (
                    isinstance(message, ManagementRequest) and self.clients.of_peer(peer) is None
                )
                reply = error_reply(error, id=message.id if asks else 0)
                reply.field = "hello"
                self.context.server.send(peer, reply)

    async def _take(self, incoming: Incoming) -> None:
        """Act on one message. Those that a client sends without waiting for an answer are done before the next one is
        read, so that its order is kept; what may take long goes on as a task."""
        self.context.counters.add("messages")
        peer, message = incoming.peer, incoming.message
        handler = self._handler(peer, message)
        if isinstance(message, Begin | Seal | Skip | Timings | Resume | Told | Leave):
            await self._guard(peer, message, handler)
        else:
            self.context.tasks.start(self._guard(peer, message, handler), f"{type(message).__name__} of {peer.pid}")

    def _handler(self, peer: Peer, message: Request) -> Callable[[], Awaitable[None]]:
        if isinstance(message, Hello):
            return lambda: self._hello(peer, message)
        if isinstance(message, _QUESTIONS):
            return lambda: self.inspector.answer(peer, message)
        if isinstance(message, RestoreRequest):
            return lambda: self.operator.restore(peer, message)
        if isinstance(message, ManagementRequest):
            return lambda: self.manager.handle(peer, message, self.clients.of_peer(peer))
        if isinstance(message, GcRequest):
            return lambda: self.housekeeping.gc(peer, message)
        if isinstance(message, StopRequest):
            return lambda: self._stop_asked(peer, message)
        return lambda: self._of_client(peer, message)

    async def _guard(self, peer: Peer, message: Request, handler: Callable[[], Awaitable[None]]) -> None:
        try:
            await handler()
        except BaftError as error:
            self.context.counters.add("errors_answered")
            reply = error_reply(error, id=message.id)
            if not reply.field:
                reply.field = str(type(message).__struct_config__.tag)
            self.context.server.send(peer, reply)
        except asyncio.CancelledError:
            raise
        except Exception as error:  # noqa: BLE001 - no message may end the daemon; it is logged, counted and answered
            self.context.counters.add("internal_errors")
            self._log.exception("message_failed", message=type(message).__name__, pid=peer.pid)
            text = f"the daemon failed to handle {type(message).__name__}: {type(error).__name__}: {error}"
            self.context.server.send(peer, ErrorReply(id=message.id, code="error", message=text[:4000]))

    async def _hello(self, peer: Peer, message: Hello) -> None:
        job = await self.job(message.job)
        await self.joining.hello(job, peer, message)
        client = self.clients.of_peer(peer)
        if client is not None:
            self.deaths.remind(job, client)

    async def _of_client(self, peer: Peer, message: Request) -> None:
        client = self.clients.of_peer(peer)
        if client is None:
            raise UsageError("this connection belongs to no training process: say hello first.")
        if not client.alive:
            return  # it was still in the queue when the process died; what it had sealed was read from its slots
        job = self.jobs.get(client.job) or await self.job(client.job)
        if isinstance(message, Resume):
            if message.job != client.job or message.rank != client.rank:
                raise UsageError(f"{client} of job {client.job} asks to resume rank {message.rank} of {message.job}.")
            self.joining.resume(job, client, message)
        elif isinstance(message, Restored):
            await self.joining.restored(job, client, message)
        elif isinstance(message, Declare):
            await self.trainer.declare(job, client, message)
            self.joining.trains(job, client)
        elif isinstance(message, Begin):
            self.trainer.begin(job, client, message)
        elif isinstance(message, Seal):
            self.trainer.seal(job, client, message)
        elif isinstance(message, Skip):
            self.trainer.skip(job, client, message)
        elif isinstance(message, Timings):
            self.trainer.timings(job, client, message)
        elif isinstance(message, Save):
            await self.trainer.save(job, client, message)
        elif isinstance(message, Finish):
            await self.trainer.finish(job, client, message)
        elif isinstance(message, Told):
            self.endings.hear(client)
        elif isinstance(message, Ending):
            await self.endings.told(job, client, message)
        elif isinstance(message, Leave):
            self.trainer.leave(job, client, message)

    async def _stop_asked(self, peer: Peer, message: StopRequest) -> None:
        self.context.server.send(peer, Ack(id=message.id))
        self._log.info("stop_asked", pid=peer.pid, force=message.force)
        if message.force or self._leaving is None:  # else it ends as soon as training processes are safe
            self.stop(force=message.force)

    # ------------------------------------------------------------------ jobs

    async def job(self, name: str) -> JobOnNode:
        """The job on this node, taken up or begun."""
        check_job_name(name)
        lock = self._opening.setdefault(name, asyncio.Lock())
        async with lock:
            job = self.jobs.get(name)
            if job is None:
                job = await open_job(self.context, self.clients, name)
                if self.durable is not None:
                    job.set_persister(self.durable)
                if self.context.links is not None:
                    make = GroupProtector if self.settings.redundancy == "parity" else Protector
                    self.protectors[name] = protector = make(self.context, job)
                    job.set_replicator(protector)
                    if self.settings.redundancy in ("peer", "parity"):  # else the copies are light where they can be
                        self.light_protectors[name] = light = LightProtector(self.context, job)
                        job.set_aux_replicator(light)
                self.jobs[name] = job
                # What was published between the join and now went to nobody.
                with contextlib.suppress(Unreachable):
                    job.apply(job.core.take_view(await self.context.coordinator.view(name)))
                job.pacing.look()
            return job

    def release(self, job: JobOnNode) -> None:
        """Free a job's memory: its files, its directory, and ours if nothing else is left."""
        self._close(job)
        self.jobs.pop(job.name, None)
        strange = job.arena.remove()
        if strange:
            job.log.warning("foreign_files", files=strange[:8])
        self.context.root.remove_if_empty()

    def _forget(self, name: str) -> None:
        """Discard what is cached about a removed job, so that a new job can take its name."""
        if self.durable is not None:
            self.durable.forget(name)

    def _close(self, job: JobOnNode) -> None:
        for protector in (self.protectors.pop(job.name, None), self.light_protectors.pop(job.name, None)):
            if protector is not None:
                protector.close()
        job.close()
        self.joining.close(job)
        self.leading.close(job)

    def _client_died(self, client: Client) -> None:
        job = self.jobs.get(client.job)
        if job is None:
            self.clients.remove(client)
            return
        job.counters.add("lost_ranks")
        job.log.warning("rank_died", rank=client.rank, pid=client.pid, step=client.step)
        job.pacing.lost(client)
        self.deaths.here(job, client)
        try:
            job.client_died(client)
        finally:
            self.joining.died(job, client)

    # ------------------------------------------------------------------ time

    def _schedule_tick(self) -> None:
        self.context.tasks.start(self._tick_now(), "tick")

    async def _tick_now(self) -> None:
        wait: float | None = 1.0
        try:
            wait = await self.context.coordinator.tick()
        except BaftError as error:  # the next one may be answered
            self._log.warning("coordinator_unclear", why=str(error))
        if self._tick is not None:
            self._tick.cancel()
        delay = min(max(wait, 0.05), 60.0) if wait is not None else 60.0
        self._tick = asyncio.get_running_loop().call_later(delay, self._schedule_tick)

    def _tick_within(self, seconds: float) -> None:
        """Something becomes due that the last tick could not know of."""
        loop = asyncio.get_running_loop()
        if self._tick is not None and self._tick.when() > loop.time() + seconds:
            self._tick.cancel()
            self._tick = loop.call_later(seconds, self._schedule_tick)


async def serve(settings: Settings, seams: Seams | None = None) -> None:
    """Run a daemon in the running loop. See `Service.serve`."""
    await Service(settings, seams).serve()


def run_daemon(settings: Settings, seams: Seams | None = None) -> None:
    """Run a daemon until it is asked to stop. Blocks. Raises as `Service.serve`."""
    make_way()
    service = Service(settings, seams)
    asyncio.run(service.serve())
    if service.hangs:  # Python would wait for them
        os._exit(0)
