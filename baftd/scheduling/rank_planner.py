"""Track one rank's measurements and keep its copy plan up to date.

`RankPlanner` holds what all ranks share. `host_planner.py` and `device_planner.py` implement it for CPU threads and for
accelerators.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Iterable
from dataclasses import replace
from statistics import fmean, median, median_low
from typing import ClassVar, NamedTuple

from baftd.scheduling.events import EventKind
from baftd.scheduling.foretell import cap_windows, predict_timeline
from baftd.scheduling.ladder import RUNGS, Option
from baftd.scheduling.operations import GapKind, StageTimes
from baftd.scheduling.pacing import RankPlan, RankStats
from baftd.scheduling.profile import WAKE, Profile
from baftd.scheduling.reasons import rank_reason
from baftd.scheduling.recent import Recent
from baftd.scheduling.records import RankSetup, RankSummary, StepRecord
from baftd.scheduling.steady import Hysteresis
from baftd.scheduling.timeline import Step

__all__ = ["MIN_PLAN_STEPS", "RankPlanner", "Stall", "TimedStep"]

MIN_PLAN_STEPS = 128
"""Steps for which a plan is kept although a smaller one would do, so that noise does not cause constant replanning."""
SHORTFALL_STEPS = 128
"""Number of steps for which a strategy's unplanned barrier wait is remembered."""
_MODELED_STEPS = 2
"""Number of initial steps whose windows are capped by the schedule model."""
_STEPS_WITHOUT_EVENTS = 16
"""A rank that reports no events for this many steps is planned as having no windows."""


class Stall(NamedTuple):
    """The seconds that a step lost at its boundary and at its staging barrier."""

    boundary: float
    barrier: float

    @classmethod
    def from_record(cls, record: StepRecord) -> Stall:
        """Split a record's total stall."""
        return cls(max(0, record.held_ns - record.fence_ns) * 1e-9, record.fence_ns * 1e-9)


class TimedStep(NamedTuple):
    """One rank's step, as input for cost estimation. `begun` is in CLOCK_MONOTONIC seconds."""

    step: int
    begun: float
    seconds: float
    stall: float
    copied: bool
    trace: Step | None = None
    stride: int = 1


