"""What every part of the daemon is given: settings, sockets, threads, tiers, clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from baftd.coordination.interface import Coordinator
from baftd.daemon.runtime.throttle import Yielding
from baftd.daemon.runtime.workers import Workers
from baftd.errors import BaftError, Unreachable
from baftd.memory.arena import ArenaRoot
from baftd.memory.journal import FileOps
from baftd.peers.server import BulkServer
from baftd.settings import Settings
from baftd.storage.base.interface import Tier
from baftd.storage.base.limiter import TokenBucket
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.telemetry.log import Logger
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import Server

__all__ = ["Asking", "Context", "Tasks", "may_go_unheard"]

T = TypeVar("T")


class Asking(Protocol):
    """The control channel to other daemons (`baftd.wire.links.Links`)."""

    async def ask(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """The answer of a node's daemon. Raises `Unreachable`, or the error that was answered."""
        ...

    async def close(self) -> None:
        """Let go of all connections."""
        ...


def may_go_unheard(work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Begin something whose result may be asked for by nobody: it was given up, or another one was worth as much. Its
    error is then no fault of the daemon. (Not even a cancelled question always ends as such: one that comes just as an
    inner `asyncio.wait_for` is done is lost, in Python 3.11 and before.)"""
    task = asyncio.ensure_future(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


class Tasks:
    """Background tasks of the daemon: kept alive, named, their failures logged, cancelled at the end."""

    def __init__(self, counters: Counters, log: Logger) -> None:
        self._tasks: set[asyncio.Task[None]] = set()
        self._counters = counters
        self._log = log

    def start(self, work: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        """Run a coroutine; an exception that escapes it is logged and ends nothing else."""
        task = asyncio.get_running_loop().create_task(self._guard(work, name), name=name)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _guard(self, work: Coroutine[Any, Any, None], name: str) -> None:
        try:
            await work
        except asyncio.CancelledError:
            raise
        except BaftError as error:
            self._log.error("task_failed", task=name, why=str(error))
        except Exception:  # noqa: BLE001 - logged with its traceback and counted; other jobs must go on
            self._counters.add("internal_errors")
            self._log.exception("task_failed", task=name)

    def __len__(self) -> int:
        return len(self._tasks)

    async def close(self) -> None:
        """Cancel all and wait for them. A cancellation that comes just as an answer does is lost (`asyncio.wait_for` of
        Python 3.11 and before), so it is said again."""
        running = set(self._tasks)
        while running:
            for task in running:
                task.cancel()
            _, running = await asyncio.wait(running, timeout=0.05)


@dataclass
class Context:
    """The daemon as its parts see it."""

    settings: Settings
    incarnation: str
    """Which life of this node's memory."""
    root: ArenaRoot
    server: Server
    coordinator: Coordinator
    workers: Workers
    clock: Callable[[], float]
    tier: Tier | None = None
    journal_ops: FileOps = field(default_factory=FileOps)
    log: Logger = field(default_factory=lambda: get_logger("daemon"))
    counters: Counters = field(default_factory=lambda: Counters(DAEMON_COUNTERS))
    tasks: Tasks = field(init=False)
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    provisioning: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while slots are made: two ranks must not count the same free memory."""

    reclaim: Callable[[str, int], Awaitable[tuple[int, list[str]]]] | None = None
    """`MemoryReclaimer.reclaim`. Set by housekeeping."""

    answer: Callable[[str, NodeRequest], Awaitable[NodeReply]] = field(init=False)
    """How this daemon answers a request of another one, by its node's name. Set by the service."""

    links: Asking | None = None
    """None: no other daemon takes part."""

    bulk: BulkServer | None = None
    """Sends shards to other nodes; None: no other daemon takes part."""

    copies_limit: Callable[[int], float] | None = None
    """Of bytes that are fetched to protect other nodes' shards: see `Limiter`."""

    def __post_init__(self) -> None:
        self.tasks = Tasks(self.counters, self.log)
        rate = self.settings.copies_rate
        self.copies_limit = TokenBucket(rate, rate, self.clock) if rate else None

    def yielding(self) -> Yielding:
        """What paces one transfer of shards that nobody waits for."""
        return Yielding(self.workers.priorities, self.clock, self.copies_limit)

    async def ask(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Ask the daemon of a node, also this one. Raises as `Asking.ask`; `timeout` in seconds."""
        if self.links is not None and node != self.node:
            return await self.links.ask(node, message, timeout=timeout)
        if node != self.node:
            raise Unreachable(f"this daemon coordinates one node: it cannot ask node {node}.")
        return await self.answer(node, message)

    def loop_call(self, function: Callable[..., object], *args: Any) -> None:
        """Have the event loop call a function: for worker threads and for the loop itself."""
        self.loop.call_soon_threadsafe(function, *args)

    @property
    def slots(self) -> int:
        """Slots of each rank."""
        slots = self.settings.slots
        if isinstance(slots, int):
            return slots
        if self.links is not None and self.settings.redundancy in ("auto", "peer", "parity"):
            return 5
        return 4 if self.tier is not None or self.links is not None else 3

    @property
    def node(self) -> str:
        """Name of this node."""
        return self.settings.node
