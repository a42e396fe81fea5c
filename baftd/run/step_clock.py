"""The record of each rank's progress, by which `baftd run` judges both failures and hangs. This module has no I/O."""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass, field

from baftd.supervision.liveness import STEP_FACTOR, RankWork
from baftd.supervision.rank_state import Phase, RankState

__all__ = ["RankGroup", "RankKey", "StepClock", "rank_key"]

RECENT_STEPS = 8
MIN_IDLE, MIN_SUSPECT_IDLE = 0.5, 3.0
"""The fewest seconds without a step before another run's end counts, and before weaker evidence does."""

RankKey = tuple[int, str, str, int]


def rank_key(rank: RankState) -> RankKey:
    """Return what identifies a session across observations."""
    return rank.pid, rank.job, rank.attempt_id, rank.rank


class StepClock:
    """The time since one rank's last step, and the durations of its earlier steps.

    A trainer cannot measure these durations itself, because they leave out the pauses of the other ranks.

    Attributes:
        rank: The rank's newest state.
        idle: Seconds since its last step.
        active: The same without the time in which a rank of its job was paused.
        unexcused: The seconds that count toward the hang timeout or the start timeout.
        signaled: Seconds since it received SIGTERM.
        longest: Its longest step, or None until the second. The first includes compilation, so it is not typical.
        last_gap: The duration of its last step, or 0 for the first. Of a step that was long because of other work, only
            the longest time without visible progress counts.
        work: What its probes have shown since its last step.
    """

    def __init__(self, rank: RankState) -> None:
        self.rank = rank
        self.idle = self.active = self.unexcused = self.signaled = 0.0
        self.longest: float | None = None
        self.last_gap = 0.0
        self.work = RankWork()
        self._worked_at = self._longest_silence = 0.0
        """The value of `active` at the last visible progress in this step, and the most that it has grown before."""
        self._step: int | None = None
        self._recent: deque[float] = deque(maxlen=RECENT_STEPS)

    def advance(self, elapsed: float, *, paused: bool, excused: bool) -> bool:
        """Let time pass, and return whether the rank has finished a step in it."""
        rank = self.rank
        self.idle += elapsed
        self.active += 0.0 if paused else elapsed
        self.unexcused += 0.0 if excused else elapsed
        self.signaled += elapsed if rank.is_signaled else 0.0
        previous, self._step = self._step, rank.step
        if rank.step in (previous, rank.resumed_step):
            return False
        duration = self.idle if rank.reports_saves else self.active  # training continues during a background save
        gap = self._close_gap(duration)
        if self._recent:
            if self.longest is None:
                self._recent.clear()
            self.longest = max(self.longest or 0.0, duration)
        elif rank.boundaries > 1:  # the second step began and ended since the last observation
            self.longest = duration = min(duration, elapsed)
        self._recent.append(duration)
        self.last_gap = min(gap, duration, self.longest or 0.0)
        self.idle = self.active = 0.0
        self.work = RankWork()
        return True

    def on_work(self) -> None:
        """Record that a rank of the job has shown progress other than a step."""
        self._longest_silence = max(self._longest_silence, self.active - self._worked_at)
        self._worked_at = self.active

    def _close_gap(self, duration: float) -> float:
        """Return for how long the step that has just finished might have been taken for a hang."""
        self.on_work()
        silence = self._longest_silence
        self._worked_at = self._longest_silence = 0.0
        if self.rank.reports_saves:
            return duration
        # An ordinary step counts in full, because the next one may not be probed at the same points.
        return max(silence, min(duration, self._usual_limit))

    @property
    def _usual_limit(self) -> float:
        return STEP_FACTOR * statistics.median_high(self._recent or [0.0])

    @property
    def is_paused(self) -> bool:
        """Whether the rank waits on purpose or is stopped."""
        return self.rank.phase is Phase.WAITING or self.rank.is_stopped

    @property
    def is_late(self) -> bool:
        """Whether the next step is overdue, judging by the recent ones."""
        return self.idle >= max(MIN_IDLE, self._usual_limit)

    @property
    def tail(self) -> float:
        """The most seconds that the rank can have taken to finish its last step after that step's last collective."""
        return max(self._recent, default=0.0)

    @property
    def limit(self) -> float:
        """The seconds after which the next step is overdue, judging by all of them."""
        return max(MIN_SUSPECT_IDLE, STEP_FACTOR * max([self.longest or 0.0, *self._recent]))


@dataclass
class RankGroup:
    """The local ranks that train a job together, and the clocks of those that are still attached."""

    members: list[RankState] = field(default_factory=list)
    clocks: list[StepClock] = field(default_factory=list)
    has_started: bool = False
    """Whether one of them has finished a step."""

    @property
    def attempt(self) -> tuple[str, int]:
        """The job and its epoch, which is 0 until a rank has resumed."""
        return self.members[0].job, max(rank.epoch or 0 for rank in self.members)

    @property
    def is_local(self) -> bool:
        """Whether the job has no other ranks."""
        return len(self.members) >= self.members[0].world
