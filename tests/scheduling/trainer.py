"""A simulated training job that produces the step records the governor sees. Deterministic for a seed.

Each rank alternates between computing and waiting in a window. A snapshot is copied according to its plan: in windows
up to their budgets, during computation at the allowed rate, and the rest at the staging barrier. The slowdown is a
property of the machine (`inside` and `outside`, in seconds per second of copying), which the governor must estimate.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from baftd.checkpoint.model.cadence import crosses
from baftd.scheduling.events import Event, EventKind, pack_event
from baftd.scheduling.governor import Decision, Governor, RankSetup, StepRecord
from baftd.scheduling.pacing import BLOCK, NO_LIMIT, RankPlan

MS = 10**6


@dataclass
class Machine:
    """The true cost and speed of copying."""

    inside: float = 0.0
    outside: float = 0.0
    rate: float = 9e9
    scatter: float = 0.01
    """Relative standard deviation of an operation's duration."""
    held: float = 0.2e-3
    wake: float = 60e-6
    fixed: float = 0.0
    """Seconds per snapshot that no event shows, because the daemon verifies it on the same cores."""
    after: float = 0.0
    """Like `fixed`, but in the step after the snapshot."""
    cold: float = 1.0
    """Factor by which the first three snapshots copy more slowly, because their slots are not paged in."""
    standby: float | None = None
    """Stall of a step without a snapshot. The default is a quarter of `held`."""
    load: float | None = None
    """Fraction of its two cores that a rank uses for training. By default it reports no CPU time."""
    shares_core: bool = False
    """Whether baftd's threads take the training thread's core, which the kernel reports as a wait."""
    daemon: tuple[float, float] = (0.0, 0.0)
    """CPU seconds of the daemon in every step, and in addition for a snapshot. They are lost with `shares_core`."""
    unrelated_wait: float = 0.0
    """Seconds for which the training thread waits for a core in every step, with or without baftd."""


