"""Track how far the trainers' memory use has risen, so that optional slots leave that much available.

Only anonymous memory counts, so neither slots nor page cache look like a peak. It is observed in two ways:

- Samples of each *scope* (the host, the bound NUMA nodes, a cgroup) cover all processes, such as data loader workers
  and trainers in other PID namespaces, but miss a peak between two samples.
- A trainer's high-water mark reveals such a peak, if that is the highest in the life of the process.

Shared memory, such as a data loader's batches, is not covered. The peaks are lost when the daemon restarts.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass

from baftd.memory.kernel import CgroupLimit, Kernel, ProcessMemory

HOST, NUMA = "host", "numa"
"""Scopes. That of a cgroup is its path."""
KEPT_ATTEMPTS = 2
"""A restarted job will repeat its peaks, but one attempt's leak must not count for good."""

_Usage = Counter[str | int]
"""Anonymous bytes, by scope or by rank."""


@dataclass(frozen=True)
class Trainer:
    """A rank that is training. `pid` is None if it runs in another PID namespace."""

    job: str
    attempt_id: str
    rank: int
    pid: int | None


class PeakTracker:
    """Remembers the peaks of each job's latest attempts. Thread-safe."""

    def __init__(self, kernel: Kernel, upload_usage: Callable[[], int] = lambda: 0) -> None:
        """`upload_usage` returns the bytes in the daemon's upload buffers, which are no part of any peak."""
        self.trainers: Callable[[], Collection[Trainer]] = tuple
        """Returns the ranks that are training. It is called in any thread."""
        self._kernel = kernel
        self._upload_usage = upload_usage
        self._lock = threading.Lock()
        self._peaks: dict[str, dict[str, _Usage]] = {}
        """By job and attempt ID, oldest attempt first."""
        self._processes: dict[Trainer, ProcessMemory] = {}
        self._groups: dict[str, CgroupLimit] = {}
        """The previous sample, as is `_processes`."""

    def forget(self, job: str) -> None:
        """Drop the peaks of a job that has left the node. Does not block."""
        self._peaks.pop(job, None)

    def sample(self) -> Counter[str]:
        """Record the current use, and return how many bytes below its peak each scope is. Blocks briefly."""
        if not (trainers := self.trainers()):
            return Counter()
        with self._lock:
            return self._sample(trainers)

    def _sample(self, trainers: Collection[Trainer]) -> Counter[str]:
        kernel = self._kernel
        uploading = self._upload_usage()  # first, so that buffers that are freed meanwhile do not look like a peak
        groups = kernel.cgroups()
        usage = {group.path: group.anonymous for group in groups}
        usage[HOST] = kernel.host()["AnonPages"]
        usage[NUMA] = kernel.node_usage(kernel.bound_nodes())["AnonPages"]
        usage = {scope: max(0, used - uploading) for scope, used in usage.items()}

        scope_margins: Counter[str] = Counter()
        rank_margins: Counter[str] = Counter()
        processes = {}
        for trainer in trainers:
            for scope, used in usage.items():
                scope_margins[scope] = max(scope_margins[scope], self._record(trainer, scope, used) - used)
            if trainer.pid is None or (process := kernel.process(trainer.pid)) is None:
                continue
            processes[trainer] = process
            charged = [group for group in groups if kernel.is_charged_to(trainer.pid, group)]
            freed = self._freed_since_sample(charged[0]) // len(trainers) if charged else 0
            highest = _highest_between(self._processes.get(trainer, process), process, freed)
            margin = self._record(trainer, trainer.rank, highest) - process.anonymous
            for scope in (HOST, NUMA, *(group.path for group in charged)):
                rank_margins[scope] += margin  # ranks run in lockstep, so they peak together

        self._processes = processes
        self._groups = {group.path: group for group in groups}
        return scope_margins | rank_margins  # the larger of each

    def _record(self, trainer: Trainer, key: str | int, used: int) -> int:
        """Record the use of a scope or rank, and return its peak in the job's latest attempts."""
        attempts = self._peaks.setdefault(trainer.job, {})
        peaks = attempts.setdefault(trainer.attempt_id, Counter())
        peaks[key] = max(peaks[key], used)
        if len(attempts) > KEPT_ATTEMPTS:
            del attempts[next(iter(attempts))]
        return max(attempt[key] for attempt in attempts.values())

    def _freed_since_sample(self, group: CgroupLimit) -> int:
        """Return how far a cgroup has fallen from its highest known use since the last sample, page cache included."""
        before = self._groups.get(group.path, group)
        highest = group.peak if group.peak > before.peak else before.used
        return max(0, highest - group.used)


def _highest_between(before: ProcessMemory, now: ProcessMemory, freed: int) -> int:
    """Estimate the most anonymous memory that a process held between two samples.

    Its high-water mark includes mapped slots and files. If those have changed, the mark only gives a range, within
    which `freed`, the process's share of what its cgroup has freed meanwhile, decides.
    """
    if now.peak <= before.peak:
        return now.anonymous
    at_least = now.peak - max(before.mapped, now.mapped)
    at_most = now.peak - min(before.mapped, now.mapped)
    return max(now.anonymous, at_least, min(at_most, now.anonymous + freed))
