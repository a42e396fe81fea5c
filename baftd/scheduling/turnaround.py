"""The shortest interval that a job's commits keep up with. No I/O and no clock.

A step commits only if every rank has a slot for it. If snapshots are due faster than they commit, each rank takes
whichever step it has a slot for, and the ranks may never share one. So the interval is at least the *turnaround*: the
steps from a snapshot until its commit, which frees the previous snapshot's slot. A rank with only two slots in a
cluster gets that slot back after the replication.

The turnaround is measured at each commit. While nothing commits, the ranks' misses give a lower bound instead.
"""

from __future__ import annotations

from collections import defaultdict, deque
from dataclasses import dataclass, field
from math import ceil
from statistics import median_low

from baftd.scheduling.interval import LONGEST
from baftd.scheduling.steady import Hysteresis

__all__ = ["PACED_MARGIN", "Turnaround", "is_short_of_slots", "steps_to_commit"]

SAMPLES = 5
MAX_GROWTH = 4
"""Factor by which each measured commit can lengthen the interval, since one of them may have spanned an outage."""
SHRINK_MARGIN = 1.15
"""Safety factor on the turnaround that a shorter interval must accommodate."""
PACED_MARGIN = 1.1
"""Safety factor on a turnaround that includes a replication. There is no spare slot to absorb a slow one."""
ASSUMED_PIN_RATE = 1.6e9
"""Bytes per second at which a rank pins its slots for a device: 2 GB/s, less its pauses."""
LASTING_PATIENCE = 256
"""Commits between attempts to overlap snapshots despite a lasting shortage. Each attempt wastes a few snapshots."""
MISSES, WINDOW = 3, 8
"""A rank is short of slots if it had to wait for this many of that many snapshots."""


def steps_to_commit(seconds: float, step_seconds: float) -> int:
    """Return the interval for snapshots that free a slot `seconds` after their seal, which ends their first step.

    A commit that takes less than a step overlaps the next snapshot, at the price of one more slot.
    """
    return 1 if seconds <= step_seconds else min(LONGEST, ceil(1 + seconds / step_seconds))


def is_short_of_slots(waiting_share: float) -> bool:
    """Return whether a rank is short of slots if this share of its snapshots, evenly spread, has to wait for one."""
    return ceil(waiting_share * WINDOW) >= MISSES


@dataclass
class _Rank:
    began: int | None = None
    missed: bool = False
    short: bool = False
    """It missed a snapshot although it had all its slots."""
    waited: deque[bool] = field(default_factory=lambda: deque(maxlen=WINDOW))
    futile_waits: list[int] = field(default_factory=list)
    """For each wait since the last commit, the steps between the snapshots around it."""


class Turnaround:
    """Measures the turnaround of one attempt on one node."""

    def __init__(self, *, automatic: bool) -> None:
        """Unless the interval is `automatic`, it is lengthened only while nothing would commit otherwise."""
        self._automatic = automatic
        self._ranks: defaultdict[int, _Rank] = defaultdict(_Rank)
        self._commit_seconds: deque[float] = deque(maxlen=SAMPLES)
        self._commits = 0
        self._measured = 1
        """The interval that the measured times need, in step boundaries."""
        self._passing, self._lasting = Hysteresis(1), Hysteresis(1, LASTING_PATIENCE)
        """The intervals that the ranks' misses call for. Their delays count commits."""
        self._pinning: dict[int, tuple[int, float]] = {}

    @property
    def while_pinning(self) -> tuple[int, float]:
        """The shortest interval in steps while ranks are pinning the slots that they need, and their step time."""
        return max(self._pinning.values(), default=(1, 0.0))

    def on_step(self, rank: int, seconds: float, pinning_bytes: int) -> None:
        """Record a step's duration, and the size of the rank's slots if it is still pinning them.

        Ranks finish each slot at slightly different times, and a snapshot that is due in between splits them. With one
        snapshot per new slot that is rare, and they have recovered by the next.
        """
        if self._automatic and pinning_bytes and seconds > 0:
            steps = min(LONGEST, round(pinning_bytes / ASSUMED_PIN_RATE / seconds))
            if steps >= 2 * self._pinning.get(rank, (1,))[0]:  # the first steps can be slow, but noise must not count
                self._pinning[rank] = (steps, seconds)
        else:
            self._pinning.pop(rank, None)

    @property
    def commit_seconds(self) -> float:
        """The typical time from a seal to its commit, or 0 before the first."""
        return median_low(self._commit_seconds or [0.0])

    def on_miss(self, rank: int, *, growing: bool = False) -> None:
        """Record that the rank had no slot for a snapshot that was due. If `growing`, it is about to get one more."""
        self._ranks[rank].missed = True
        self._ranks[rank].short |= not growing

    def on_begin(self, rank: int, step: int, stride: int = 1, *, lasting: bool = False) -> None:
        """Record that the rank began a snapshot. Its boundaries are typically `stride` steps apart.

        `lasting` says that a shortage would recur, because replication holds some of a fixed number of slots.
        """
        state, needed, floor = self._ranks[rank], 1, self._passing
        if state.began is not None and step <= state.began:
            return  # resent after a reconnect
        if state.began is not None:
            state.waited.append(state.short)
            if state.missed:
                state.futile_waits.append(step - state.began)
        state.began, state.missed, state.short = step, False, False
        if len(state.futile_waits) >= MISSES:
            needed, state.futile_waits = min(LONGEST, 2 * min(state.futile_waits)), []
        elif self._automatic and sum(state.waited) >= MISSES:
            needed = 2 * stride  # there is no slot for overlapping snapshots
            floor = self._lasting if lasting else floor
        floor.to(max(needed, floor.level), self._commits)

    def on_commit(self, seconds: float) -> None:
        """Record a commit in memory, `seconds` after the first local shard of its step was sealed."""
        self._commits += 1
        self._commit_seconds.append(seconds)
        for state in self._ranks.values():
            state.futile_waits.clear()
        for floor in (self._passing, self._lasting):
            if not floor.wait(self._commits):
                floor.to(1, self._commits)

    def interval(
        self, step_seconds: float, stride: int = 1, replication: float = 0.0, spacing: float = 0.0
    ) -> tuple[int, str]:
        """Return the shortest interval in steps, and the reason for it.

        Args:
            replication: The seconds that a replication takes, if each snapshot has to wait for one.
            spacing: In that case, the least seconds between the starts of replications.
        """
        period, seconds = step_seconds * stride, self.commit_seconds
        why = f"a sealed snapshot takes {seconds:.3g} s to commit"
        if replication:
            seconds += replication
            why = f"with two slots per rank, each snapshot is replicated before the next, which takes {seconds:.3g} s"
            seconds = max(PACED_MARGIN * seconds, spacing - period)
        if self._automatic and period > 0:
            needed = min(steps_to_commit(seconds, period), MAX_GROWTH ** min(self._commits, 16))
            self._measured = max(needed, min(self._measured, steps_to_commit(SHRINK_MARGIN * seconds, period)))
        after_misses = max(self._passing.level, self._lasting.level)
        if self._measured > 1 and self._measured * stride >= after_misses:
            return self._measured * stride, why
        return after_misses, "at a shorter interval, ranks had no free slot for the same steps"
