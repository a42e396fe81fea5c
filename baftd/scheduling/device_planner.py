"""Plan the copies of a rank on an accelerator, from reports that its device has timed."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from math import inf
from statistics import median, median_high

from baftd.scheduling import device_plans
from baftd.scheduling.ladder import Option
from baftd.scheduling.pacing import RankPlan, RankStats
from baftd.scheduling.profile import KEPT
from baftd.scheduling.rank_planner import MIN_PLAN_STEPS, RankPlanner, Stall, TimedStep
from baftd.scheduling.recent import Recent
from baftd.scheduling.records import RankSetup, StepRecord
from baftd.scheduling.timeline import Step

__all__ = ["DeviceRankPlanner"]

REPORT_DELAY, MAX_REPORT_DELAY = 4, 64
"""Steps by which a host can be ahead of its latest device-timed report, and the limit with a staged transfer, which the
report waits for.
"""
QUEUE_TOLERANCE = 0.01
"""A snapshot's stall is ignored if the previous transfer outlasts the time between them by more than this fraction.
`Option.queued` accounts for that wait, which disappears at a longer interval.
"""
TIMED_WINDOWS_PER_STEP, MAX_SAMPLE_EVERY = 8, 8
"""A rank times about this many windows per step on average, but all of them at least once in this many steps. Sampling
saves host time, and delays the notice of a straggler by as much.
"""


class DeviceRankPlanner(RankPlanner):
    """Plans for a device's copy engine, whose stalls are measured exactly but reported late."""

    on_device = True

    def __init__(self, setup: RankSetup) -> None:
        super().__init__(setup)
        self._stalls: deque[tuple[int, Stall]] = deque(maxlen=KEPT)
        """For recent snapshots, the steps since the previous one and the measured stall."""
        self._synchronizations: Recent[float] = Recent(KEPT)
        """For recent snapshots, the time of the first device-wide synchronization, or infinity."""
        self._last_snapshot_step = -1
        self._previous: StepRecord | None = None

    def _add_step(self, record: StepRecord, trace: Step | None) -> TimedStep | None:
        """Record a step and return the previous one.

        A period ends when the next boundary has returned, so it contains the boundary stall that the next record
        reports. On a device, stalls can be several steps long.
        """
        stall, finished = Stall.from_record(record), None
        previous, self._previous = self._previous, record._replace(events=b"")
        if previous is None or previous.step != record.step - 1:
            seconds, stride = _without_stall(record.period, stall.barrier), record.stride
        else:
            earlier = Stall.from_record(previous)
            seconds, stride = _without_stall(previous.period, earlier.barrier + stall.boundary), previous.stride
            finished = TimedStep(
                previous.step,
                previous.begun * 1e-9,
                seconds + sum(earlier),
                sum(earlier),
                previous.copied,
                None,
                stride,
            )
        queued = record.copied and self._is_queued(record.step)
        self._update_profile(record, trace, seconds, stride, queued=queued)
        if not record.copied:
            return finished
        if trace is not None and record.device_timed:
            self.profile.add_transfer(trace, stall.barrier)
            self._synchronizations.add(record.step, inf if trace.synchronization is None else trace.synchronization)
        # The record's byte counts miss the part of a staged transfer that outlasts the step.
        self._sizes.add(record.step, max(0, self.setup.nbytes - record.unchanged))
        self._stalls.append((record.step - self._last_snapshot_step, stall))
        self._last_snapshot_step = record.step
        # Late records can show the generation of a plan that has been replaced since.
        if self._plan_active and record.plan and record.step > self._planned_at + REPORT_DELAY and not queued:
            self._barrier_waits.append(stall.barrier)
        return finished

    def _is_queued(self, step: int) -> bool:
        """Return True if a snapshot at `step` waits noticeably for the transfer of the previous one."""
        if self.option is None or not self.option.busy:
            return False
        return self.option.busy > (1 + QUEUE_TOLERANCE) * (step - self._last_snapshot_step) * self.profile.step_seconds

    @property
    def report_delay(self) -> int:
        """See `RankPlanner.report_delay`."""
        transfer_steps = 1 if self.option is None else self.option.min_interval(self.profile.step_seconds)
        return min(REPORT_DELAY + transfer_steps - 1, MAX_REPORT_DELAY)

    @property
    def stall_error(self) -> float:
        """Return the error of the boundary stall, which depends on thread scheduling if no work is queued."""
        return self.profile.held_error

    def link_wait(self, interval: int) -> float:
        """See `RankPlanner.link_wait`. It is 0 until the link rate is measured."""
        if self.option is None or not self.profile.link_rate:
            return 0.0
        return self.option.link_wait(interval, self.profile.step_seconds)

    def cost_at(self, interval: int) -> float:
        """Return the cost of a snapshot, using the stalls that the device measured at `interval`."""
        if self.option is None:
            return 0.0
        return max(0.0, sum(self.stall_at(interval)) - self.profile.base_stall) + max(0.0, self.option.slowdown)

    def stall_at(self, interval: int) -> Stall:
        """Return the median stall per snapshot at `interval`, or a prediction until it is measured."""
        # Only a staged snapshot can wait for the previous one. Other stalls do not depend on the interval.
        staged = self.option is not None and self.option.busy > 0
        stalls = [stall for steps, stall in self._stalls if steps == interval or not staged]
        if stalls:
            barrier = median(stall.barrier for stall in stalls)
            return Stall(median(sum(stall) for stall in stalls) - barrier, barrier)
        if self.option is None or not self.snapshots:
            return Stall(0.0, 0.0)
        return Stall(self.profile.held + self.option.queued(interval, self.profile.step_seconds), self.option.fence)

    def capacity(self, stats: RankStats) -> int:
        """Return the bytes that the link copies until the staging barrier."""
        return device_plans.bytes_before_barrier(stats)

    def stats(self, ranks: Iterable[RankPlanner]) -> RankStats:
        """See `RankPlanner.stats`."""
        profile, setup, stats = self.profile, self.setup, super().stats(ranks)
        host_bytes = setup.nbytes - setup.device_bytes
        synchronization = median_high(self._synchronizations or [inf])
        return replace(
            stats,
            on_device=True,
            barrier=min(stats.barrier, synchronization),
            synchronizes=synchronization < stats.barrier,
            device_bytes=max(0, stats.bytes - host_bytes),
            device_free=setup.device_free,
            device_rate=setup.device_rate,
            rate=profile.link_rate,
            link_idle=profile.link_idle_seconds,
            blocking_wait=profile.fence_seconds if self._blocking_steps else None,
        )

    def _replacement(self, option: Option, stats: RankStats, step: int) -> RankPlan | None:
        if self.plan is not None and self._planned_for == (option.rung,):
            may_shrink = step - self._planned_at >= MIN_PLAN_STEPS
            if not device_plans.is_outdated(self.plan, option.plan, stats, may_shrink=may_shrink):
                return None
        self._planned_for = (option.rung,)
        sample_every = min(MAX_SAMPLE_EVERY, max(1, len(stats.windows) // TIMED_WINDOWS_PER_STEP))
        return replace(option.plan, sample_every=sample_every)


def _without_stall(period_ns: int, stall: float) -> float:
    """Return the seconds of a period that were not spent in `stall`.

    The result is at least an eighth of the period. A host that waits for its device can count computation as a stall,
    and a step time near zero would make the interval far too long.
    """
    return max(period_ns * 1e-9 - stall, period_ns * 1e-9 / 8)
