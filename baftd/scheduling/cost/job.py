"""Estimate what copying costs a job, from the steps of all its ranks on this node."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean

from baftd.scheduling.cost.cpu import BackgroundCpu, scarcity
from baftd.scheduling.cost.rounds import ReplicationCostEstimator
from baftd.scheduling.cost.slowdown import DEVICE_FACTORS, PAIRS, SlowdownEstimator, host_factors
from baftd.scheduling.events import EventKind
from baftd.scheduling.ladder import Option, SecondCosts, job_step
from baftd.scheduling.overhead import FEWEST, OverheadEstimator
from baftd.scheduling.rank_planner import RankPlanner, TimedStep

__all__ = ["MAX_PAIRED_STALL", "JobCosts", "copy_seconds"]

MAX_PENDING_STEPS = 8
"""Maximum number of steps that wait for records from their remaining ranks."""
MAX_SHIFT = 0.25
"""Fraction of a snapshot that can change, or move to another copy phase, before paired steps are discarded."""
MAX_PAIRED_STALL = 0.1
"""A device's step that stalls for more than this fraction is not paired, since other ranks can pay a step later."""
UNMEASURED_ERROR = 0.01
"""Minimum error of a host snapshot's cost before there are pairs, as a fraction of the step time."""


def copy_seconds(ranks: Sequence[RankPlanner], combine: Callable[[list[float]], float]) -> tuple[float, float]:
    """Return the seconds per snapshot of copying inside and outside windows, combined over `ranks`."""
    return (
        combine([rank.profile.copying(EventKind.COPY_INSIDE) for rank in ranks]),
        combine([rank.profile.copying(EventKind.COPY_OUTSIDE) for rank in ranks]),
    )


class JobCosts:
    """Combines the ranks' records into job-wide steps and feeds them to the estimators."""

    def __init__(self) -> None:
        self.pairs = OverheadEstimator(PAIRS)
        self.slowdown = SlowdownEstimator()
        self.factors = host_factors(1.0)
        """The factors at the last `update`, before pairs correct them."""
        self.background = BackgroundCpu()
        self.scarcity = 0.0
        """How scarce cores were at the last `update`. It is 0 for devices, whose hosts need not keep up with them."""
        self.replication = ReplicationCostEstimator()
        self.paired_steps = 0
        """Steps since pairing last restarted."""
        self._pending: dict[int, dict[int, TimedStep]] = {}
        self._newest = -1
        self._paired_for: dict[int, tuple[int, Option]] = {}
        """Each rank's snapshot size and copy option when pairing started."""
        self._interval_changes: deque[int] = deque(maxlen=MAX_PENDING_STEPS)

    def forget_rank(self, rank: int) -> None:
        """Discard what is known about a rank that left or was reconfigured."""
        self._pending.clear()

    def record_interval_change(self, from_step: int) -> None:
        """Record that another interval applies from `from_step` on."""
        self._interval_changes.append(from_step)

    def add(self, rank: int, timed: TimedStep, world: int, *, on_device: bool, stride: int = 1) -> bool:
        """Record one rank's step. Return True if that completes a step with a snapshot for all `world` ranks.

        Times are compared only between periods of the typical `stride`.
        """
        step = timed.step
        if step <= self._newest:
            return False
        reported = self._pending.setdefault(step, {})
        reported[rank] = timed
        if len(reported) < world:
            if len(self._pending) > MAX_PENDING_STEPS:
                del self._pending[min(self._pending)]
            return False
        self._newest = step
        self._pending = {later: ranks for later, ranks in self._pending.items() if later > step}
        self.paired_steps += 1
        while on_device and self._interval_changes and step >= self._interval_changes[0]:
            self._interval_changes.popleft()
            self.pairs.forget()  # They include waits for the previous transfer, which depend on the interval.
        steps = reported.values()
        copied = any(one.copied for one in steps)
        if timed.stride == stride and all(one.copied == copied for one in steps):
            seconds = self.replication.add(step, timed.begun, fmean([one.seconds for one in steps]), copied)
            self.pairs.add(step, seconds, copied)
            stall = max(one.stall for one in steps)
            if not on_device or stall <= MAX_PAIRED_STALL * seconds:
                self.slowdown.add(step, seconds, stall, copied)
        return copied

    def update(self, ranks: Sequence[RankPlanner], interval: float, *, on_device: bool) -> SecondCosts:
        """Evaluate the steps that were recorded at `interval`, and return the cost of one second of copying."""
        copying, cpu = copy_seconds(ranks, max), self.background.competing
        if on_device:
            self.scarcity, self.factors = 0.0, DEVICE_FACTORS
        else:
            load = fmean(rank.cpu_load for rank in ranks)
            wait = max(rank.core_wait for rank in ranks)
            # Only the mean CPU time per step is exact. It is a lower bound for a step with a snapshot.
            exposure = host_factors(1.0).slowdown(*copying) + cpu.at(interval)
            self.scarcity = scarcity(load, wait, exposure)
            self.factors = host_factors(self.scarcity, cpu.snapshot)
        self.replication.update(on_device=on_device, scarcity=self.scarcity)
        step = job_step([rank.profile.step_seconds for rank in ranks])
        return self.slowdown.correct(self.factors, step, *copying)

    @property
    def step_cpu_cost(self) -> float:
        """Return the seconds that every step loses to background work."""
        return self.scarcity * self.background.competing.step

    def cost_error(self, option: Option, step: float, *, on_device: bool) -> float:
        """Return the standard error of an option's cost, in seconds.

        A factor is uncertain by its own size. A host rank has further costs, which only pairs see.
        """
        if (error := self.paired_error(step, on_device=on_device)) is not None:
            return error
        return option.slowdown if on_device else max(option.slowdown, UNMEASURED_ERROR * step)

    def paired_error(self, step: float, *, on_device: bool) -> float | None:
        """Return the seconds to within which pairs confirm a snapshot's cost, or None if there are too few.

        Their error is that of the cost only as far as they agree with it.
        """
        if on_device and self.slowdown.pairs >= FEWEST:
            return max(self.slowdown.error, self.slowdown.unexplained)
        measured = self.pairs.estimate()
        if measured is None:
            return None
        return max(measured.error * step, self.slowdown.unexplained)

    def track_options(self, copying: Mapping[int, tuple[int, Option]]) -> bool:
        """Restart pairing if a rank's snapshot size or option changed significantly. Return True if one did."""
        before = self._paired_for
        if copying.keys() == before.keys() and not any(
            abs(nbytes - before[rank][0]) > MAX_SHIFT * nbytes or option.elsewhere(before[rank][1]) > MAX_SHIFT
            for rank, (nbytes, option) in copying.items()
        ):
            return False
        self._paired_for, self.paired_steps = dict(copying), 0 if before else self.paired_steps
        self.forget_pairs()
        return bool(before)

    def forget_pairs(self) -> None:
        """Discard the paired steps, which no longer describe the job."""
        self.pairs.forget()
        self.slowdown.forget()
