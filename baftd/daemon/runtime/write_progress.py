"""Byte counts of this node's running shard writes, for the progress bars of `save`, `fork` and `stop`."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

__all__ = ["WriteProgress"]


@dataclass
class _Write:
    total: int
    done: int = 0
    is_running: bool = True


class WriteProgress:
    """Tracks writes by job. Thread-safe."""

    def __init__(self, on_progress: Callable[[str], None] = lambda job: None) -> None:
        self._on_progress = on_progress
        self._lock = threading.Lock()
        self._writes: dict[str, list[_Write]] = {}

    @contextmanager
    def track(self, job: str, total: int) -> Iterator[Callable[[int], None]]:
        """Track a write of `total` bytes, or 0 if unknown. Yield a function that takes the bytes written so far.

        A finished write counts until all of the job's writes have finished, so that the sums do not go back.
        """
        write = _Write(total)

        def update(done: int) -> None:
            self._on_progress(job)
            with self._lock:
                write.done = max(write.done, done)

        with self._lock:
            self._writes.setdefault(job, []).append(write)
        try:
            yield update
        finally:
            with self._lock:
                write.is_running, write.done = False, total
                if not any(one.is_running for one in self._writes[job]):
                    del self._writes[job]

    def totals(self, job: str | None = None) -> tuple[int, int]:
        """Return the bytes written and the bytes to write, for one job or for all."""
        with self._lock:
            writes = [write for name, writes in self._writes.items() if job in (None, name) for write in writes]
            return sum(write.done for write in writes), sum(write.total for write in writes)
