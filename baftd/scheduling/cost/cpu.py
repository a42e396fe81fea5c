"""Measure the CPU time of baftd's background work, and the share of it that delays training.

Background work is that of the daemon and of the ranks' I/O threads. On an idle core it costs nothing, and neither does
a copy. Two readings show that no core is idle, and the worse one is the *scarcity*:

    load    the ranks keep their cores busy. A thread pool does that, and any of its threads can be the one that waits
    wait    the training thread waits for a core during snapshots. This also shows other processes, such as a loader's

The daemon receives messages in batches, so its CPU time cannot be assigned to single steps. It is summed over several,
and split between steps and snapshots by their number of messages. The total is exact at the current interval. The split
only predicts another one, which is then measured in turn.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from statistics import median_low
from typing import NamedTuple

from baftd.scheduling.records import StepRecord

__all__ = ["BackgroundCpu", "CpuCost", "scarcity"]

SPARE_LOAD, BUSY_LOAD = 0.6, 0.75
"""The fractions of their cores that ranks use for training, up to which one is idle and from which none is."""
SNAPSHOT_MESSAGES = 2
"""A snapshot begins and is sealed, while a step only reports its timings."""
SAMPLE_STEPS, SAMPLE_SECONDS = 4, 1.0
"""Minimum length of a sample. It spans several batches of messages, and the daemon's timers."""
MAX_SAMPLE_SECONDS = 60.0
"""A sample ends where a snapshot begins, so that it has its share of them, or else after this time."""
SAMPLES = 5


def scarcity(load: float, wait: float, exposure: float) -> float:
    """Return how scarce cores are, from 0 if one is idle to 1 if baftd takes all of its CPU time from training.

    Args:
        load: The fraction of their cores that the ranks use for training.
        wait: Seconds for which a training thread waits for a core in a step with a snapshot.
        exposure: Seconds that such a step loses to baftd at a scarcity of 1. Any longer wait has another cause.
    """
    by_load = (load - SPARE_LOAD) / (BUSY_LOAD - SPARE_LOAD)
    by_wait = wait / exposure if exposure > 0 else 0.0
    return min(1.0, max(0.0, by_load, by_wait))


class CpuCost(NamedTuple):
    """CPU seconds that every step takes, and those that a snapshot adds."""

    step: float = 0.0
    snapshot: float = 0.0

    def at(self, interval: float) -> float:
        """Return the mean seconds per step with a snapshot every `interval` steps."""
        return self.step + self.snapshot / interval


@dataclass
class _Sample:
    """Totals over the records of all ranks, in seconds."""

    records: int = 0
    messages: int = 0
    trained: float = 0.0
    daemon: float = 0.0
    event_loop: float = 0.0
    io_threads: float = 0.0

    def ends_before(self, record: StepRecord, world: int) -> bool:
        """Return True if `record` belongs to the next sample."""
        is_long_enough = self.records >= SAMPLE_STEPS * world and self.trained >= SAMPLE_SECONDS * world
        return is_long_enough and (record.copied or self.trained >= MAX_SAMPLE_SECONDS * world)


class _PerMessage(NamedTuple):
    """CPU seconds for one message of each rank. `io_thread` is the mean over the ranks."""

    daemon: float
    competing: float
    io_thread: float


class BackgroundCpu:
    """Medians of recent samples. They are 0 until the first one is complete."""

    def __init__(self) -> None:
        self._open = _Sample()
        self._samples: deque[_PerMessage] = deque(maxlen=SAMPLES)

    def add(self, record: StepRecord, world: int) -> None:
        """Record a training step of one of this node's `world` ranks."""
        if self._open.ends_before(record, world):
            self._close_sample(world)
        sample = self._open
        sample.records += 1
        sample.messages += 1 + SNAPSHOT_MESSAGES * record.copied
        sample.trained += record.period * 1e-9
        sample.daemon += record.daemon_cpu_ns * 1e-9
        sample.event_loop += record.event_loop_cpu_ns * 1e-9
        sample.io_threads += record.io_cpu_ns * 1e-9

    def _close_sample(self, world: int) -> None:
        sample, self._open = self._open, _Sample()
        # The daemon's other threads serve its sockets and timers, for which they get as much time as the event loop.
        # Any more is bulk work at a low priority, such as a replication or a durable write, and has a price of its own.
        daemon_competing = min(sample.daemon, 2 * sample.event_loop)
        per_rank, io_thread = sample.messages / world, sample.io_threads / sample.messages
        self._samples.append(_PerMessage(sample.daemon / per_rank, daemon_competing / per_rank + io_thread, io_thread))

    @property
    def daemon(self) -> CpuCost:
        """Return the CPU time of the whole daemon."""
        return _cost([sample.daemon for sample in self._samples])

    @property
    def io_thread(self) -> CpuCost:
        """Return the CPU time of one rank's I/O thread."""
        return _cost([sample.io_thread for sample in self._samples])

    @property
    def competing(self) -> CpuCost:
        """Return the time that a step loses if no core is idle. The ranks' I/O threads run side by side."""
        return _cost([sample.competing for sample in self._samples])


def _cost(per_message: list[float]) -> CpuCost:
    seconds = median_low(per_message or [0.0])
    return CpuCost(seconds, SNAPSHOT_MESSAGES * seconds)
