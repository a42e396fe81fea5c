"""Threads for work that blocks: few, named, and of low priority where nobody waits for the result.

The event loop never touches bulk bytes. *Urgent* work (laying out slots, restoring) has somebody waiting for it and
runs at the daemon's own priority; *background* work (digests, durable writes, touching the pages of further slots)
competes with training for cores, memory and disk: it yields to it (`priority.py`) and is spread over the time that
there is for it (`background.py`). This is the one place that gives threads their priority.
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
"""Seconds after which a durable directory that does not answer is taken for one that cannot be read."""
LOOK = 0.25
"""Seconds between two looks whether work that yields is late."""
END_WITHIN = 5.0
"""Seconds for threads to come to their end once the daemon ends; long work looks at `cancel` far more often."""


class Workers:
    """Bounded pools of worker threads, made when first used.

    `cancel` is set when the daemon stops: long work looks at it between chunks.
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
        """How many threads of each kind at most. `limit`: of durable writes, see `Limiter`; never exceeded. `silence`,
        `end_within`: seconds, see `asking` and `close`; `silence` None: the tier has deadlines of its own."""
        self.cancel = threading.Event()
        self.priorities = Priorities()
        self._clock = clock
        self._limit = limit
        self._silence = silence
        self._end_within = end_within
        self._asked: dict[object, float] = {}
        """When each question was asked that has no answer yet."""
        self._heard = 0.0
        self._under_way: set[futures.Future[Any]] = set()
        self._works: set[Work] = set()
        self._lock = threading.Lock()
        lower = self.priorities.lower
        self._urgent = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-urgent")
        # Of the durable tier: a file system that hangs keeps the thread, and others are waited for.
        self._asking = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-ask")
        self._background = ThreadPoolExecutor(background, thread_name_prefix="baftd-digest", initializer=lower)
        # Each of its own: a durable write may take minutes, and a digest must not wait for it.
        self._durable = ThreadPoolExecutor(durable, thread_name_prefix="baftd-durable", initializer=lower)
        # Of shards of other nodes: the own ones must not wait for them to be digested.
        self._copying = ThreadPoolExecutor(background, thread_name_prefix="baftd-copy")
        self._touching = ThreadPoolExecutor(urgent, thread_name_prefix="baftd-touch", initializer=lower)

    async def urgent(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)` in a thread at the daemon's priority."""
        return await self._in(self._urgent, work, *args)

    def heard(self) -> None:
        """The durable directory has answered something. From any thread."""
        self._heard = self._clock()

    async def asking(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, a small question to the durable tier, at the daemon's priority.

        Raises `Degraded` if nothing is `heard` for too long; while a question is open for so long, at once: no signal
        frees a thread that waits for a file system, and there must be some left when that is back."""
        if self._silence is None:
            return await self.urgent(work, *args)
        now = self._clock()
        if self._asked and (silent := now - max(self._heard, min(self._asked.values()))) > self._silence:
            raise self._silent(silent)
        question = object()
        self._asked[question] = now

        def answered(late: asyncio.Future[T]) -> None:
            self._asked.pop(question, None)
            if not late.cancelled():
                late.exception()  # nobody may be left who takes it

        answer = asyncio.ensure_future(self._in(self._asking, work, *args))
        answer.add_done_callback(answered)
        while not answer.done():
            silent = self._clock() - max(now, self._heard)
            if silent >= self._silence:
                raise self._silent(silent)
            await asyncio.wait({answer}, timeout=self._silence - silent)
        return answer.result()

    @staticmethod
    def _silent(seconds: float) -> Degraded:
        return Degraded(
            f"the durable directory has not answered for {seconds:.0f} s.",
            hint="See whether its file system is there: `baftd doctor` tries it.",
        )

    async def background(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)` in a thread that yields; `paced`: as that says."""
        return await self._lowered(self._background, work, *args, paced=paced)

    async def durable(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)`, which writes to the durable tier, in a thread that yields; `paced`: as that says."""
        return await self._lowered(self._durable, work, *args, paced=paced)

    async def naming(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which names a checkpoint of the durable tier complete. It is little, and others wait."""
        return await self._run(self._durable, self.priorities.lift, work, *args)

    async def copying(self, work: Callable[..., T], *args: Any) -> T:
        """Run `work(*args)`, which takes in copies of other nodes' shards, and yields by itself (`Yielding`)."""
        return await self._run(self._copying, self.priorities.lift, work, *args)

    async def touching(self, work: Callable[..., T], *args: Any, paced: Work | None = None) -> T:
        """Run `work(*args)`, which touches pages for the first time, in a thread that yields; `paced`: as that says."""
        return await self._lowered(self._touching, work, *args, paced=paced)

    async def _lowered(
        self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any, paced: Work | None = None
    ) -> T:
        if paced is None:
            return await self._run(pool, self.priorities.lower, work, *args)
        looking = asyncio.ensure_future(self._look_after(paced))
        try:
            return await self._run(pool, paced.begin, work, *args)
        finally:
            looking.cancel()

    @staticmethod
    async def _look_after(work: Work) -> None:
        while True:
            await asyncio.sleep(LOOK)
            work.look()

    async def _run(
        self, pool: ThreadPoolExecutor, prepare: Callable[[], None], work: Callable[..., T], *args: Any
    ) -> T:
        def begin() -> T:
            prepare()  # what the thread did before may have changed its priority
            return work(*args)

        return await self._in(pool, begin)

    async def _in(self, pool: ThreadPoolExecutor, work: Callable[..., T], *args: Any) -> T:
        future = pool.submit(work, *args)
        self._under_way.add(future)
        future.add_done_callback(self._under_way.discard)
        return await asyncio.wrap_future(future)

    # ------------------------------------------------------------------ what is under way

    def work(self, what: str, total: int, *, within: float | None = None) -> Work:
        """A piece of background work to be paced; use it in a `with`. `within`: seconds until it is needed."""
        limit = self._limit if what == "durable" else None
        made = Work(
            what, total, within=within, priorities=self.priorities, clock=self._clock, limit=limit, over=self._over
        )
        with self._lock:
            self._works.add(made)
        if self.cancel.is_set():
            made.hurry()
        return made

    def _over(self, work: Work) -> None:
        with self._lock:
            self._works.discard(work)

    @property
    def works(self) -> list[Work]:
        """What is under way."""
        with self._lock:
            return list(self._works)

    def stop(self) -> None:
        """Set `cancel`, and let those go on that are held back: they end."""
        self.cancel.set()
        for work in self.works:
            work.hurry()

    def close(self) -> bool:
        """Stop, drop what has not begun, wait for what has. False: some of it hangs, as a file system does whose server
        is gone, and only the end of the process ends it."""
        self.stop()
        pools = (self._urgent, self._asking, self._background, self._durable, self._copying, self._touching)
        for pool in pools:
            pool.shutdown(wait=False, cancel_futures=True)
        if futures.wait(set(self._under_way), timeout=self._end_within).not_done:
            return False
        for pool in pools:
            pool.shutdown(wait=True)
        return True
