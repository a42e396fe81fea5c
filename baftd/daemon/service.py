"""The daemon, one process per node. Owns the sockets, the event loop, the timers, and the startup and shutdown order.

Startup takes the lock and the socket first, so that only one daemon runs, and gives up beside trainers of another
protocol. It then sets up the arena, the node identity and the coordinator, sweeps leftovers, reopens the jobs that have
slots here, and only then reads the first message.
Shutdown makes the last step of preempted jobs durable, waits for running writes and keeps the slots.

When the host has changed under the daemon, for example because `shm_dir` was emptied, it restarts its components in the
same process and keeps its socket. That reuses the recovery that follows any restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from baftd import __version__
from baftd.checkpoint.model.ids import check_job_name
from baftd.checkpoint.model.membership import NodeInfo
from baftd.daemon.dispatch import ClientDispatcher, NodeDispatcher
from baftd.daemon.durable.crash_flush import CrashFlusher
from baftd.daemon.durable.shutdown import last_steps, save_jobs, until_all_stalled
from baftd.daemon.gc import GarbageCollector
from baftd.daemon.handlers.coordinator import CoordinatorHandler
from baftd.daemon.handlers.keepalive import Keepalive
from baftd.daemon.handlers.operator import OperatorHandler
from baftd.daemon.handlers.peer import PeerHandler
from baftd.daemon.handlers.termination import NOTICE_GRACE
from baftd.daemon.handlers.trainer import TrainerHandler
from baftd.daemon.host.arena import ArenaRescue, check_still_mounted, record_mount
from baftd.daemon.host.checks import HostChecks
from baftd.daemon.host.durable import load_guard
from baftd.daemon.host.watcher import classify
from baftd.daemon.interim.coordinator import ClusterCoordinator
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.daemon.management.local import LocalOperations
from baftd.daemon.management.manager import CheckpointManager
from baftd.daemon.recovery.leader import RendezvousLeader
from baftd.daemon.recovery.manual_restore import ManualRestoreHandler
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.rank_failures import RankFailureNotifier
from baftd.daemon.recovery.reopen import open_job
from baftd.daemon.recovery.spare import Spare
from baftd.daemon.recovery.stranded import StrandedReplicas
from baftd.daemon.replication.aux_replicator import AuxStateReplicator
from baftd.daemon.replication.parity_group import ParityReplicator
from baftd.daemon.replication.replicator import Replicator
from baftd.daemon.replication.shard_server import open_bulk
from baftd.daemon.routes import Handlers, client_routes, node_routes
from baftd.daemon.runs.local_runs import LocalRuns
from baftd.daemon.runs.roster import RosterHandler
from baftd.daemon.runs.supervisor import SupervisorHandler
from baftd.daemon.runtime.clients import Client, ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.coordinator_factory import format_policy, make_coordinator
from baftd.daemon.runtime.fanout import gather_all
from baftd.daemon.runtime.faults import Dependency
from baftd.daemon.runtime.gatherer import Gatherer
from baftd.daemon.runtime.peer_links import open_links
from baftd.daemon.runtime.priority import use_batch_scheduling
from baftd.daemon.runtime.state_store import IDENTITY_FILE, StateStore
from baftd.daemon.runtime.systemd import SystemdNotifier
from baftd.daemon.runtime.ticker import CoordinatorTicker
from baftd.daemon.runtime.versions import check_cluster, check_trainers
from baftd.daemon.runtime.workers import STORAGE_TIMEOUT, WorkerPools
from baftd.daemon.slots import peak_sampling
from baftd.daemon.status.queries import QueryHandler
from baftd.errors import BaftError, Degraded, Unreachable, UsageError
from baftd.memory import freeing
from baftd.memory.arena import ArenaRoot
from baftd.memory.journal import FileOps
from baftd.memory.manifest import node_identity
from baftd.memory.ownership import JobLocks
from baftd.settings import Settings
from baftd.settings.durable_tier import check_tier_can_be_recorded, select_durable_tier
from baftd.settings.state_dir import node_state_dir
from baftd.storage.base.interface import Tier
from baftd.storage.base.limiter import TokenBucket
from baftd.storage.factory import open_tier
from baftd.storage.filesystem.sharing import MarkerFiles
from baftd.storage.filesystem.store_id import StoreGuard
from baftd.storage.io.file_ops import FileOps as StorageOps
from baftd.storage.io.file_ops import OsFiles, with_heartbeat
from baftd.supervision.last_steps import write_last_steps
from baftd.supervision.model.roster import Roster
from baftd.system.deadline import call_with_deadline, check_responsive, probe_write
from baftd.telemetry import get_logger
from baftd.wire.messages import (
    Ack,
    Hello,
    PrefetchRequest,
    StopRequest,
)
from baftd.wire.server import Peer, Server

if TYPE_CHECKING:
    from baftd.daemon.http.endpoint import HttpEndpoint

__all__ = ["Service", "ServiceHooks", "run_daemon"]

STATE_LOAD_TIMEOUT = 20.0
SIGNAL_ITERATIONS = 3
"""Event loop iterations within which the handler of a delivered signal has run."""


@dataclass
class ServiceHooks:
    """Callbacks for the daemon's owner, and dependencies that tests replace: the clock, and file operations that fail
    or kill the process at a chosen point.
    """

    journal_ops: FileOps = field(default_factory=FileOps)
    """For the journals in shared memory and for the state directory."""
    storage_ops: StorageOps = field(default_factory=OsFiles)
    """For the durable directory."""
    clock: Callable[[], float] = time.monotonic
    random_bits: Callable[[], int] = lambda: secrets.randbits(64)
    on_ready: Callable[[], None] = lambda: None
    on_stop_request: Callable[[], None] = lambda: None
    """Called as soon as a signal or a command asks the daemon to stop, which can take long. It may be repeated."""


class Service:
    """The daemon. `serve` runs it until it is asked to stop."""

    def __init__(
        self, settings: Settings, hooks: ServiceHooks | None = None, systemd: SystemdNotifier | None = None
    ) -> None:
        self.settings = settings
        """From startup on, these name the durable tier that was selected."""
        self._given_settings = settings
        self._systemd = systemd or SystemdNotifier()
        self.hooks = hooks or ServiceHooks()
        self.jobs: dict[str, LocalJob] = {}
        self.replicators: dict[str, Replicator] = {}
        self.aux_replicators: dict[str, AuxStateReplicator] = {}
        self.started = self.hooks.clock()
        self._opening: dict[str, asyncio.Lock] = {}
        self._log = get_logger("daemon")
        self._stop = asyncio.Event()
        self._restart = asyncio.Event()
        """Set to restart the components."""
        self._sigterm_pending = False
        """Whether SIGTERM arrived during startup or such a restart."""
        self._is_open = False
        """Whether the components exist, at least in part, and have not been closed."""
        self._locks = JobLocks(settings.socket)
        self._store_guard: StoreGuard | None = None
        self._markers: MarkerFiles | None = None
        self.state: StateStore | None = None
        self._forced = asyncio.Event()
        """Set to abort running durable writes."""
        self.has_hung_threads = False
        """Whether `serve` left threads behind that only exiting the process can end."""
        self._jobs_reopened = asyncio.Event()
        """Set once the jobs found at startup have been reopened."""
        self._listening = False
        """True while waiting for the next message."""
        self._termination: asyncio.Task[None] | None = None
        """The task that waits for trainers that are terminated together with the daemon."""
        self._sigterm_at = 0.0
        """Time of the first SIGTERM."""
        self.http: HttpEndpoint | None = None

    async def serve(self) -> None:
        """Run until SIGTERM, SIGINT or a `StopRequest`. Raises `UsageError`, or `TryAgain` if another daemon runs."""
        settings = self.settings
        server = Server(settings.socket, allow_uids=settings.clients, clock=self.hooks.clock)
        with _reporting_fault("run_dir", settings.run_dir):
            server.bind()
        try:
            check_responsive("shm_dir", settings.shm_dir)
            with _reporting_fault("shm_dir", settings.shm_dir):
                check_trainers(ArenaRoot(settings.shm_dir, locks=self._locks))
            self._record_last_steps()
            await self._start_up(server)
            self._systemd.ready(self._describe)
            self.hooks.on_ready()
            if self._sigterm_pending:
                self._on_sigterm()
            await self._receive()
            while not self._stop.is_set():
                await self._restart_components(server)
                await self._receive()
        finally:
            self._systemd.stopping("Finishing durable writes")
            await self._shut_down(server)

    def _describe(self) -> str:
        """Return the status line that `systemctl status` shows."""
        ranks = sum(client.alive for client in self.clients)
        return f"Node {self.settings.node}; jobs: {len(self.jobs)}, connected ranks: {ranks}"

    # ------------------------------------------------------------------ startup and shutdown

    async def _start_up(self, server: Server) -> None:
        if self.state is None:
            self.settings = await asyncio.to_thread(select_durable_tier, self._given_settings, writes=True)
            await asyncio.to_thread(check_tier_can_be_recorded, self.settings)
        settings, hooks = self.settings, self.hooks
        asyncio.get_running_loop().set_exception_handler(self._on_unhandled_exception)
        if settings.http_listen:  # first, so that a port in use changes nothing and probes work during a slow startup
            from baftd.daemon.http.endpoint import HttpEndpoint

            self.http = HttpEndpoint(settings)
        root = ArenaRoot(settings.shm_dir, locks=self._locks)
        state = self.state = self.state or await self._load_state()
        check_responsive("shm_dir", settings.shm_dir)
        check_still_mounted(settings.shm_dir, state)
        self._create_arena(root)
        with _reporting_fault("shm_dir", settings.shm_dir):
            path = state.path / IDENTITY_FILE
            instance_id, fresh = node_identity(
                str(path), state.cached(path), partial(state.replace, path), settings.node, root, hooks.random_bits
            )
        record_mount(settings.shm_dir, state)
        if self._store_guard is None or self._store_guard.root != settings.durable_place:
            await self._guard_directory(state)
        rate = settings.durable_rate
        workers = WorkerPools(
            clock=hooks.clock,
            limit=TokenBucket(rate, rate, hooks.clock) if rate else None,
            storage_timeout=None if settings.durable_url else STORAGE_TIMEOUT,
        )
        files = with_heartbeat(hooks.storage_ops, workers.record_storage_response)
        guard = self._store_guard
        tier = open_tier(settings, cluster=bool(settings.redis), guard=guard, file_ops=files, clock=hooks.clock)
        coordinator = make_coordinator(
            settings,
            durable=tier is not None,
            state=state,
            random_bits=hooks.random_bits,
            clock=hooks.clock,
        )
        context = self.context = DaemonContext(
            settings=settings,
            instance_id=instance_id,
            root=root,
            state=state,
            server=server,
            coordinator=coordinator,
            workers=workers,
            clock=hooks.clock,
            tier=tier,
            journal_ops=hooks.journal_ops,
        )
        self.clients = ClientTable(self._on_client_death, clock=hooks.clock, is_connected=server.is_connected)
        self.host = HostChecks(context, self.jobs, self._request_restart)
        self._ticker = CoordinatorTicker(context)
        self._is_open = True
        if settings.redis:
            coordinator = context.coordinator = ClusterCoordinator(context, self.jobs)
        self._create_handlers(context)
        store, markers = await self._identify_store(tier)
        metadata = NodeInfo(
            settings.node,
            instance_id,
            domain=settings.domain,
            store=store,
            marker=markers.own.name if markers is not None else "",
            durable_dir=guard.root if guard is not None else "",
            version=__version__,
            policy=format_policy(settings),
        )
        if settings.redis:
            metadata = await self._open_peer_channels(metadata)
        await coordinator.start(
            metadata,
            CoordinatorHandler(context, self.jobs, self.release, self._ticker.tick_within),
        )
        await check_cluster(context)
        if tier is not None and settings.durable_url:
            # Objects are written atomically, so nothing needs repair first, and the store may be unreachable.
            context.tasks.start(self._sweep_durable(tier), "sweep of the durable tier")
        elif tier is not None:
            await self._sweep_durable(tier)
        loop = asyncio.get_running_loop()
        with contextlib.suppress(NotImplementedError, RuntimeError):  # tests run the service outside the main thread
            loop.add_signal_handler(signal.SIGTERM, self._on_sigterm)  # Reopening large jobs takes a while.
        await self.garbage_collector.sweep()  # before jobs are reopened, which modifies their files
        for name in root.jobs():
            try:
                await self.job(name)
            except (BaftError, OSError) as error:
                self._log.error("job_not_taken_up", job=name, why=str(error))
        await self.queries.activity.start()
        self._jobs_reopened.set()
        self.rosters.start(metadata.control)
        self.host.start(metadata.store, guard, markers)
        if self.http is not None:
            from baftd.daemon.http.status import StatusSource

            self.http.attach(StatusSource(context, self.jobs, self.queries, self._is_stopping))
        self._log.info(
            "started", node=settings.node, incarnation=instance_id, new_memory=fresh, socket=settings.socket,
            shm=settings.shm_dir, durable=settings.durable_place or None, jobs=sorted(self.jobs),
        )  # fmt: skip
        with contextlib.suppress(NotImplementedError, RuntimeError):
            # a second Ctrl-C forces
            loop.add_signal_handler(signal.SIGINT, lambda: self.stop(force=self._stop.is_set()))
        self._ticker.start()
        self.garbage_collector.start()
        peak_sampling.start(context, self.clients)
        if self.context.tier is not None:
            self.crash_flusher = CrashFlusher(context, self.manager.flusher.flush)
            context.tasks.start(self.crash_flusher.watch(self.jobs.values()), "crash flusher")

    def _create_handlers(self, context: DaemonContext) -> None:
        """Create the components that handle messages, and route the messages to them."""
        clients, jobs = self.clients, self.jobs
        self.restorer = restorer = Restorer(context)
        rank_failures = RankFailureNotifier(context)
        requester = SnapshotRequester(context, jobs)
        self.leader = RendezvousLeader(context, restorer, self.job)
        self._local = local = LocalOperations(context, clients, jobs, self.release)
        self.manager = manager = CheckpointManager(
            context, clients, restorer, local, self.job, requester, self._flush_lost
        )
        self.trainers = trainers = TrainerHandler(context, clients, jobs, self.job, rank_failures, requester, manager)
        local_runs = LocalRuns(context, clients, jobs)
        self.rosters = RosterHandler(context, clients, local_runs)
        self._stranded_replicas = StrandedReplicas()
        self.rosters.listeners.append(self._on_roster)
        self.garbage_collector = GarbageCollector(context, clients, jobs, self.release)
        http_url = self.http.url if self.http is not None else ""
        self.queries = queries = QueryHandler(
            context, clients, jobs, self.replicators, restorer, self.rosters.read, self.started, http_url
        )
        context.report_job = queries.activity.report
        self.manual_restore = ManualRestoreHandler(context, restorer, self.job, queries.known_jobs)
        operators = OperatorHandler(context, queries, self.manual_restore, local_runs)
        handlers = Handlers(
            context=context,
            trainers=trainers,
            supervisors=SupervisorHandler(
                context, jobs, rank_failures, requester, trainers.terminations.delays_end, operators.keep_account
            ),
            rosters=self.rosters,
            operators=operators,
            queries=queries,
            restores=self.manual_restore,
            manager=manager,
            local=local,
            garbage_collector=self.garbage_collector,
            peers=PeerHandler(context, clients, trainers.shards, self.leader, rank_failures, self.job, local, manager),
            rank_failures=rank_failures,
            gatherer=Gatherer(context),
            host=self.host,
            hello=self._hello,
            prefetch=self._handle_prefetch,
            stop=self._handle_stop,
        )
        self.dispatcher = ClientDispatcher(context, clients, Keepalive(context, jobs), client_routes(handlers))
        self.node_dispatcher = NodeDispatcher(node_routes(handlers), self._jobs_reopened.wait)
        context.handle_peer_request = self.node_dispatcher.answer_own

    def _create_arena(self, root: ArenaRoot) -> None:
        shm_dir = self.settings.shm_dir
        try:
            root.create(self.settings.clients)
        except OSError as error:
            hint = "Set shm_dir to a directory that this user may write to."
            if not shm_dir.is_dir():  # never create it: on the wrong file system, slots would end up on disk
                hint = f"shm_dir must exist and be on a tmpfs: mkdir -p {shm_dir}"
            raise UsageError(f"cannot create {error.filename}: {error.strerror}.", hint=hint) from error
        try:
            with _reporting_fault("shm_dir", shm_dir):
                probe_write(root.path)
        except Degraded:
            if os.statvfs(root.path).f_bavail:  # a full tmpfs still serves the slots that it holds
                raise
        root.check_only_daemon()

    async def _load_state(self) -> StateStore:
        """Read the state directory. It must be readable, since it may hold rollbacks, but need not be writable."""
        settings = self.settings

        def load() -> StateStore:
            state = StateStore(node_state_dir(settings, claim=True), self.hooks.journal_ops)
            state.load()
            return state

        with _reporting_fault("state_dir", settings.state_dir):
            return await asyncio.to_thread(call_with_deadline, settings.state_dir, load, STATE_LOAD_TIMEOUT)

    async def _guard_directory(self, state: StateStore) -> None:
        """Create what watches the identity of `durable_dir`. It outlasts a restart of the components."""
        settings = self.settings
        self._store_guard = self._markers = None
        if settings.durable_dir is None:
            return
        load = partial(load_guard, settings, state, self._is_training)
        with _reporting_fault("state_dir", settings.state_dir):
            self._store_guard = await asyncio.to_thread(call_with_deadline, state.path, load, STATE_LOAD_TIMEOUT)
        if settings.redis:
            self._markers = MarkerFiles(self.hooks.storage_ops, settings.durable_place, settings.node)

    def _is_training(self) -> bool:
        """Return whether a rank trains on this node. Thread-safe."""
        return any(client.is_training for client in self.clients)

    def _request_restart(self) -> None:
        if not self._is_stopping():
            self._restart.set()

    async def _restart_components(self, server: Server) -> None:
        """Close everything but the socket, rescue deleted slots, and start again. Running durable writes start over."""
        self._log.info("restarting", why="a directory has changed")
        rescue = ArenaRescue(self.jobs.values())
        await self._close_components()
        if self.host.state_appeared and self.state is not None:
            self.has_hung_threads |= not await asyncio.to_thread(self.state.close)
            self.state = None
        with _reporting_fault("shm_dir", self.settings.shm_dir):
            await asyncio.to_thread(rescue.run, self.settings)
        self._jobs_reopened.clear()
        await self._start_up(server)
        server.reset_peers()
        self._restart.clear()
        if self._sigterm_pending:
            self._on_sigterm()

    async def _open_peer_channels(self, metadata: NodeInfo) -> NodeInfo:
        """Open the control and bulk channels, and return `metadata` with their addresses and the public key."""
        context = self.context
        context.links = links = await open_links(
            self.settings,
            nodes=context.coordinator.nodes,
            vanished=context.coordinator.vanished_nodes,
            answer=self.node_dispatcher.answer_other,
            counters=context.counters,
            clock=self.hooks.clock,
        )
        context.bulk = bulk = await open_bulk(
            self.settings, context.counters, keys=bool(links.key), allowed=links.allows
        )
        return replace(metadata, control=links.address, key=links.key, bulk=bulk.address)

    def _on_unhandled_exception(self, loop: asyncio.AbstractEventLoop, details: dict[str, Any]) -> None:
        """Log and count an exception that no task or handler caught. The loop keeps running."""
        error = details.get("exception")
        if hasattr(self, "context"):
            self.context.counters.add("internal_errors")
        self._log.error("escaped", what=details.get("message"), error=repr(error))

    async def _identify_store(self, tier: Tier | None) -> tuple[str, MarkerFiles | None]:
        """Return the ID of this node's durable tier, and its markers if this daemon has written its own.

        If the ID is unreadable, return the last known one, or "".
        """
        if tier is None:
            return "", None
        store = self._store_guard.store if self._store_guard is not None else ""
        try:
            store = await self.context.workers.query_storage(tier.identity)
            if self._markers is not None:
                await self.context.workers.query_storage(self._markers.write)
        except (BaftError, OSError) as error:  # every durable write checks again
            self._log.warning("durable_unreadable", path=self.settings.durable_place, why=str(error))
            return store, None
        return store, self._markers

    async def _sweep_durable(self, tier: Tier) -> None:
        """Clean up what a killed daemon left unfinished, before the tier's contents are used."""
        try:
            for name in await self.context.workers.query_storage(tier.jobs):
                # In a cluster, the node that finalizes a checkpoint sweeps the committed ones for all.
                sweep = partial(tier.sweep, name, skip_committed=bool(self.settings.redis))
                swept = await self.context.workers.query_storage(sweep)
                for line in (*swept.lines, *swept.problems):
                    self._log.info("swept", job=name, what=line)
        except (BaftError, OSError) as error:
            self._log.warning("durable_unreadable", path=self.settings.durable_place, why=str(error))

    def _is_stopping(self) -> bool:
        return self._stop.is_set() or self._termination is not None

    @property
    def _saves_off_node(self) -> bool:
        """Whether a step can outlive this node's memory, in the durable tier or on a peer."""
        return self.context.tier is not None or self.context.coordinator.is_multi_node

    async def _shut_down(self, server: Server) -> None:
        if self._is_open and self._saves_off_node and not self._forced.is_set():
            await self._save_before_stop()
            self._record_last_steps()
        await self._close_components()
        if self.state is not None:
            self.has_hung_threads |= not await asyncio.to_thread(self.state.close)
        await server.close()
        self._systemd.close()
        self._log.info("stopped")

    def _record_last_steps(self) -> None:
        try:
            write_last_steps(self.settings, last_steps(self.jobs.values(), terminated=self._termination is not None))
        except OSError as error:
            self._log.warning("last_steps_not_recorded", why=str(error))

    async def _close_components(self) -> None:
        if self.http is not None:
            await self.http.close()
            self.http = None
        if hasattr(self, "queries"):
            await self.queries.activity.close()
        if not self._is_open:
            return
        self._is_open = False
        context = self.context
        self._ticker.cancel()
        context.workers.stop()
        await context.tasks.close()
        self.garbage_collector.close()  # after its tasks, which schedule the next sweep when they end
        self.clients.close()
        while self.jobs:
            _, job = self.jobs.popitem()
            self._close(job)
            if not job.arena.slots() and not job.arena.has_peer_data():
                job.arena.remove()  # only an empty journal is left
        await context.coordinator.close()
        if context.links is not None:
            await context.links.close()
        if context.bulk is not None:
            await asyncio.to_thread(context.bulk.close)
        if not all([await asyncio.to_thread(context.workers.close), await asyncio.to_thread(self.host.join)]):
            self.has_hung_threads = True
            faults = [fault.message for fault in context.faults.current()] or None
            self._log.warning(
                "threads_hang", why="some threads did not stop in time; continuing without them", faults=faults
            )
        await asyncio.to_thread(freeing.wait_until_freed)  # exiting would unmap the slots in a single thread
        context.root.remove_if_empty()

    async def _save_before_stop(self) -> None:
        """Wait for durable writes for as long as they advance, while still answering queries and forced stops."""
        jobs = self.jobs.values()

        async def finish_writes() -> None:
            work = [save_jobs(self.context, jobs, terminated=self._termination is not None)]
            if hasattr(self, "crash_flusher"):  # absent if startup failed
                work.append(self.crash_flusher.flush_before_stop(jobs))
            if self._termination is not None:
                work.append(self.rosters.wait_for_leaving_runs())
            await gather_all(work)
            if any(job.durable.is_busy for job in jobs):  # A flush has begun another write.
                await save_jobs(self.context, jobs, terminated=False)

        receiving = asyncio.ensure_future(self._receive_during_shutdown())
        waits = (finish_writes(), self._forced.wait(), until_all_stalled(self.context, jobs))
        conditions = [asyncio.ensure_future(one) for one in waits]
        try:
            await asyncio.wait(conditions, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (receiving, *conditions):
                task.cancel()
            await asyncio.wait({receiving, *conditions})

    def _on_sigterm(self) -> None:
        """Handle SIGTERM.

        The whole node may be shutting down, in which case the trainers are signaled too and still need the daemon. A
        second SIGTERM stops the daemon without waiting for them, unless it arrives within `NOTICE_GRACE`: `su` and
        container init processes forward signals even when the whole process group has already received them.
        """
        self.hooks.on_stop_request()
        now = self.hooks.clock()
        self._sigterm_pending = self._restart.is_set() or not self._jobs_reopened.is_set()
        if self._sigterm_pending:
            return
        if not self._saves_off_node or (self._termination is not None and now - self._sigterm_at >= NOTICE_GRACE):
            self.stop()
        elif self._termination is None:
            self._sigterm_at = now
            self._termination = self.context.tasks.start(self._terminate(), "termination")

    async def _terminate(self) -> None:
        self._systemd.stopping("Waiting for trainers to save their last step")
        try:
            await self.trainers.terminations.wait_for_trainers(self.clients)
        finally:
            self.stop()

    def stop(self, *, force: bool = False) -> None:
        """Make `serve` return soon. With `force`, abort running durable writes."""
        self.hooks.on_stop_request()
        self._stop.set()
        if force:
            self._forced.set()

    # ------------------------------------------------------------------ messages

    async def _receive(self) -> None:
        """Receive messages until a stop or restart. The message being handled at that time is completed."""
        ending = {asyncio.ensure_future(event.wait()) for event in (self._stop, self._restart)}
        receiving = asyncio.ensure_future(self._receive_loop())
        try:
            await asyncio.wait({receiving, *ending}, return_when=asyncio.FIRST_COMPLETED)
            if self._listening:
                receiving.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await receiving
        finally:
            for task in (receiving, *ending):
                task.cancel()

    async def _receive_loop(self) -> None:
        while not self._stop.is_set() and not self._restart.is_set():
            self._listening = True
            incoming = await self.context.server.recv()
            self._listening = False
            await self.dispatcher.dispatch(incoming.peer, incoming.message)
            await asyncio.sleep(0)  # let timers, tasks and signal handlers run while messages are queued

    async def _receive_during_shutdown(self) -> None:
        while True:
            incoming = await self.context.server.recv()
            await self.dispatcher.dispatch_in_shutdown(incoming.peer, incoming.message)

    async def _hello(self, peer: Peer, message: Hello) -> None:
        await self.host.require_arena()
        client = self.clients.find(message.job, message.incarnation, message.rank)
        was_released = message.token and client is not None and client.has_ended and message.job not in self.jobs
        job = await self.job(message.job)
        await self.trainers.hello(job, peer, message)
        if was_released:  # the trainer has only missed the reply to its `Finish`
            self._local.close_if_empty(job)

    async def _flush_lost(self, name: str) -> None:
        if name in self.jobs and hasattr(self, "crash_flusher"):
            await self.crash_flusher.flush_before_save(self.jobs[name])

    def _on_roster(self, name: str, roster: Roster) -> bool:
        context, shards = self.context, self.trainers.shards
        context.rosters[name] = roster, context.clock()
        if name not in shards.spares:
            shards.spares[name] = Spare(
                context, name, shards.prefetcher, self.jobs, self.job, self.garbage_collector.reclaimer
            )
        shards.spares[name].update()
        if name in self.jobs:
            shards.early_verifier.on_roster(self.jobs[name], roster)
            self._stranded_replicas.on_roster(self.jobs[name], roster)
        return name in self.jobs and self.trainers.terminations.delays_end(self.jobs[name])

    def _handle_prefetch(self, message: PrefetchRequest) -> Ack:
        check_job_name(message.job)
        if not any(client.alive for client in self.clients.of_job(message.job)):
            if self.context.roster(message.job) is None:  # otherwise `Spare` knows the ranks
                self.trainers.shards.prefetcher.start(message.job, self.job)
            if (job := self.jobs.get(message.job)) is not None:
                self.trainers.shards.early_verifier.start(job)
        return Ack()

    async def _handle_stop(self, peer: Peer, message: StopRequest) -> None:
        # An earlier SIGTERM must be handled first, or the daemon would stop without waiting for its trainers.
        for _ in range(SIGNAL_ITERATIONS):
            await asyncio.sleep(0)
        self.context.server.send(peer, Ack(id=message.id))
        self._log.info("stop_asked", pid=peer.pid, force=message.force)
        if self._termination is None and not message.force and any(client.terminating for client in self.clients):
            self._on_sigterm()
        if message.force or self._termination is None:  # otherwise the daemon stops once the trainers' state is safe
            self.stop(force=message.force)

    # ------------------------------------------------------------------ jobs

    async def job(self, name: str) -> LocalJob:
        """Return a job, reopening or creating it if necessary."""
        check_job_name(name)
        lock = self._opening.setdefault(name, asyncio.Lock())
        async with lock:
            job = self.jobs.get(name)
            if job is None:
                if self._jobs_reopened.is_set():
                    await self.host.require_arena()
                job = await open_job(self.context, self.clients, name)
                if self.context.links is not None:
                    replicator_class = ParityReplicator if self.settings.redundancy == "parity" else Replicator
                    self.replicators[name] = replicator = replicator_class(self.context, job)
                    job.set_replicator(replicator)
                    if self.settings.redundancy in ("auto", "peer", "parity"):  # other modes never bypass a twin
                        self.aux_replicators[name] = aux_replicator = AuxStateReplicator(self.context, job)
                        job.set_aux_replicator(aux_replicator)
                self.jobs[name] = job
                # Views published since the join had no job to go to.
                with contextlib.suppress(Unreachable):
                    job.apply(job.machine.apply_view(await self.context.coordinator.view(name)))
                job.planner.sync_view()
            return job

    def release(self, job: LocalJob) -> None:
        """Close a job and free its memory. Remove the arena root too if it is now empty."""
        self._close(job)
        self.jobs.pop(job.name, None)
        foreign = job.arena.remove()
        if foreign:
            job.log.warning("foreign_files", files=foreign[:8])
        self.context.root.remove_if_empty()

    def _close(self, job: LocalJob) -> None:
        for replicator in (self.replicators.pop(job.name, None), self.aux_replicators.pop(job.name, None)):
            if replicator is not None:
                replicator.close()
        job.close()
        self.trainers.close(job)
        self.leader.close(job)

    def _on_client_death(self, client: Client) -> None:
        job = self.jobs.get(client.job)
        if job is None:
            self.clients.remove(client)
        else:
            self.trainers.on_death(job, client)


@contextlib.contextmanager
def _reporting_fault(dependency: Dependency, path: Path) -> Iterator[None]:
    """Turn an `OSError` during startup into an error that names the setting and the cause."""
    try:
        yield
    except OSError as error:
        fault = classify(dependency, f"{dependency} {path}", error, with_effect=False)
        is_usage = isinstance(error, PermissionError | NotADirectoryError)
        raise (UsageError if is_usage else Degraded)(fault.message, hint=fault.hint) from error


def run_daemon(settings: Settings, hooks: ServiceHooks | None = None, *, detached: bool = False) -> None:
    """Run a daemon until it is asked to stop. Blocks. Raises as `Service.serve`.

    A `detached` daemon does not notify systemd, because the unit in its environment is that of its parent.
    """
    systemd = SystemdNotifier.from_environment(os.environ)
    use_batch_scheduling()
    service = Service(settings, hooks, None if detached else systemd)
    asyncio.run(service.serve())
    if service.has_hung_threads:  # the interpreter would wait for them at exit
        os._exit(0)
