"""A simulated job on accelerators that produces device-timed step records. Deterministic for a seed.

Each rank has a copy stream that runs its queue at the link's rate. The update waits for all bytes that are not staged.
A snapshot's boundary uses the link too, and waits for the previous snapshot.
Records arrive late, and plans and intervals take effect late, as with a host that runs ahead of its device.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field

from baftd.checkpoint.commit.cadence import CADENCE_MARGIN
from baftd.checkpoint.model.cadence import SnapshotCadence
from baftd.scheduling.events import Event, EventKind, pack_event
from baftd.scheduling.governor import Decision, Governor, RankSetup, StepRecord
from baftd.scheduling.interval import Interval
from baftd.scheduling.pacing import RankPlan

GB = 10**9
ONE_F_ONE_B = ((0.0, 0.08), (0.2, 0.36), (0.7, 0.76), (0.8, 0.86))
"""The windows of a middle stage, as fractions of a step: fill, first backward and cooldown."""


@dataclass
class DeviceJob:
    """Identical ranks and the true behavior of their devices. Times are in seconds."""

    nbytes: int
    step: float
    windows: Sequence[tuple[float, float]] = ()
    barrier: float = 0.9
    """Position of the staging barrier, as a fraction of the step."""
    synchronization: float | None = None
    """Position of the first device-wide synchronization. If there are windows, each of them ends with one."""
    rate: float = 25e9
    staging_bytes: int = 0
    staging_rate: float = 600e9
    noise: float = 0.01
    """Relative standard deviation of the step time. Window lengths vary ten times as much."""
    held: float = 0.3e-3
    warmup_held: float = 0.0
    """Additional stall of each of the first three snapshots."""
    slowdown: float = 0.0
    """Seconds per snapshot by which computation slows down. No event shows them."""
    blocking: bool = False
    host_ahead: bool = True
    """Whether the host enqueues the staged bytes before the device reaches the barrier."""
    ranks: int = 2
    delay: int = 2
    """Steps by which records arrive late."""
    seed: int = 0


@dataclass
class DeviceRun:
    """Runs a job under a governor with the default settings."""

    job: DeviceJob
    governor: Governor = field(default_factory=lambda: Governor(Interval(), 0.01, 64))

    def __post_init__(self) -> None:
        job = self.job
        self.number = 1
        self.cadence = SnapshotCadence(0, 1)
        self.intervals = [1]
        """The proposed intervals, without consecutive repeats."""
        self.plans: list[RankPlan] = []
        self.lost: list[float] = []
        """Seconds that each step lost to its snapshot."""
        self.snapshots = 0
        self._random = random.Random(job.seed)
        self._clock = self._stream_free = 1000.0
        self._next_is_due, self._boundary_stall = False, 0.0
        self._unreported: deque[list[StepRecord]] = deque()
        for rank in range(job.ranks):
            self.governor.declare(
                RankSetup(rank, job.nbytes, device="cuda:0", device_bytes=job.nbytes, device_free=job.staging_bytes)
            )

    @property
    def decision(self) -> Decision:
        assert self.governor.decision is not None
        return self.governor.decision

    def overhead(self, last: int) -> float:
        """Return the true overhead of the `last` steps."""
        return sum(self.lost[-last:]) / (last * self.job.step)

    def inherit(self, interval: int) -> None:
        """Start with the interval of an earlier attempt."""
        self.cadence, self.intervals = SnapshotCadence(0, interval), [interval]
        self.governor.cadence(interval, 0, 0)

    def steps(self, count: int) -> DeviceRun:
        for _ in range(count):
            record = self._step(self._next_is_due)
            self._unreported.append([record._replace(rank=rank) for rank in range(self.job.ranks)])
            while len(self._unreported) > self.job.delay:
                for record in self._unreported.popleft():
                    self.governor.add(record)
            if (decision := self.governor.decide()) is not None:
                self._apply(decision)
            self.number += 1
        return self

    def _apply(self, decision: Decision) -> None:
        if 0 in decision.changed:
            self.plans.append(decision.plans[0])
        if decision.interval != self.intervals[-1]:
            self.intervals.append(decision.interval)
        if (decision.interval, decision.probe) != (self.cadence.every, self.cadence.probe):
            now = self.cadence.at(self.number)
            first = self.number + CADENCE_MARGIN
            self.cadence = SnapshotCadence(
                first, decision.interval, decision.probe, (SnapshotCadence(0, now.every, now.probe),)
            )
            self.governor.cadence(decision.interval, decision.probe, first)

    def _step(self, copied: bool) -> StepRecord:
        job, gauss, begun = self.job, self._random.gauss, self._clock
        length = job.step * (1 + gauss(0, job.noise))
        events: list[Event] = []
        wait, held = 0.0, self._boundary_stall
        if copied:
            windows = [
                (begin * length, (begin + (end - begin) * max(0.1, 1 + gauss(0, 10 * job.noise))) * length)
                for begin, end in job.windows
            ]
            wait, events = self._copy(windows, job.barrier * length, length)
            self.snapshots += 1
        self.lost.append(wait + held + job.slowdown * copied)
        self._clock += length + wait + job.slowdown * copied
        self._next_is_due, self._boundary_stall = self.cadence.is_due(self.number + 1), 0.0
        if self._next_is_due:
            queued = max(0.0, self._stream_free - self._clock)
            self._boundary_stall = queued + job.held + (job.warmup_held if self.snapshots < 3 else 0.0)
        self._clock += self._boundary_stall
        return StepRecord(
            rank=0,
            step=self.number,
            begun=int(begun * 1e9),
            period=int((self._clock - begun) * 1e9),
            events=b"".join(map(pack_event, events)),
            plan=len(self.plans),
            copied=copied,
            fence_ns=int(wait * 1e9),
            held_ns=int((wait + held) * 1e9),
            device_timed=True,
            blocking=job.blocking,
        )

    def _copy(self, windows: list[tuple[float, float]], barrier: float, length: float) -> tuple[float, list[Event]]:
        """Run one snapshot's copies. Return the barrier wait and the events."""
        job, plan = self.job, self.plans[-1] if self.plans else RankPlan()
        assert plan.staged <= min(job.staging_bytes, job.nbytes)
        free = plan.staged / job.staging_rate
        left, copies = job.nbytes - plan.staged, []

        def enqueue(kind: EventKind, ordinal: int, at: float, nbytes: int) -> int:
            nonlocal free
            if nbytes:
                begin = max(free, at)
                free = begin + nbytes / job.rate
                copies.append((kind, ordinal, begin, free))
            return nbytes

        if not job.blocking and (plan.outside or not windows):
            left -= enqueue(EventKind.COPY_OUTSIDE, -1, 0.0, left)
        stalled, synchronized = 0.0, job.synchronization is not None

        def synchronize(at: float) -> None:
            """Wait for the link, and keep the remaining times of this step on the scale of computation."""
            nonlocal free, stalled
            if synchronized:
                stalled, free = stalled + max(0.0, free - at), min(free, at)

        if not windows:
            synchronize((job.synchronization or 0.0) * length)
        for ordinal, (begin, end) in enumerate(() if job.blocking else windows):
            budget = plan.windows[ordinal] if ordinal < len(plan.windows) else plan.further
            left -= enqueue(EventKind.COPY_INSIDE, ordinal, begin, min(left, budget))
            synchronize(end)
        enqueue(EventKind.COPY_FENCE, -1, barrier, left)
        resumed = max(barrier, free)
        wait = resumed - barrier + stalled
        enqueue(EventKind.COPY_OUTSIDE, -1, 0.0 if job.host_ahead else barrier, plan.staged)
        self._stream_free = self._clock + free

        def event(kind: EventKind, stage: int, ordinal: int, begin: float, end: float, amount: float = 0) -> Event:
            return Event(
                kind, stage, ordinal, int((self._clock + begin) * 1e9), int((self._clock + end) * 1e9), int(amount)
            )

        events = [event(EventKind.FENCE, -1, -1, barrier, resumed)]
        if job.synchronization is not None:
            events.append(event(EventKind.SYNCHRONIZE, -1, -1, *[job.synchronization * length] * 2))
        events += [event(EventKind.WINDOW, EventKind.WAIT_RECV, n, *span) for n, span in enumerate(windows)]
        for kind, ordinal, begin, end in copies:
            if begin < (end := min(end, length + wait)):
                events.append(event(kind, -1, ordinal, begin, end, (end - begin) * job.rate))
        return wait, events