@dataclass
class Job:
    """Ranks that alternately compute for `operation` seconds and wait for `window` seconds, `turns` times per step.

    With `pipeline`, even ranks compute while odd ranks wait, and operations are recorded.
    """

    ranks: int
    nbytes: int
    operation: float
    window: float
    turns: int = 4
    shape: Sequence[float] = (1.0,)
    """Multipliers on `window`, applied cyclically to the turns."""
    pipeline: bool = True
    update: float = 0.0
    """Seconds of the optimizer update, which follows the staging barrier."""
    machine: Machine = field(default_factory=Machine)
    change: Callable[[int, Job], None] | None = None
    """Called before each step. It may modify the job."""
    first_slow: float = 1.0
    seed: int = 0

    def __post_init__(self) -> None:
        self.random = random.Random(self.seed)
        self.plans: dict[int, tuple[int, RankPlan]] = {}
        self.clock = 10**12
        self.spent: list[tuple[bool, float]] = []
        """For each step, whether it took a snapshot and the seconds that this cost."""
        self.fence_bytes: list[int] = []
        self.inside_bytes: list[int] = []
        self.step_seconds = 0.0
        self.rate = self.machine.rate

    def step(self, number: int, copied: bool) -> list[StepRecord]:
        """Simulate one step and return each rank's record."""
        if self.change is not None:
            self.change(number, self)
        slow = self.first_slow if number == 0 else 1.0
        copies = [_Copy(self, rank) if copied else None for rank in range(self.ranks)]
        machine = self.machine
        self.rate = machine.rate / (machine.cold if len(self.fence_bytes) < 3 else 1.0)
        lost = fence = 0.0
        events: list[list[Event]] = [[] for _ in range(self.ranks)]
        at = self.clock
        for turn in range(self.turns):
            for phase in (0, 1):
                computing = [rank for rank in range(self.ranks) if not self.pipeline or rank % 2 == phase]
                waiting = [rank for rank in range(self.ranks) if self.pipeline and rank % 2 != phase]
                length = self.operation * slow * max(0.3, 1 + self.random.gauss(0, machine.scatter))
                window = self.window * slow * self.shape[turn % len(self.shape)] if self.pipeline else 0.0
                # Copying by both waiting and computing ranks slows down the computing ranks.
                busy_in = max((c.inside(window) for r in waiting if (c := copies[r]) is not None), default=0.0)
                busy_out = max((c.beside(length) for r in computing if (c := copies[r]) is not None), default=0.0)
                loss = machine.inside * busy_in + machine.outside * busy_out
                # Count only what lengthens the step: a longer window absorbs the slowdown.
                lost += max(length + loss, window) - max(length, window)
                end = at + int((length + loss) * 1e9)
                for rank in computing:
                    if self.pipeline:
                        kind = EventKind.FORWARD if turn < self.turns / 2 else EventKind.BACKWARD
                        events[rank].append(Event(kind, rank, turn, at, end))
                    if (copy := copies[rank]) is not None:
                        events[rank] += copy.spans(EventKind.COPY_OUTSIDE, -1, at)
                until = at + max(int(window * 1e9), 1)
                for rank in waiting:
                    ordinal = turn
                    if window > 0:
                        budget = self.budget(rank, ordinal)
                        events[rank].append(Event(EventKind.WAIT_RECV, -1, -1, at, until))
                        events[rank].append(Event(EventKind.WINDOW, EventKind.WAIT_RECV, ordinal, at, until, budget))
                    if (copy := copies[rank]) is not None:
                        events[rank] += copy.spans(EventKind.COPY_INSIDE, ordinal, at)
                at = max(end, until)
            if not self.pipeline and self.window > 0:
                until = at + int(self.window * slow * 1e9)
                for rank in range(self.ranks):
                    budget = self.budget(rank, turn)
                    events[rank].append(Event(EventKind.WAIT_COLLECTIVE, -1, -1, at, until))
                    events[rank].append(Event(EventKind.WINDOW, EventKind.WAIT_COLLECTIVE, turn, at, until, budget))
                    if (copy := copies[rank]) is not None:
                        copy.inside(self.window * slow)
                        events[rank] += copy.spans(EventKind.COPY_INSIDE, turn, at)
                at = until
        waits = [copy.flush() if copy is not None else (0, 0.0) for copy in copies]
        fence = max(seconds for _, seconds in waits)
        for rank, (left, seconds) in enumerate(waits):
            events[rank].append(Event(EventKind.FENCE, -1, -1, at, at + int(seconds * 1e9), left))
            if left:
                events[rank].append(Event(EventKind.COPY_FENCE, -1, -1, at, at + int(seconds * 1e9), left))
        standby = machine.held / 4 if machine.standby is None else machine.standby
        held = machine.held if copied else standby
        fixed = machine.fixed * copied + machine.after * (bool(self.spent) and self.spent[-1][0])
        daemon = machine.daemon[0] + machine.daemon[1] * copied
        fixed += daemon * machine.shares_core
        wait = (lost + fixed) * machine.shares_core + machine.unrelated_wait
        update = self.update * max(0.3, 1 + self.random.gauss(0, machine.scatter)) if self.update else 0.0
        at += int((fence + held + fixed + update) * 1e9)
        period = at - self.clock
        self.step_seconds = period * 1e-9
        self.spent.append((copied, lost + fence + fixed + held - standby))
        if copied:
            self.fence_bytes.append(max(left for left, _ in waits))
            self.inside_bytes.append(min(c.in_windows for c in copies if c is not None))
        records = [
            StepRecord(
                rank=rank,
                step=number,
                begun=self.clock,
                period=period,
                events=b"".join(pack_event(event) for event in events[rank]),
                plan=self.plans.get(rank, (0, RankPlan()))[0],
                copied=copied,
                in_windows=copy.in_windows if (copy := copies[rank]) is not None else 0,
                outside=copy.outside if copy is not None else 0,
                at_fence=waits[rank][0],
                fence_ns=int(waits[rank][1] * 1e9),
                held_ns=int((held + waits[rank][1]) * 1e9),
                cpu_ns=int(2 * (machine.load or 0.0) * period + copied * self.nbytes / self.rate * 1e9),
                cores=0 if machine.load is None else 2,
                core_wait_ns=int(wait * 1e9) * copied,
                daemon_cpu_ns=int(daemon / self.ranks * 1e9),
                event_loop_cpu_ns=int(0.75 * daemon / self.ranks * 1e9),
            )
            for rank in range(self.ranks)
        ]
        self.clock = at
        return records

    def plan(self, rank: int) -> RankPlan:
        """Return the active plan. By default windows are unlimited, and without windows copying is continuous."""
        known = self.plans.get(rank)
        if known is not None:
            return known[1]
        return RankPlan(outside=0 if self.window > 0 else NO_LIMIT)

    def budget(self, rank: int, ordinal: int) -> int:
        plan = self.plan(rank)
        return plan.windows[ordinal] if ordinal < len(plan.windows) else plan.further


