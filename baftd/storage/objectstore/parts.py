"""The size of an upload's parts, and the memory that all uploads of a process may use for them.

A store limits the requests of a whole job, S3 at first to 3,500 writes per second. Larger parts need fewer requests,
but fewer of them fit in the buffers, and a node's speed depends on its connections. Its request rate thus falls with
the square of the part size, which therefore grows only with the square root of the job.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import ceil, sqrt
from typing import NamedTuple

MIB = 1 << 20
PART_BYTES = 8 * MIB
"""The smallest part size. All parts but the last are equal, and S3 requires at least 5 MiB."""
LARGE_PART_BYTES = 32 * MIB
"""The largest part size, unless a shard would then have too many parts. A node keeps 16 connections busy with it."""
SMALL_WORLD = 64
"""The number of ranks that stay near S3's limit with the smallest parts, assuming 80 MB/s per connection."""
MAX_PARTS = 9000
"""Stores accept at most 10,000."""
MAX_CONCURRENT_PARTS = 8
"""Maximum number of one shard's parts in flight."""
BUFFER_BYTES = 640 * MIB
_SPARE_BUFFERS = 2
"""One is being filled, and obstore may not have released another yet."""
_POLL_INTERVAL = 0.1


class PartPlan(NamedTuple):
    """How one shard is uploaded."""

    size: int
    concurrency: int
    buffer_bytes: int


def plan_parts(length: int, world: int) -> PartPlan:
    """Plan the upload of a shard of `length` bytes, which `world` ranks do at the same time."""
    preferred = min(PART_BYTES * sqrt(world / SMALL_WORLD), length / MAX_CONCURRENT_PARTS, LARGE_PART_BYTES)
    size = MIB * ceil(max(PART_BYTES, preferred, length / MAX_PARTS) / MIB)
    concurrency = max(1, min(MAX_CONCURRENT_PARTS, BUFFER_BYTES // size - _SPARE_BUFFERS))
    return PartPlan(size, concurrency, (concurrency + _SPARE_BUFFERS) * size)


class BufferPool:
    """Reuses part buffers once obstore releases them, because faulting in new pages costs more than the copy."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._count = 0
        self._in_use: list[tuple[bytearray, memoryview]] = []

    @property
    def nbytes(self) -> int:
        """The memory that the buffers occupy."""
        return self._count * self._size

    def take(self, size: int) -> memoryview:
        """Return an unused buffer of `size` bytes, at most one part."""
        for number, (_, view) in enumerate(self._in_use):
            try:
                view.release()
            except BufferError:  # still in flight
                continue
            buffer, _ = self._in_use.pop(number)
            break
        else:
            self._count += 1
            buffer = bytearray(self._size)
        part = memoryview(buffer)[:size]
        self._in_use.append((buffer, part))
        return part

    def clear(self) -> None:
        """Free the buffers now. A traceback may keep the upload alive for much longer."""
        self._in_use.clear()
        self._count = 0


class BufferBudget:
    """Admits uploads while their buffers fit in `BUFFER_BYTES`. One that needs more runs alone. Thread-safe."""

    def __init__(self) -> None:
        self._reserved = 0
        self._pools: list[BufferPool] = []
        self._released = threading.Condition()

    def allocated(self) -> int:
        """Return the memory that the buffers of all uploads occupy now."""
        with self._released:
            return sum(pool.nbytes for pool in self._pools)

    @contextmanager
    def reserve(self, nbytes: int, part_bytes: int, check: Callable[[], None]) -> Iterator[BufferPool]:
        """Yield a pool for `nbytes` of buffers of `part_bytes` each, and free them afterwards.

        First wait for the running uploads, which have their own timeouts. `check` may raise to end the wait.
        """
        pool = BufferPool(part_bytes)
        with self._released:
            while self._reserved and self._reserved + nbytes > BUFFER_BYTES:
                check()
                self._released.wait(_POLL_INTERVAL)
            self._reserved += nbytes
            self._pools.append(pool)
        try:
            yield pool
        finally:
            pool.clear()
            with self._released:
                self._pools.remove(pool)
                self._reserved -= nbytes
                self._released.notify_all()


buffer_budget = BufferBudget()
"""That of this process."""
