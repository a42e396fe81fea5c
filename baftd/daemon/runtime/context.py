"""The context that all daemon components share: settings, sockets, threads, tiers and clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.node.leftovers import Purpose
from baftd.checkpoint.node.pool import MIN_SLOTS
from baftd.coordination.interface import Coordinator
from baftd.daemon.runtime.activity import ActivityLog
from baftd.daemon.runtime.faults import FaultTable
from baftd.daemon.runtime.incidents import IncidentBoard
from baftd.daemon.runtime.state_store import StateStore
from baftd.daemon.runtime.throttle import TransferThrottle
from baftd.daemon.runtime.workers import WorkerPools
from baftd.errors import BaftError, Unreachable
from baftd.memory.arena import ArenaRoot
from baftd.memory.budget import MemoryBudget
from baftd.memory.journal import FileOps
from baftd.memory.reclaim import reclaim
from baftd.peers.server import BulkServer
from baftd.peers.streams import StreamBudget
from baftd.settings import Settings
from baftd.storage.base.interface import Tier
from baftd.storage.base.limiter import TokenBucket
from baftd.storage.objectstore.parts import BUFFER_BYTES, buffer_budget
from baftd.supervision.model.roster import Roster
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.telemetry.log import Logger
from baftd.wire.messages.job_reports import JobReport
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import Server

__all__ = ["BackgroundTasks", "ControlChannel", "DaemonContext", "start_optional_task"]

T = TypeVar("T")

ROSTER_LIFETIME = 30.0
"""Seconds for which a roster is followed after the last report of this node's `baftd run`."""


