"""Small, named thread pools for blocking work.

The event loop never touches bulk data. *Urgent* work (allocating slots, restoring) has a caller waiting and runs at the
daemon's own priority. *Background* work (digests, durable writes, prefaulting additional slots) competes with training
for cores, memory and disk, so it runs at low priority (`priority.py`) and is spread over the time available
(`throttle.py`). Thread priorities are assigned only here.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from baftd.daemon.runtime.priority import Priorities
from baftd.daemon.runtime.throttle import Work
from baftd.errors import Degraded

__all__ = ["SILENCE", "Workers"]

T = TypeVar("T")

SILENCE = 12.0
"""Seconds without a response after which the durable directory is considered unreadable."""
LOOK = 0.25
"""Seconds between deadline checks of throttled work."""
END_WITHIN = 5.0
"""Seconds that threads get to finish at shutdown. Long-running work polls `cancel` far more often."""


class Workers:
    """Bounded pools of worker threads, started on first use.

    `cancel` is set when the daemon stops. Long-running work polls it between chunks.
    """

    def __init__(
        self,
        *,
        urgent: int = 4,
        background: int = 2,
        durable: int = 2,
        clock: Callable[[], float] = time.monotonic,
        limit: Callable[[int], float] | None = None,
        silence: float | None = SILENCE,
        end_within: float = END_WITHIN,
    ) -> None:
        """Create the pools.

        Args:
            urgent: Maximum threads in each of the urgent, storage query and prefault pools.
            background: Maximum threads in each of the digest and replication pools.
            durable: Maximum threads for durable writes.
            clock: Monotonic clock, in seconds.
            limit: Hard rate limit on durable writes. See `Limiter`.
            storage_timeout: Seconds; see `query_storage`. None if the tier enforces its own timeouts.
            shutdown_timeout: Seconds; see `close`.
        """
        self.cancel = threading.Event()
        self.priorities = Priorities()
        self._clock = clock
        self._limit = limit
        self._silence = silence
        self._end_within = end_within
        self._asked: dict[object, float] = {}
        """Start time of each unanswered storage query."""
        self._heard = 0.0
        self._under_way: set[futures.Future[Any]] = set()
        self._works: set[Work] = set()
        self._lock = threading.Lock()
        lower = self.priorities.lower
        self._urgent = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-urgent")
        # Storage queries have their own pool: a hung file system blocks threads that urgent work would need.
        self._asking = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-ask")
        self._background = ThreadPoolExecutor(background, thread_name_prefix="baftd-digest", initializer=lower)
        # A durable write can take minutes, and digests must not queue behind it.
        self._durable = ThreadPoolExecutor(durable, thread_name_prefix="baftd-durable", initializer=lower)
        # Digests of local shards must not queue behind replication of other nodes' shards.
        self._copying = ThreadPoolExecutor(background, thread_name_prefix="baftd-copy")
        self._touching = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-touch", initializer=lower)

    async def urgent(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)` in a thread at the daemon's priority."""
        return await self._in(self._urgent, work, *args)

    def heard(self) -> None:
        """Record that the durable directory has responded. Thread-safe."""
        self._heard = self._clock()

    async def asking(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, a small query to the durable tier, at the daemon's priority.

        Raises `Degraded` if the tier does not respond within the storage timeout, and immediately if an earlier query
        is already overdue. No signal can free a thread that is blocked on a file system, and some threads must be left
        when it recovers.
        """
        if self._silence is None:
            return await self.urgent(work, *args)
        now = self._clock()
        if self._asked and (elapsed := now - max(self._heard, min(self._asked.values()))) > self._silence:
            raise self._silent(elapsed)
        query = object()
        self._asked[query] = now

        def on_done(late: asyncio.Future[T]) -> None:
            self._asked.pop(query, None)
            if not late.cancelled():
                late.exception()  # mark it as retrieved: the caller may have timed out

        answer = asyncio.ensure_future(self._in(self._asking, work, *args))
        answer.add_done_callback(on_done)
        while not answer.done():
            elapsed = self._clock() - max(now, self._heard)
            if elapsed >= self._silence:
                raise self._silent(elapsed)
            await asyncio.wait({answer}, timeout=self._silence - elapsed)
        return answer.result()

    @staticmethod
    def _silent(seconds: float) -> Degraded:
        return Degraded(
            f"the durable directory has not responded for {seconds:.0f} s.",
            hint="Check that its file system is available; `baftd doctor` tests it.",
        )

    async def background(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)` in a low-priority thread. If given, `throttle` controls the priority."""
        return await self._lowered(self._background, work, *args, paced=paced)

    async def durable(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)`, a durable write, in a low-priority thread. If given, `throttle` controls the priority."""
        return await self._lowered(self._durable, work, *args, paced=paced)

    async def naming(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which finalizes a durable checkpoint, at the daemon's priority. It is short and
        awaited.
        """
        return await self._run(self._durable, self.priorities.lift, work, *args)

    async def copying(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which receives peer replicas and sets its own priority through `TransferThrottle`."""
        return await self._run(self._copying, self.priorities.lift, work, *args)

    async def touching(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)`, which prefaults pages, in a low-priority thread. If given, `throttle` controls the
        priority.
        """
        return await self._lowered(self._touching, work, *args, paced=paced)

    async def _lowered(
        self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any, paced: Work | None = None
    ) -> T:
        if paced is None:
            return await self._run(pool, self.priorities.lower, work, *args)
        watcher = asyncio.ensure_future(self._look_after(paced))
        try:
            return await self._run(pool, paced.begin, work, *args)
        finally:
            watcher.cancel()

    @staticmethod
    async def _look_after(work: Work) -> None:
        while True:
            await asyncio.sleep(LOOK)
            work.look()

    async def _run(
        self, pool: ThreadPoolExecutor, prepare: Callable[[], None], work: Callable[..., T], *args: Any
    ) -> T:
        def begin() -> T:
            prepare()  # earlier work may have changed this thread's priority
            return work(*args)

        return await self._in(pool, begin)

    async def _in(self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any) -> T:
        future = pool.submit(work, *args)
        self._under_way.add(future)
        future.add_done_callback(self._under_way.discard)
        return await asyncio.wrap_future(future)

    # ------------------------------------------------------------------ active work

    def work(self, what: str, total: int, *, within: float | None = None) -> Work:
        """Create a throttled task, to be used as a context manager. `within` is the deadline in seconds from now."""
        limit = self._limit if what == "durable" else None
        work = Work(
            what, total, within=within, priorities=self.priorities, clock=self._clock, limit=limit, over=self._over
        )
        with self._lock:
            self._works.add(work)
        if self.cancel.is_set():
            work.hurry()
        return work

    def _over(self, work: Work) -> None:
        with self._lock:
            self._works.discard(work)

    @property
    def works(self) -> list[Work]:
        """Return the throttled tasks in progress."""
        with self._lock:
            return list(self._works)

    def stop(self) -> None:
        """Set `cancel` and wake throttled threads so that they exit."""
        self.cancel.set()
        for work in self.works:
            work.hurry()

    def close(self) -> bool:
        """Stop, drop queued work and wait for running work.

        Return False if some work hangs, for example on a file system whose server is gone. Only exiting the process
        ends it.
        """
        self.stop()
        pools = (self._urgent, self._asking, self._background, self._durable, self._copying, self._touching)
        for pool in pools:
            pool.shutdown(wait=False, cancel_futures=True)
        if futures.wait(set(self._under_way), timeout=self._end_within).not_done:
            return False
        for pool in pools:
            pool.shutdown(wait=True)
        return True
