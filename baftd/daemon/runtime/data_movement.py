"""When each job last moved data on this node. Timeouts count from then, so that they do not depend on a job's size."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, get_args

Kind = Literal["memory", "transfer", "write", "replication"]
"""A pass over local memory, a fetch from a node or the durable tier, a durable write, or a replication."""
Kinds = tuple[Kind, ...]

# A wait follows only the work that it needs. Otherwise the digests of a running job would hide a hung write.
DIGESTS: Kinds = ("memory",)
LOADS: Kinds = ("memory", "transfer")
WRITES: Kinds = ("write",)
ALL_WORK: Kinds = ("memory", "transfer", "write")

MIN_MEMORY_RATE = 50e6
"""Bytes per second below which a pass over memory counts as stuck, including its wait for a thread."""


class DataProgress:
    """Tracks the progress of all jobs. Only `record` may be called outside the event loop."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._moved_at: dict[tuple[str, str], float] = {}
        self._passes: list[tuple[str, float]] = []
        """The job of each running pass over memory, and when it is overdue."""

    def record(self, job: str, kind: Kind) -> None:
        """Record that some bytes have just arrived."""
        self._moved_at[job, kind] = self._clock()

    def recording(self, job: str, kind: Kind, progress: Callable[[int], None]) -> Callable[[int], None]:
        """Return a progress callback that calls `record` and then `progress`."""

        def on_progress(done: int) -> None:
            self.record(job, kind)
            progress(done)

        return on_progress

    @contextmanager
    def memory_pass(self, job: str, nbytes: int) -> Iterator[None]:
        """Count a block that digests, copies or allocates `nbytes` as progress, until it is overdue.

        Such work depends on no device, and much of it happens in single calls that cannot report.
        """
        entry = (job, self._clock() + nbytes / MIN_MEMORY_RATE)
        self._passes.append(entry)
        try:
            yield
            self.record(job, "memory")
        finally:
            self._passes.remove(entry)

    def idle(self, job: str) -> dict[str, float]:
        """Return the seconds since each kind of work last made progress, for the kinds that ever have."""
        times = [(kind, self._moved_at[job, kind]) for kind in get_args(Kind) if (job, kind) in self._moved_at]
        times += [("memory", overdue_at) for name, overdue_at in self._passes if name == job]
        now = self._clock()
        return {kind: max(0.0, now - at) for kind, at in sorted(times)}  # the latest of each kind wins