class ControlChannel(Protocol):
    """The control channel to other daemons (`baftd.wire.links.Links`)."""

    async def request(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Send a request to a node's daemon and return the reply. Raises `Unreachable` or the remote error."""
        ...

    async def close(self) -> None:
        """Close all connections."""
        ...


def start_optional_task(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a task whose result may never be read, and keep asyncio from reporting its exception as unhandled.

    Use this for requests that may be abandoned or made redundant. Cancelling them is not enough: in Python 3.11 and
    earlier, a cancellation is lost if it arrives just as an inner `asyncio.wait_for` completes.
    """
    task = asyncio.ensure_future(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


class BackgroundTasks:
    """Keeps references to the daemon's background tasks, logs their failures and cancels them at shutdown."""

    def __init__(self, counters: Counters, log: Logger) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()
        self._counters = counters
        self._log = log

    def start(self, work: Coroutine[Any, Any, object], name: str) -> asyncio.Task[None]:
        """Run a coroutine as a task. An exception that escapes is logged and does not affect other tasks."""
        task = asyncio.get_running_loop().create_task(self._guard(work, name), name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: work.close())  # it never runs if the task is cancelled before it starts
        return task

    def start_shared(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine whose result or exception goes to whoever still awaits it. Await it through a shield."""
        task = start_optional_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _guard(self, work: Coroutine[Any, Any, object], name: str) -> None:
        try:
            await work
        except asyncio.CancelledError:
            raise
        except BaftError as error:
            self._log.error("task_failed", task=name, why=str(error))
        except Exception:  # noqa: BLE001  # logged with its traceback and counted; other jobs must continue
            self._counters.add("internal_errors")
            self._log.exception("task_failed", task=name)

    def __len__(self) -> int:
        return len(self._tasks)

    async def close(self) -> None:
        """Cancel all tasks and wait for them.

        Cancellation is repeated because `asyncio.wait_for` in Python 3.11 and earlier loses one that coincides with a
        result.
        """
        running = set(self._tasks)
        while running:
            for task in running:
                task.cancel()
            _, running = await asyncio.wait(running, timeout=0.05)


@dataclass
class DaemonContext:
    """Resources shared by all components of the daemon."""

    settings: Settings
    instance_id: str
    """Node instance ID. Changes when the node's shared memory is lost."""
    root: ArenaRoot
    state: StateStore
    server: Server
    coordinator: Coordinator
    workers: WorkerPools
    clock: Callable[[], float]
    tier: Tier | None = None
    journal_ops: FileOps = field(default_factory=FileOps)
    log: Logger = field(default_factory=lambda: get_logger("daemon"))
    counters: Counters = field(default_factory=lambda: Counters(DAEMON_COUNTERS))
    activity: ActivityLog = field(default_factory=ActivityLog)
    tasks: BackgroundTasks = field(init=False)
    faults: FaultTable = field(init=False)
    incidents: IncidentBoard = field(init=False)
    memory: MemoryBudget = field(init=False)
    """Admits every allocation of shared memory."""
    streams: StreamBudget = field(init=False)
    fetch_limit: asyncio.Semaphore = field(init=False)
    """Limits the shards, or parts of lost shards, that restores fetch at a time."""

    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    allocation_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while slots are allocated, so that two ranks do not count the same free memory."""

    evict: Callable[[str, int, Purpose], Awaitable[bool]] | None = None
    """Frees bytes of a job's own leftovers. See `evict_leftovers`."""
    reclaim: Callable[[str, int], Awaitable[tuple[int, list[str]]]] | None = None
    """`MemoryReclaimer.reclaim`. Set by the garbage collector."""
    releasable_bytes: Callable[[str], int] | None = None
    """`MemoryReclaimer.releasable_bytes`. Set by the garbage collector."""
    take_optional_slots: Callable[[str, int], Awaitable[bool]] | None = None
    """See `baftd.daemon.recovery.optional_slots`. Set by the garbage collector."""

    handle_peer_request: Callable[[str, NodeRequest], Awaitable[NodeReply]] = field(init=False)
    """Handles a request from the daemon of the named node. Set by the service."""

    report_job: Callable[[str], JobReport] = field(init=False)
    """`ActivityTracker.report`. Set by the service."""

    links: ControlChannel | None = None
    """Control channel to other daemons; None on a single node."""

    bulk: BulkServer | None = None
    """Sends shards to other nodes; None on a single node."""

    replication_limit: Callable[[int], float] | None = None
    """Rate limit on bytes fetched to replicate other nodes' shards. See `Limiter`."""

    is_shutting_down: bool = False
    """True once the stopping daemon only waits for durable writes."""

    rosters: dict[str, tuple[Roster, float]] = field(default_factory=dict)
    """Job -> its roster, and when this node's `baftd run` last reported."""

    shard_sources: dict[str, tuple[FencingToken, bytes]] = field(default_factory=dict)
    """Job -> the attempt whose restore this node has led last, and the answer to its `ShardSourcesRequest`s."""

    leaders: dict[str, str] = field(default_factory=dict)
    """Job -> the node to which this one last reported during a rendezvous."""

    def __post_init__(self) -> None:
        self.tasks = BackgroundTasks(self.counters, self.log)
        self.faults = FaultTable(self.clock)
        self.incidents = IncidentBoard(self.clock)
        self.memory = MemoryBudget(
            self.root,
            limit=self.settings.memory_limit,
            reserve=self.settings.memory_reserve,
            upload_buffers=BUFFER_BYTES if self.settings.durable_url else 0,
            upload_usage=buffer_budget.allocated,
            reclaim=lambda missing: reclaim(self.settings.run_dir, missing),
        )
        self.streams = StreamBudget(encrypted=self.settings.bulk_tls)
        self.fetch_limit = asyncio.Semaphore(self.streams.concurrency())
        rate = self.settings.copies_rate
        self.replication_limit = TokenBucket(rate, rate, self.clock) if rate else None

    def roster(self, job: str) -> Roster | None:
        """Return the roster of the `baftd run --nnodes` in which this node takes part, if any."""
        roster, seen_at = self.rosters.get(job, (None, 0.0))
        is_current = roster is not None and roster.phase != "over" and self.node in roster.nodes
        return roster if is_current and self.clock() - seen_at < ROSTER_LIFETIME else None

    def is_ending_for_drain(self, job: str) -> bool:
        """Return True if the job's attempt is ending for `baftd drain` or to grow, which leaves all memory intact."""
        roster = self.roster(job)
        if roster is None or roster.phase != "ending" or not roster.is_planned:
            return False
        return roster.plan == "resize" or any(one.is_drain and n in roster.members for n, one in roster.evicted.items())

    def is_ending_without_hurry(self, job: str) -> bool:
        """Return True if the job's attempt is ending on purpose, and no node is about to be taken away."""
        roster = self.roster(job)
        is_asked = roster is not None and roster.phase == "ending" and roster.plan in ("cancel", "restart", "relaunch")
        return is_asked or self.is_ending_for_drain(job) or self.incidents.pending(job) is not None

    def available_memory(self, job: str) -> int:
        """Return the bytes that the job may hold on this node in total, including those that it holds now.

        Blocks briefly. Memory of other jobs is excluded even if they are idle.
        """
        return self.memory.available(job)

    def transfer_throttle(self) -> TransferThrottle:
        """Return a throttle for one background shard transfer."""
        return TransferThrottle(self.workers.priorities, self.clock, self.replication_limit)

    async def ask(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Send a request to any node's daemon, including this one. Raises as `ControlChannel.ask`."""
        if self.links is not None and node != self.node:
            return await self.links.request(node, message, timeout=timeout)
        if node != self.node:
            raise Unreachable(f"cannot reach node {node}: this daemon runs in single-node mode.")
        return await self.handle_peer_request(node, message)

    def call_in_loop(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a call on the event loop. Safe from worker threads and from the loop itself."""
        self.loop.call_soon_threadsafe(function, *args)

    @property
    def slots(self) -> int:
        """Return the number of slot files per rank, which is the most that can have memory at once."""
        slots = self.settings.slots
        if isinstance(slots, int):
            return slots
        if self.links is not None and self.settings.redundancy in ("auto", "peer", "parity"):
            return 5
        return 4 if self.tier is not None or self.links is not None else 3

    @property
    def required_slots(self) -> int:
        """Return the number of slots per rank that must fit into memory for a registration to succeed.

        Replication keeps the last replicated step until the next one is replicated, which may never happen. Snapshots
        should continue regardless, so it requires one more slot, unless the replicas need that memory.
        """
        slots = self.settings.slots
        return slots if isinstance(slots, int) else MIN_SLOTS + self.replicates

    @property
    def replicates(self) -> bool:
        """Return True if shards are replicated to other nodes."""
        return self.links is not None and self.settings.redundancy != "none"

    @property
    def node(self) -> str:
        """Return the name of this node."""
        return self.settings.node