class RankPlanner(ABC):
    """The measurements and the copy plan of one rank."""

    on_device: ClassVar[bool]

    def __init__(self, setup: RankSetup) -> None:
        self.setup = setup
        self.profile = Profile(setup.rank)
        self.latest_step = -1
        self.snapshots = 0
        self.option: Option | None = None
        """The current strategy, priced with the latest measurements."""
        self.plan: RankPlan | None = None
        self.strategy_level = Hysteresis(0)
        self._planned_for: tuple[object, ...] = ()
        """Inputs of the plan. A change in any of them triggers replanning."""
        self._planned_at = 0
        self._reported_generation = self._previous_generation = 0
        """The plan generation in the latest record, and in the latest one before the current plan was made."""
        self._plan_active = False
        self._blocking_steps = 0
        self._barrier_waits: deque[float] = deque(maxlen=17)
        """Barrier waits under the current plan, in seconds."""
        self._shortfall: dict[str, tuple[float, int]] = {}
        """For each copy strategy, the unplanned barrier wait in seconds and the step at which it was measured."""
        self._sizes: Recent[int] = Recent(17)
        """Bytes that recent snapshots had to process."""
        self._early_trace: Step | None = None
        self._cpu_loads: deque[float] = deque(maxlen=17)
        self._core_waits: Recent[float] = Recent(17)

    # ------------------------------------------------------------ inputs

    def register(self, setup: RankSetup) -> None:
        """Accept a new registration with the same pipeline schedule, keeping the profile."""
        self.setup = setup
        self._shortfall.clear()
        self._sizes = Recent(17)
        self._planned_for = ()  # The rank discards its plan when it registers.

    def add(self, record: StepRecord, trace: Step | None) -> TimedStep | None:
        """Record a validated step. Return the step whose timing is complete now, if any."""
        self.latest_step = record.step
        self._blocking_steps = self._blocking_steps + 1 if record.blocking else 0
        if record.apart:
            return None
        self._reported_generation = record.plan
        self._plan_active |= record.plan != self._previous_generation
        self.snapshots += record.copied
        return self._add_step(record, trace)

    @abstractmethod
    def _add_step(self, record: StepRecord, trace: Step | None) -> TimedStep | None:
        """Record a training step. See `add`."""

    def _update_profile(
        self, record: StepRecord, trace: Step | None, seconds: float, stride: int, *, queued: bool = False
    ) -> None:
        """Record a step. `seconds` is the time of `stride` steps, and may come from the previous record."""
        stall = Stall.from_record(record)
        self.profile.add(
            seconds,
            copied=record.copied,
            in_windows=record.in_windows,
            outside=record.outside,
            at_fence=record.at_fence,
            fence=stall.barrier,
            held=stall.boundary,
            queued=queued,
            overruns=record.overruns,
            stride=stride,
        )
        if trace is not None:
            self.profile.look(trace, record.copied)
            self._early_trace = trace if self.profile.looked_at <= _MODELED_STEPS else None

    # ------------------------------------------------------------ queries

    @property
    def is_measured(self) -> bool:
        """Return True if enough is known to choose a strategy."""
        return bool(self.profile.looked_at) or self.profile.taken >= _STEPS_WITHOUT_EVENTS

    @property
    def snapshot_bytes(self) -> int:
        """Return the bytes that a snapshot processes. Unchanged tensors make this less than the registered size."""
        return min(self.setup.nbytes, int(median(self._sizes))) if self._sizes else self.setup.nbytes

    @property
    def cpu_load(self) -> float:
        """Return the fraction of its cores that the rank uses for training. It is 1 until the rank reports it."""
        return median(self._cpu_loads) if self._cpu_loads else 1.0

    @property
    def core_wait(self) -> float:
        """Return the seconds for which the training thread waits for a core in a step with a snapshot."""
        return median_low(self._core_waits or [0.0])

    @property
    def report_delay(self) -> int:
        """Return the steps by which the rank's host can be ahead of its latest record."""
        return 0

    @property
    def stall_error(self) -> float:
        """Return the uncertainty of the stall, in seconds, that must not lengthen the interval."""
        return 0.0

    def link_wait(self, interval: int) -> float:
        """Return the seconds per snapshot that the rank must wait for its device's link at `interval`."""
        return 0.0

    def cost_at(self, interval: int) -> float:
        """Return the seconds that a snapshot costs at `interval`."""
        return self.option.cost if self.option is not None else 0.0

    def stall_at(self, interval: int) -> Stall:
        """Return the median stall per snapshot at `interval`."""
        fence = self.profile.fence_seconds
        return Stall(self.profile.held_seconds - fence, fence)

    @abstractmethod
    def capacity(self, stats: RankStats) -> int:
        """Return the bytes per step that the rank can copy at almost no cost."""

    def summary(self, interval: int) -> RankSummary:
        """Return the rank's figures for status output."""
        profile, stall = self.profile, self.stall_at(interval)
        inside, outside, at_fence = profile.bytes()
        return RankSummary(
            rank=self.setup.rank,
            rung=self.plan.rung if self.plan is not None else "",
            bytes=self.setup.nbytes,
            window_seconds=profile.window_seconds,
            in_windows=inside,
            outside=outside,
            at_fence=at_fence,
            fence_seconds=stall.barrier,
            held_seconds=sum(stall),
            overruns=profile.overruns,
            copy_rate=profile.link_rate or profile.rate(EventKind.COPY_INSIDE) or profile.rate(EventKind.COPY_OUTSIDE),
            staged=self.plan.staged if self.plan is not None else 0,
        )

    def stats(self, ranks: Iterable[RankPlanner]) -> RankStats:
        """Return the measurements to plan from. `ranks` are all ranks of the node."""
        profile = self.profile
        windows, usable = profile.windows(), profile.usable()
        if (modeled := self._modeled_windows(ranks)) is not None:
            windows, usable = modeled, (sum(one - WAKE for one in modeled if one > WAKE),)
        return RankStats(
            rank=self.setup.rank,
            bytes=self.snapshot_bytes,
            step=profile.step_seconds,
            windows=windows,
            usable=usable,
            held=profile.held,
            short=tuple((rung, seconds) for rung, (seconds, _) in self._shortfall.items()),
            held_bytes=self.setup.held_bytes,
            rung=self.plan.rung if self.plan is not None else "",
            rate_fence=profile.rate(EventKind.COPY_FENCE),
            barrier=profile.barrier_seconds,
            stride=profile.stride,
        )

    def _modeled_windows(self, ranks: Iterable[RankPlanner]) -> tuple[float, ...] | None:
        """Return the windows of an early step, capped at the gaps that the schedule model predicts."""
        trace, schedule = self._early_trace, self.setup.schedule
        if trace is None or schedule is None:
            return None
        stages: dict[int, StageTimes] = {}
        for other in ranks:
            if other.setup.schedule == schedule:
                stages.update(other.profile.stage_times())
        barrier = any(window.gap == GapKind.COLLECTIVE for window in trace.windows)
        timeline = predict_timeline(schedule, stages, barrier)
        return cap_windows(trace, timeline, self.setup.place) if timeline is not None else None

    # ------------------------------------------------------------ planning

    def set_initial_plan(self) -> bool:
        """Give an unmeasured rank with a schedule a plan that uses all windows. Return True if a plan was set."""
        if self.plan is not None or self.setup.schedule is None:
            return False
        self.plan = RankPlan(why="No measurements yet: copying in all available windows.")
        return True

    def update_shortfall(self) -> None:
        """Record the unplanned barrier wait under the current strategy, and expire those of other strategies."""
        step, option, waits = self.latest_step, self.option, sorted(self._barrier_waits)
        if option is not None and len(waits) >= 3:
            # A median would hide waits that only some snapshots have. The longest two may be first uses of a slot.
            wait = fmean(waits[:-2]) if len(waits) > 4 else median(waits)
            self._shortfall[option.rung] = (max(0.0, wait - option.planned), step)
        elif option is not None and option.rung in self._shortfall:
            # At a long interval, the entry would expire before a new plan has enough snapshots to replace it.
            self._shortfall[option.rung] = (self._shortfall[option.rung][0], step)
        self._shortfall = {rung: entry for rung, entry in self._shortfall.items() if step - entry[1] <= SHORTFALL_STEPS}

    def update_plan(self, option: Option, stats: RankStats, step: int) -> bool:
        """Adopt `option`, and its plan unless the current one is close enough. Return True if the plan changed."""
        plan = self._replacement(option, stats, step)
        self.option = option
        if plan is None:
            return False
        self.plan = replace(plan, why=rank_reason(option, stats))
        self.strategy_level.to(RUNGS.index(plan.rung), step)
        self._planned_at, self._previous_generation, self._plan_active = step, self._reported_generation, False
        self._barrier_waits.clear()
        return True

    @abstractmethod
    def _replacement(self, option: Option, stats: RankStats, step: int) -> RankPlan | None:
        """Return the plan that implements `option`, or None to keep the current one."""
