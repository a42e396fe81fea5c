"""Bulk reads of the durable directory that end when the file system hangs."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass
from typing import Any, TypeVar

from baftd.errors import Degraded

__all__ = ["MAX_READ_THREADS", "StorageReads"]

T = TypeVar("T")

MAX_READ_THREADS = 64
"""Maximum number of running and hung reads. No signal can free a thread that is blocked on a file system."""


@dataclass(eq=False)
class _Read:
    subject: Hashable
    progress_at: float
    hung: bool = False
    abandoned: bool = False


class StorageReads:
    """Runs reads in threads and gives up on those that hang, whose threads then no longer count toward the limit.

    A read hangs if the directory responds to nothing for `timeout` seconds, or to this read for twice as long.
    """

    def __init__(
        self,
        submit: Callable[[Callable[[], Any]], Awaitable[Any]],
        *,
        limit: int,
        timeout: float | None,
        clock: Callable[[], float],
    ) -> None:
        """`submit` runs a function in a pool of `MAX_READ_THREADS`. `timeout` is None if the tier enforces its own."""
        self._submit = submit
        self._turn = asyncio.Semaphore(limit)
        self._timeout = timeout
        self._clock = clock
        self._reads: set[_Read] = set()
        self._own = threading.local()
        self._response_at = 0.0

    def record_response(self) -> None:
        """Record that the directory has responded to the calling thread."""
        self._response_at = self._clock()
        if (read := getattr(self._own, "read", None)) is not None:
            read.progress_at = self._response_at

    async def run(
        self,
        subject: Hashable,
        work: Callable[[Callable[[int], None]], T],
        progress: Callable[[int], None] = lambda done: None,
    ) -> T:
        """Call `work` in a thread with a progress callback, which forwards to `progress`.

        The thread may outlive this call. Its callback then raises, and the caller must keep it from writing anywhere.

        Raises:
            Degraded: The read hangs, or an earlier read of the same `subject` still does.
        """
        async with self._turn:
            for other in self._reads:
                if other.hung and (other.subject == subject or len(self._reads) >= MAX_READ_THREADS):
                    raise self._hang_error(other)
            read = _Read(subject, self._clock())

            def on_progress(done: int) -> None:
                if read.abandoned:
                    raise Degraded("the read was canceled.")
                read.progress_at = self._response_at = self._clock()
                progress(done)

            def start() -> T:
                self._own.read = read
                return work(on_progress)

            def on_done(late: asyncio.Future[T]) -> None:
                self._reads.discard(read)
                if not late.cancelled():
                    late.exception()  # mark it as retrieved: the caller may have given up

            self._reads.add(read)
            answer: asyncio.Future[T] = asyncio.ensure_future(self._submit(start))
            answer.add_done_callback(on_done)
            try:
                while not answer.done():
                    left = self._time_left(read)
                    if left is not None and left <= 0:
                        read.hung = True
                        raise self._hang_error(read)
                    await asyncio.wait({answer}, timeout=left)
                return answer.result()
            finally:
                read.abandoned = True

    def _time_left(self, read: _Read) -> float | None:
        if self._timeout is None:
            return None
        last_response = max(self._response_at, read.progress_at)
        return min(last_response, read.progress_at + self._timeout) + self._timeout - self._clock()

    def _hang_error(self, read: _Read) -> Degraded:
        return Degraded(
            f"the durable directory has not responded to a read for {self._clock() - read.progress_at:.0f} s.",
            hint="Check that its file system is available; `baftd doctor` tests it.",
        )
