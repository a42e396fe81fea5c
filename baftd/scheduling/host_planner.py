"""Plan the copies of a rank whose state is in host memory."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from statistics import median

from baftd.scheduling.events import EventKind
from baftd.scheduling.foretell import clock_gaps
from baftd.scheduling.ladder import Option
from baftd.scheduling.pacing import BLOCK, RankPlan, RankStats, copy_plan, held_by, sure_bytes, timed_plan
from baftd.scheduling.profile import Basis
from baftd.scheduling.rank_planner import MIN_PLAN_STEPS, RankPlanner, Stall, TimedStep
from baftd.scheduling.records import RankSetup, StepRecord
from baftd.scheduling.timeline import Step

__all__ = ["HostRankPlanner"]

INITIAL_WINDOW_FRACTION, MAX_WINDOW_FRACTION, MIN_WINDOW_FRACTION = 0.4, 0.95, 0.1
"""Initial, maximum and minimum fraction of the window time that a plan may use."""
FRACTION_INCREMENT, FRACTION_BACKOFF = 0.05, 0.85
"""The usable fraction grows by the first value after each step with normal windows. It is multiplied by the second when
a snapshot that should have fit in the windows is unfinished at the staging barrier.
"""
REPLAN_RISE, REPLAN_FALL = 0.1, 0.2
"""A plan is replaced when the fraction it needs rises by the first value or falls by the second."""
MAX_MISPLACED = 0.05
"""Replan when more than this fraction of a snapshot is assigned to windows that no longer have time for it."""
RATE_MARGIN = 1.5
"""Factor by which the rate between windows exceeds the minimum that finishes at the staging barrier."""
MIN_BLOCKING_STEPS = 8
"""Consecutive blocking steps after which a rank is planned as blocking. A working gate is trusted sooner."""
COLD_SNAPSHOTS = 3
"""During the first snapshots, other threads still allocate and map slots. Their waits for a core are dropped once
they are the minority, which is when their slow copies stop counting too.
"""


class HostRankPlanner(RankPlanner):
    """Plans for a copy thread, and learns how much of its windows the rank can rely on."""

    on_device = False

    def __init__(self, setup: RankSetup) -> None:
        super().__init__(setup)
        self._fraction, self._max_fraction = INITIAL_WINDOW_FRACTION, MAX_WINDOW_FRACTION
        self._planned_fraction = 0.0
        self._basis: Basis | None = None
        """The measurements from which the current plan was made."""
        self._boundary_ns = 0
        """Duration of the boundary that began the next period to be reported."""

    def add(self, record: StepRecord, trace: Step | None) -> TimedStep | None:
        """Record a step, timed from the start of its own boundary to the start of the next.

        A reported period ends with the boundary that starts the next snapshot. Leaving that stall in the control step
        would subtract it from the snapshot's cost instead of adding it.
        """
        opening = self._boundary_ns if record.step == self.latest_step + 1 else record.boundary_ns
        self._boundary_ns = record.boundary_ns
        return super().add(record._replace(period=max(1, record.period - record.boundary_ns + opening)), trace)

    def _add_step(self, record: StepRecord, trace: Step | None) -> TimedStep:
        seconds, stall = record.period * 1e-9, Stall.from_record(record)
        self._update_profile(record, trace, seconds, record.stride)
        if trace is not None:
            self.profile.add_barrier(trace, stall.barrier)
            usable = self.profile.usable()
            if trace.windows and usable and usable[-1] >= 0.9 * median(usable):
                self._fraction = min(self._max_fraction, self._fraction + FRACTION_INCREMENT)
                self._max_fraction = min(MAX_WINDOW_FRACTION, self._max_fraction + FRACTION_INCREMENT / 16)
        if record.cores and (trace is not None or not record.copied):
            copying = sum(span.end - span.begin for span in trace.copying) if trace is not None else 0.0
            self._cpu_loads.append((record.cpu_ns * 1e-9 - copying) / (seconds * record.cores))
        if record.copied:
            self._core_waits.add(record.step, record.core_wait_ns * 1e-9)
            if self.snapshots == 2 * COLD_SNAPSHOTS + 1:
                self._core_waits.keep_latest(COLD_SNAPSHOTS + 1)
        if record.copied and (size := record.in_windows + record.outside + record.at_fence):
            self._sizes.add(record.step, size)
        if record.copied and self._plan_active and self.plan is not None:
            self._barrier_waits.append(stall.barrier)
            if not self.plan.outside and record.at_fence > self.plan.left + max(BLOCK, size // 100):
                self._max_fraction = self._fraction = max(MIN_WINDOW_FRACTION, FRACTION_BACKOFF * self._fraction)
        return TimedStep(record.step, record.begun * 1e-9, seconds, sum(stall), record.copied, trace, record.stride)

    def capacity(self, stats: RankStats) -> int:
        """Return the bytes that reliably fit in one step's windows."""
        return sure_bytes(stats, self._fraction)

    def stats(self, ranks: Iterable[RankPlanner]) -> RankStats:
        """See `RankPlanner.stats`."""
        profile = self.profile
        return replace(
            super().stats(ranks),
            spend=self._fraction,
            hurry=RATE_MARGIN,
            # A copy that ends before the first window would never correct a rate that was measured on cold pages.
            rate=max(profile.rate(EventKind.COPY_INSIDE), profile.rate(EventKind.COPY_OUTSIDE)),
            rate_outside=profile.rate(EventKind.COPY_OUTSIDE),
            blocking_wait=profile.fence_seconds if self._blocking_steps >= MIN_BLOCKING_STEPS else None,
        )

    def _replacement(self, option: Option, stats: RankStats, step: int) -> RankPlan | None:
        plan, setup, basis = option.plan, self.setup, self.profile.basis()
        observed = self.profile.has_operations or self.profile.has_stage_waits
        if setup.schedule is not None and not observed and not plan.blocking:
            # The copy must be complete at the first update, so only the gaps of the first step can be used.
            gaps = clock_gaps(setup.schedule, setup.place, stats.step / stats.stride, setup.idle)
            plan = replace(plan, timed=timed_plan(gaps, setup.nbytes, stats.inside, INITIAL_WINDOW_FRACTION))
        drifted = self._basis is not None and (self._basis.drifted(basis) or self._is_misplaced(stats))
        planned_for = (plan.rung, bool(plan.timed), self._early_trace is None)
        if not drifted and planned_for == self._planned_for and self.plan is not None:
            increase = option.spend - self._planned_fraction
            too_small = increase > REPLAN_RISE or plan.outside > 1.25 * self.plan.outside
            too_large = increase < -REPLAN_FALL or plan.outside < 0.5 * self.plan.outside
            if not too_small and not (too_large and step - self._planned_at >= MIN_PLAN_STEPS):
                return None
        if drifted:  # The limit and the waits of other strategies were learned for different windows.
            self._max_fraction = MAX_WINDOW_FRACTION
            self._shortfall = {rung: entry for rung, entry in self._shortfall.items() if rung == option.rung}
        self._basis, self._planned_for, self._planned_fraction = basis, planned_for, option.spend
        # What the last window leaves would be copied while training waits, so it may take the whole snapshot.
        last = max((index for index, limit in enumerate(plan.windows) if limit), default=-1)
        limits = (max(limit, stats.bytes) if index == last else limit for index, limit in enumerate(plan.windows))
        return replace(plan, windows=tuple(limits))

    def _is_misplaced(self, stats: RankStats) -> bool:
        """Return True if time has moved between windows, so that a new plan with the same fraction would copy more."""
        if self.plan is None:
            return False
        new_plan = copy_plan(stats, self._planned_fraction)
        return held_by(new_plan, stats) - held_by(self.plan, stats) > MAX_MISPLACED * stats.bytes