class _Copy:
    """One rank's snapshot in progress."""

    def __init__(self, job: Job, rank: int) -> None:
        self.job, self.rank = job, rank
        self.left = job.nbytes
        self.ordinal = 0
        self.in_windows = self.outside = 0
        self._span = (0.0, 0)

    def inside(self, seconds: float) -> float:
        """Copy in the next window. Return the seconds spent copying."""
        self._span = (0.0, 0)
        if seconds <= 0:
            return 0.0
        budget = self.job.budget(self.rank, self.ordinal)
        self.ordinal += 1
        can = int(max(0.0, seconds - self.job.machine.wake) * self.job.rate)
        done = min(self.left, budget, BLOCK * (can // BLOCK + 1) if can else 0)
        self.left -= done
        self.in_windows += done
        self._span = (done / self.job.rate, done)
        return self._span[0]

    def beside(self, seconds: float) -> float:
        """Copy during an operation of `seconds`. Return the seconds spent copying."""
        pace = self.job.plan(self.rank).outside
        done = min(self.left, int(seconds * min(pace, self.job.rate)))
        self.left -= done
        self.outside += done
        self._span = (done / self.job.rate, done)
        return self._span[0]

    def spans(self, kind: EventKind, ordinal: int, begin: int) -> list[Event]:
        seconds, done = self._span
        return [Event(kind, -1, ordinal, begin, begin + int(seconds * 1e9), done)] if done else []

    def flush(self) -> tuple[int, float]:
        left, self.left = self.left, 0
        return left, left / self.job.rate


@dataclass
class Run:
    """Runs a job under a governor as the daemon does, with periodic decisions that take effect after a delay."""

    job: Job
    governor: Governor
    decide_every: int = 2
    number: int = 0
    every: int = 1
    probe: int = 0
    decisions: list[tuple[int, Decision]] = field(default_factory=list)
    stride: int = 1
    """The governor is told that each simulated step is a launch of this many steps."""

    def __post_init__(self) -> None:
        self.random = random.Random(self.job.seed + 1)
        for rank in range(self.job.ranks):
            self.governor.declare(RankSetup(rank, self.job.nbytes))
        self._generation = 0
        self.reached, self._previous = self.number, self.number - 1

    def steps(self, count: int) -> None:
        """Run `count` more steps."""
        for _ in range(count):
            due = crosses(self._previous, self.reached, self.every)
            copied = due and not (self.probe and self.random.random() < 1 / self.probe)
            for record in self.job.step(self.number, copied and self.number > 0):
                self.governor.add(record._replace(step=self.reached, stride=self.stride))
            self._previous, self.reached = self.reached, self.reached + self.stride
            self.number += 1
            if self.number % self.decide_every == 0 and (decision := self.governor.decide()) is not None:
                self.decisions.append((self.number, decision))
                self.every, self.probe = decision.interval, decision.probe
                self.governor.cadence(self.every, self.probe, self.reached)
                for rank in decision.changed:
                    self._generation += 1
                    self.job.plans[rank] = (self._generation, decision.plans[rank])

    def overhead(self, last: int) -> float:
        """Return the true overhead over the `last` steps, as a fraction of their time."""
        spent = sum(seconds for _, seconds in self.job.spent[-last:])
        return spent / (last * self.job.step_seconds)

    @property
    def intervals(self) -> list[int]:
        """Return the chosen intervals, without consecutive repeats."""
        intervals: list[int] = []
        for _, decision in self.decisions:
            if not intervals or intervals[-1] != decision.interval:
                intervals.append(decision.interval)
        return intervals
