"""Named thread pools for blocking work.

The event loop never touches bulk data. *Urgent* work (allocating slots, restoring) has a caller waiting and runs at the
daemon's own priority. *Background* work (digests, durable writes, prefaulting additional slots) competes with training
for cores, memory and disk, so it runs at low priority (`priority.py`) and is spread over the time available
(`throttle.py`). The digests of device shards are the exception: no commit happens without them, and their ranks compute
on accelerators, so they run at full speed on up to half of the cores. Thread priorities are assigned only here.

A pool has a thread for each shard that is being worked on. Digests and allocations, which are bound by the CPU, get
further threads from a `ThreadBudget`.
"""

from __future__ import annotations

import asyncio
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any, TypeVar

from baftd.daemon.runtime.data_movement import DataProgress, Kind
from baftd.daemon.runtime.priority import ThreadPriorities
from baftd.daemon.runtime.storage_reads import MAX_READ_THREADS, StorageReads
from baftd.daemon.runtime.throttle import ThrottledWork
from baftd.daemon.runtime.write_progress import WriteProgress
from baftd.errors import Degraded
from baftd.memory.numa import run_on_node
from baftd.storage.base.throttling import Waiter, run_waiting
from baftd.system.cgroups import usable_cores
from baftd.system.threads import ThreadBudget

__all__ = ["STORAGE_TIMEOUT", "WorkerPools"]

T = TypeVar("T")

CONCURRENT_SHARDS = 16
"""Shards that can be read or written at once even on few cores, because their threads mostly wait."""
MAX_TRANSFERS = 512
"""`StreamBudget` limits transfers. They must not queue here, because the node that waits for one would see a stall."""
STORAGE_TIMEOUT = 12.0
"""Seconds without a response after which the durable directory is considered unreadable."""
DEADLINE_CHECK_INTERVAL = 0.25
"""Seconds between deadline checks of throttled work."""
SHUTDOWN_TIMEOUT = 5.0
"""Seconds that threads get to finish at shutdown. Long-running work polls `cancel` far more often."""


class WorkerPools:
    """Bounded pools of worker threads, started on first use.

    `cancel` is set when the daemon stops. Long-running work polls it between chunks.
    """

    def __init__(
        self,
        *,
        pool_size: int | None = None,
        clock: Callable[[], float] = time.monotonic,
        limit: Callable[[int], float] | None = None,
        storage_timeout: float | None = STORAGE_TIMEOUT,
        shutdown_timeout: float = SHUTDOWN_TIMEOUT,
    ) -> None:
        """Create the pools.

        Args:
            pool_size: Maximum threads for each kind of work. By default, it follows the usable cores.
            clock: Monotonic clock, in seconds.
            limit: Hard rate limit on durable writes. See `Limiter`.
            storage_timeout: Seconds; see `query_storage`. None if the tier enforces its own timeouts.
            shutdown_timeout: Seconds; see `close`.
        """
        self.cancel = threading.Event()
        self.priorities = ThreadPriorities()
        self.progress = DataProgress(clock)
        self.write_progress = WriteProgress(lambda job: self.progress.record(job, "write"))
        self._clock = clock
        self._limit = limit
        self._storage_timeout = storage_timeout
        self._shutdown_timeout = shutdown_timeout
        self._pending_queries: dict[object, float] = {}
        """Start time of each unanswered storage query."""
        self.awaited_queries = 0
        """The number of `query_storage` calls that have neither returned nor timed out."""
        self._last_storage_response = 0.0
        self._futures: set[futures.Future[Any]] = set()
        self._active_work: set[ThrottledWork] = set()
        self._lock = threading.Lock()
        self._cancel_events: weakref.WeakSet[threading.Event] = weakref.WeakSet()
        cores = usable_cores()
        half = max(1, cores // 2)
        self.threads = ThreadBudget(max(half, min(2, cores)))
        """For passes that a commit, a restore or a trainer waits for."""
        self.background_threads = ThreadBudget(half)
        """For throttled passes, whose sleeping threads must not take the place of the others."""
        size = pool_size or max(CONCURRENT_SHARDS, half)
        self._pools: list[ThreadPoolExecutor] = []
        # The first four are never lowered, because an unprivileged daemon could not raise their threads again.
        self._urgent = self._create_pool("urgent", size)
        self._device_pool = self._create_pool("device", max(2, half))
        # A hung file system blocks threads for good, and writes and transfers can take minutes. Nothing else must
        # queue behind them.
        self._query_pool = self._create_pool("ask", size)
        read_pool = self._create_pool("read", MAX_READ_THREADS)
        self._durable = self._create_pool("durable", size)
        self._replication_pool = self._create_pool("copy", MAX_TRANSFERS)
        self._fetch_pool = self._create_pool("fetch", MAX_TRANSFERS)
        self._background = self._create_pool("background", size)
        self.storage_reads = StorageReads(
            lambda work: self._submit(read_pool, work),
            limit=min(size, MAX_READ_THREADS // 2),
            timeout=storage_timeout,
            clock=clock,
        )

    def _create_pool(self, name: str, size: int) -> ThreadPoolExecutor:
        self._pools.append(ThreadPoolExecutor(size, thread_name_prefix=f"baftd-{name}"))
        return self._pools[-1]

    def threads_for(self, work: ThrottledWork | None) -> ThreadBudget:
        """Return the budget for a pass that starts now under the throttle `work`."""
        return self.threads if work is None or work.is_expedited else self.background_threads

    def create_cancel_event(self) -> threading.Event:
        """Return an event with which the caller can cancel one piece of work. `stop` sets it too."""
        event = threading.Event()
        with self._lock:
            self._cancel_events.add(event)
        if self.cancel.is_set():
            event.set()
        return event

    async def urgent(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)` in a thread at the daemon's priority."""
        return await self._submit(self._urgent, work, *args)

    def record_storage_response(self) -> None:
        """Record that the durable directory has responded. Thread-safe."""
        self._last_storage_response = self._clock()
        self.storage_reads.record_response()

    async def query_storage(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, a small query to the durable tier, at the daemon's priority.

        Raises `Degraded` if the tier does not respond within the storage timeout, and immediately if an earlier query
        is already overdue. No signal can free a thread that is blocked on a file system, and some threads must be left
        when it recovers.
        """
        self.awaited_queries += 1
        try:
            return await self._query_storage(work, *args)
        finally:
            self.awaited_queries -= 1

    async def require_storage(self, job: str, work: Callable[..., T], *args: Any) -> T:
        """Like `query_storage`, but wait for a throttled object store, because `job` cannot do without the answer."""
        with self.store_waiter(job, "transfer") as waiter:
            return await self.query_storage(run_waiting, waiter, work, *args)

    @contextmanager
    def store_waiter(self, job: str, kind: Kind) -> Iterator[Waiter]:
        """Yield a waiter that ends its wait when the block is left or the daemon stops.

        The wait has its own limit, and counts as progress so that trainers and other nodes do not time out first.
        """
        cancel = self.create_cancel_event()

        def waiter(waited: float) -> None:
            if cancel.is_set():
                raise Degraded("the wait for the throttled store was canceled.")
            self.progress.record(job, kind)

        try:
            yield waiter
        finally:
            cancel.set()

    async def _query_storage(self, work: Callable[..., T], *args: Any) -> T:
        if self._storage_timeout is None:
            return await self._submit(self._query_pool, work, *args)
        now = self._clock()
        if (
            self._pending_queries
            and (elapsed := now - max(self._last_storage_response, min(self._pending_queries.values())))
            > self._storage_timeout
        ):
            raise self._timeout_error(elapsed)
        query = object()
        self._pending_queries[query] = now

        def on_done(late: asyncio.Future[T]) -> None:
            self._pending_queries.pop(query, None)
            if not late.cancelled():
                late.exception()  # mark it as retrieved: the caller may have timed out

        answer = asyncio.ensure_future(self._submit(self._query_pool, work, *args))
        answer.add_done_callback(on_done)
        while not answer.done():
            elapsed = self._clock() - max(now, self._last_storage_response)
            if elapsed >= self._storage_timeout:
                raise self._timeout_error(elapsed)
            await asyncio.wait({answer}, timeout=self._storage_timeout - elapsed)
        return answer.result()

    @staticmethod
    def _timeout_error(seconds: float) -> Degraded:
        return Degraded(
            f"the durable directory has not responded for {seconds:.0f} s.",
            hint="Check that its file system is available; `baftd doctor` tests it.",
        )

    async def background(self, work: Callable[..., T], *args: Any, throttle: ThrottledWork | None = None) -> T:
        """Run `work(*args)` in a low-priority thread. If given, `throttle` controls the priority."""
        return await self._run_lowered(self._background, work, *args, throttle=throttle)

    async def digest_device_shard(self, work: Callable[[], T], *, numa_node: int = -1) -> T:
        """Run `work()` at the daemon's priority, on the CPUs of `numa_node` if that is known."""

        def run() -> T:
            with run_on_node(numa_node):
                return work()

        return await self._submit(self._device_pool, run)

    async def durable(self, work: Callable[..., T], *args: Any, throttle: ThrottledWork) -> T:
        """Run `work(*args)`, a durable write, in a thread whose priority `throttle` controls."""
        return await self._run_lowered(self._durable, work, *args, throttle=throttle)

    async def durable_metadata(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which finalizes, lists or deletes durable checkpoints, at the daemon's priority.

        It needs little CPU time. At low priority on a busy host, it would hold the threads that urgent writes need.
        """
        return await self._run(self._durable, self.priorities.restore, work, *args)

    async def fetch(self, work: Callable[[], T]) -> T:
        """Run `work()`, which receives data from other nodes for a restore, at the daemon's priority."""
        return await self._submit(self._fetch_pool, work)

    async def replicate(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which receives peer replicas and sets its own priority through `TransferThrottle`."""
        return await self._run(self._replication_pool, self.priorities.restore, work, *args)

    async def _run_lowered(
        self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any, throttle: ThrottledWork | None = None
    ) -> T:
        if throttle is None:
            return await self._run(pool, self.priorities.lower, work, *args)
        watcher = asyncio.ensure_future(self._watch_deadline(throttle))
        try:
            return await self._run(pool, throttle.begin, work, *args)
        finally:
            watcher.cancel()

    @staticmethod
    async def _watch_deadline(work: ThrottledWork) -> None:
        while True:
            await asyncio.sleep(DEADLINE_CHECK_INTERVAL)
            work.check_deadline()

    async def _run(
        self, pool: ThreadPoolExecutor, prepare: Callable[[], None], work: Callable[..., T], *args: Any
    ) -> T:
        def begin() -> T:
            prepare()  # earlier work may have changed this thread's priority
            return work(*args)

        return await self._submit(pool, begin)

    async def _submit(self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any) -> T:
        future = pool.submit(work, *args)
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)
        return await asyncio.wrap_future(future)

    # ------------------------------------------------------------------ active work

    def create_work(self, kind: str, total: int, *, within: float | None = None) -> ThrottledWork:
        """Create a throttled task, to be used as a context manager. `within` is the deadline in seconds from now."""
        limit = self._limit if kind == "durable" else None
        work = ThrottledWork(
            kind,
            total,
            within=within,
            priorities=self.priorities,
            clock=self._clock,
            limit=limit,
            on_done=self._on_work_done,
        )
        with self._lock:
            self._active_work.add(work)
        if self.cancel.is_set():
            work.expedite()
        return work

    def _on_work_done(self, work: ThrottledWork) -> None:
        with self._lock:
            self._active_work.discard(work)

    @property
    def active_work(self) -> list[ThrottledWork]:
        """Return the throttled tasks in progress."""
        with self._lock:
            return list(self._active_work)

    def stop(self) -> None:
        """Set `cancel` and wake throttled threads so that they exit."""
        self.cancel.set()
        with self._lock:
            for event in self._cancel_events:
                event.set()
        for work in self.active_work:
            work.expedite()

    def close(self) -> bool:
        """Stop, drop queued work and wait for running work.

        Return False if some work hangs, for example on a file system whose server is gone. Only exiting the process
        ends it.
        """
        self.stop()
        for pool in self._pools:
            pool.shutdown(wait=False, cancel_futures=True)
        if futures.wait(set(self._futures), timeout=self._shutdown_timeout).not_done:
            return False
        for pool in self._pools:
            pool.shutdown(wait=True)
        return True
