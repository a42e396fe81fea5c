"""Plan a job's snapshots on one node from measured steps. Deterministic, with no clock and no I/O.

    governor = Governor(fixed, budget, probe)
    governor.declare(setup)         register a rank and its snapshot size, or update it
    governor.cadence(every, ...)    set the job-wide snapshot schedule
    governor.add(record)            record one step of one rank
    governor.decide()               return a Decision (plans and a proposed interval), or None if nothing changed

A rank's windows determine how it copies (`rank_planner.py`). The governor keeps the resulting cost (`cost/`)
within the budget by spacing out snapshots and replication. It backs off immediately when costs rise, and recovers only
after a delay when they fall (`steady.py`), so that noise does not make decisions oscillate.

The public methods and `Decision` count the job's steps. Everything else counts periods between step boundaries, which
can hold several steps (`strides.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import hypot

from baftd.scheduling.cost.job import JobCosts, copy_seconds
from baftd.scheduling.cost.replication import replication_spacing
from baftd.scheduling.cost.rounds import ReplicationCostEstimator
from baftd.scheduling.device_planner import DeviceRankPlanner
from baftd.scheduling.events import unpack_events
from baftd.scheduling.host_planner import HostRankPlanner
from baftd.scheduling.interval import Interval, steps_for
from baftd.scheduling.ladder import HEADROOM, Budget, Choice, choose, job_step
from baftd.scheduling.overhead import Estimate
from baftd.scheduling.pacing import ASSUMED_RATE, NO_LIMIT, RankStats
from baftd.scheduling.profile import Profile
from baftd.scheduling.rank_planner import RankPlanner
from baftd.scheduling.reasons import job_reason
from baftd.scheduling.records import CpuUsage, Decision, OverheadBreakdown, RankSetup, RankSummary, StepRecord
from baftd.scheduling.steady import Hysteresis
from baftd.scheduling.strides import Strides
from baftd.scheduling.timeline import Step

__all__ = ["Decision", "Governor", "RankSetup", "RankSummary", "StepRecord"]

SETTLING_PROBE, SETTLING_STEPS = 8, 2048
"""Probe one step in the first value, for at most the second value of steps, while the overhead is within two standard
errors of the budget.
"""
HOST_SETTLING_PROBE, HOST_SETTLING_STEPS = 16, 8192
"""The same on hosts, where pairs only have to find what CPU readings miss, such as saturated memory bandwidth."""
HOST_PROBE_DELAY = 64
"""Steps before hosts are probed that often. An attempt that ends sooner would lose more work and learn nothing."""
EARLY_SNAPSHOTS = 256
"""During this many snapshots of an attempt, devices are probed densely until pairs have ruled out a large hidden cost,
such as that of a read which waits for the copy engine.
"""
EARLY_PAIRS, LARGE_HIDDEN_COST = 8, 0.05
"""The pairs that this takes at least, and that cost as a fraction of a step."""
MEASURED_ERROR = 0.02
"""An overhead counts as measured once pairs confirm it to within this fraction of the run time, or half of itself."""
MAX_PROBED_INTERVAL = 2
"""Largest interval at which every step takes a snapshot or directly follows one, so that probes are needed."""
BUDGET_TOLERANCE = 0.9
"""An interval is kept while the overhead is at most this fraction of the budget. Audits may use the rest."""
MIN_SHARE_OF_BASE = 0.25
"""Snapshots may always cost this fraction of what every step pays, up to half the budget. If that part alone exceeds
the budget, rarer snapshots would lose more work at each failure and hardly lower the total.
"""
MARGIN = 1.15
"""Safety factor on the cost that a shorter interval must accommodate."""
MAX_GROWTH, MIN_SNAPSHOTS = 4, 4
"""Maximum factor by which the interval grows at once, and the snapshots required before it grows again. Otherwise a few
slow snapshots could make the interval so long that it takes hours to recover.
"""
WARMUP_SNAPSHOTS, SHORT_WARMUP_SNAPSHOTS = 7, 3
"""Snapshots before the interval grows, and before an inherited one shrinks. The first use of each slot is slow, also
after a restart, and these snapshots must not be the majority.
"""
LARGE_LINK_WAIT = 0.25
"""If the measured link rate makes a snapshot stall for more than this fraction of a step, the interval grows at once to
what that stall needs.
"""
_MAX_PERIOD_NS = 7 * 86400 * 10**9
"""Longest period, in ns, that is accepted without further validation."""


class Governor:
    """Chooses each rank's copy plan, the job's snapshot interval and the time between replications.

    Not thread-safe. Each method runs in time proportional to its argument.
    """

    def __init__(self, fixed: Interval, budget: float, probe: int, min_replication_period: float = 0.0) -> None:
        """Create a governor with no ranks.

        Args:
            fixed: The interval configured by the user, which may be automatic.
            budget: Allowed overhead, as a fraction of the step time.
            probe: Skip one snapshot in this many to measure the overhead. 0 disables probes.
            min_replication_period: The configured minimum seconds between replications.
        """
        self._fixed = self._configured = fixed
        self._strides = Strides()
        self._budget = Budget(budget)
        self._probe = probe
        self._min_replication_period = min_replication_period
        self._ranks: dict[int, RankPlanner] = {}
        self._latest_steps: dict[int, int] = {}
        self._costs = JobCosts()
        self._interval = Hysteresis(fixed.steps or 1)
        self._snapshots_at_interval = 0
        self._every = 1
        """The interval that the coordinator published, in steps."""
        self._has_cadence = False
        self._minimum = (1, "")
        self._decision: Decision | None = None
        self._step_seconds = 0.0
        self._cost_error = 0.0
        """Standard error of the snapshot cost, in seconds."""
        self._is_compared = False
        """Whether that error comes from pairs of steps."""
        self._durable_bytes = self._trained_seconds = 0.0
        """Totals over all ranks."""
        self._inherited: dict[int, OverheadBreakdown] = {}
        """The previous attempt's overhead at its last interval."""
        self.refused = 0
        """Number of out-of-range values that were clipped."""

    # ------------------------------------------------------------ queries

    @property
    def decision(self) -> Decision | None:
        """Return the latest decision, with up-to-date figures."""
        return self._decision

    @property
    def estimate(self) -> Estimate | None:
        """Return the measured cost of one snapshot as a fraction of a step without one, or None with too few pairs."""
        estimate = self._costs.pairs.estimate()
        if estimate is None:
            return None
        return replace(estimate, value=estimate.value * self.stride, error=estimate.error * self.stride)

    @property
    def overhead(self) -> Estimate | None:
        """Return `estimate` amortized over the current interval, as a fraction of the run time."""
        estimate, steps = self.estimate, max(self._every, self.stride)
        if estimate is None:
            return None
        return replace(estimate, value=estimate.value / steps, error=estimate.error / steps)

    @property
    def stride(self) -> int:
        """Return the typical number of steps from one boundary to the next. No interval is effectively shorter."""
        return self._strides.typical

    @property
    def replication(self) -> ReplicationCostEstimator:
        """Return the estimator to which replication rounds are reported."""
        return self._costs.replication

    @property
    def report_delay(self) -> int:
        """Return the steps by which a host can be ahead of the latest record. It is 0 without accelerators."""
        return max((rank.report_delay for rank in self._ranks.values()), default=0) * self.stride

    @property
    def _on_device(self) -> bool:
        return any(rank.on_device for rank in self._ranks.values())

    @property
    def is_warming_up(self) -> bool:
        """Return True while too few snapshots were measured to choose an automatic interval."""
        quick = self._interval.level > 1 or self._link_interval() > 1
        return self._fixed.auto and self._snapshots < (SHORT_WARMUP_SNAPSHOTS if quick else WARMUP_SNAPSHOTS)

    @property
    def _snapshots(self) -> int:
        return max((rank.snapshots for rank in self._ranks.values()), default=0)

    @property
    def is_copy_bound(self) -> bool:
        """Return True if smaller snapshots would help.

        That is the case if snapshots exceed their budget at an interval of 1, or at the configured one, and at least
        half of their cost depends on their size.
        """
        if self._snapshots < WARMUP_SNAPSHOTS:
            return False
        step = self._step_seconds
        allowed = BUDGET_TOLERANCE * self._snapshot_budget(step).part * step * (self._fixed.fixed_steps(step) or 1)
        return any(
            rank.cost_at(1) > max(allowed, 2 * rank.profile.held)
            and rank.option is not None
            and rank.option.inside + rank.option.outside + rank.option.fence > rank.cost_at(1) / 2
            for rank in self._ranks.values()
        )

    def link_wait(self, interval: int) -> float:
        """Return the seconds per step that device ranks must wait for their links at `interval`."""
        periods = self._strides.periods(interval)
        return max((rank.link_wait(int(periods)) for rank in self._ranks.values()), default=0.0) / (
            periods * self.stride
        )

    def expected_overhead(self, interval: int) -> float:
        """Return the total overhead at `interval`, as a fraction of the run time."""
        return self.breakdown(interval).total

    def reported_overhead(self, interval: int) -> OverheadBreakdown:
        """Return `breakdown`, or the previous attempt's while the slow first snapshots of this one would distort it."""
        inherited = self._inherited.get(interval) if self._snapshots < WARMUP_SNAPSHOTS else None
        return inherited or self.breakdown(interval)

    def breakdown(self, interval: int, now: float | None = None) -> OverheadBreakdown:
        """Return the parts of the overhead at `interval`. See `ReplicationCostEstimator.round_cost` for `now`."""
        step, periods = self._step_seconds, self._strides.periods(interval)
        if step <= 0:
            return OverheadBreakdown()
        snapshots = max((rank.cost_at(int(periods)) for rank in self._ranks.values()), default=0.0) / (periods * step)
        base, error = self._base_overhead(step), self._cost_error / (periods * step)
        is_measured = self._is_compared and error <= max(MEASURED_ERROR, snapshots / 2)
        # A durable write counts as another copy of its bytes during computation.
        durable = self._costs.factors.outside * self._durable_bytes / ASSUMED_RATE / max(step, self._trained_seconds)
        cost = self.replication.round_cost(now)
        spacing = replication_spacing(cost.value, self._budget.planned, base + snapshots) if self._fixed.auto else 0.0
        period = max(spacing, self._min_replication_period, periods * step, self.replication.round_seconds(now))
        error = hypot(error, cost.error / period, durable)
        return OverheadBreakdown(snapshots, base, cost.value / period, error, spacing, durable, is_measured)

    def cpu_usage(self, interval: int) -> CpuUsage:
        """Return baftd's own CPU time at `interval`. A call or a copy counts for as long as it takes."""
        step = self._step_seconds
        periods = self._strides.periods(interval)
        background = self._costs.background
        if step <= 0:
            return CpuUsage()
        in_ranks = len(self._ranks) * background.io_thread.at(periods)
        for rank in self._ranks.values():
            if not rank.on_device:  # its stalls and copies are the device's
                copying = sum(copy_seconds([rank], max)) + rank.profile.fence_seconds
                in_ranks += rank.profile.base_stall + (rank.profile.held + copying) / periods
        return CpuUsage(background.daemon.at(periods) / step, in_ranks / step, self._costs.scarcity)

    def _base_overhead(self, step: float) -> float:
        """Return what every step pays, with or without a snapshot, as a fraction of `step` seconds."""
        stall = max((rank.profile.base_stall for rank in self._ranks.values()), default=0.0)
        return (stall + self._costs.step_cpu_cost) / step if step > 0 else 0.0

    def _snapshot_budget(self, step: float) -> Budget:
        """Return the budget that is left for snapshots. Replication takes at most half of what it finds."""
        part = self._budget.part
        if step <= 0:
            return self._budget
        base = self._base_overhead(step) / HEADROOM
        part = max(part - base, min(part / 2, MIN_SHARE_OF_BASE * base))
        shortest_period = max(
            self._min_replication_period, self._interval.level * step, self.replication.round_seconds()
        )
        return Budget(part - min(part / 2, self.replication.round_cost().value / shortest_period / HEADROOM))

    def profile(self, rank: int) -> Profile:
        """Return a rank's profile. Raise KeyError if the rank is not registered."""
        return self._ranks[rank].profile

    def capacity(self, rank: int) -> int | None:
        """Return the bytes that a rank can copy in one step's windows (0 without windows), or None if not measured.

        A device can copy until the staging barrier at almost no cost, so all of that time counts.
        """
        planner = self._ranks.get(rank)
        if planner is None or not planner.profile.looked_at:
            return None
        return planner.capacity(planner.stats(self._ranks.values()))

    def summary(self, rank: int, interval: int | None = None) -> RankSummary:
        """Return a rank's figures for status output. Raise KeyError if the rank is not registered.

        A device rank's stalls are those at `interval`, which defaults to the published one.
        """
        return self._ranks[rank].summary(int(self._strides.periods(interval or self._every)))

    # ------------------------------------------------------------ inputs

    def declare(self, setup: RankSetup) -> None:
        """Register a rank. Its profile is kept if the schedule, pipeline rank and kind of memory are unchanged."""
        known = self._ranks.get(setup.rank)
        if known is not None and _identity(known.setup) == _identity(setup):
            known.register(setup)
            return
        self.forget(setup.rank)
        self._ranks[setup.rank] = DeviceRankPlanner(setup) if setup.device else HostRankPlanner(setup)

    def forget(self, rank: int) -> None:
        """Unregister a rank."""
        self._ranks.pop(rank, None)
        self._latest_steps.pop(rank, None)
        self._costs.forget_rank(rank)

    def cadence(self, every: int, probe: int, from_step: int) -> None:
        """Set the interval published by the coordinator: this governor's own, or a longer one from another node.

        If nothing has been measured yet, the first one came from an earlier governor and becomes the starting point.
        """
        if max(1, every) != self._every:
            self._costs.record_interval_change(self._strides.number(from_step))
        self._every = max(1, every)
        if self._fixed.auto and not (self._has_cadence or any(rank.profile.taken for rank in self._ranks.values())):
            self._interval = Hysteresis(round(self._strides.periods(self._every)))
        self._has_cadence = True

    def set_minimum(self, steps: int, why: str) -> None:
        """Keep the interval at `steps` or more, whatever the budget allows. See `baftd.scheduling.turnaround`."""
        self._minimum = (steps, why)

    def inherit(self, previous: Governor) -> None:
        """Keep the previous attempt's overhead, and its slowdown, without which its interval would look too long."""
        self._costs.slowdown.correction = previous._costs.slowdown.correction
        interval, is_measured = max(previous._every, previous.stride), previous._snapshots >= WARMUP_SNAPSHOTS
        self._inherited = {interval: previous.breakdown(interval)} if is_measured else previous._inherited

    def add_durable_write(self, nbytes: int) -> None:
        """Record that one rank's snapshot of `nbytes` was written to the durable tier."""
        self._durable_bytes += nbytes

    def add(self, record: StepRecord) -> None:
        """Record one step of one rank.

        Ignores unknown ranks, steps that are not newer than the last one, and periods spent outside training. Other
        out-of-range values are clipped and counted in `refused`.

        Raises:
            FormatError: The period or its events are invalid. No state has changed.
        """
        rank = self._ranks.get(record.rank)
        if rank is None or record.step <= self._latest_steps.get(record.rank, -1):
            return
        trace = None
        if record.events or not 0 < record.period <= _MAX_PERIOD_NS:
            trace = Step.of(record.rank, record.step, record.begun, record.period, unpack_events(record.events))
            trace = trace.until_barrier() if record.stride > 1 else trace
        self._latest_steps[record.rank], before = record.step, self.stride
        self._strides.add(record.step, record.stride)
        self._trained_seconds += record.period * 1e-9
        stride = rank.profile.stride = self.stride
        if stride != before:
            self._rescale(before)
        if not record.apart:
            self._costs.background.add(record, len(self._ranks))
        timed = rank.add(self._clip(record)._replace(step=self._strides.number(record.step)), trace)
        if timed is not None:
            snapshot = self._costs.add(record.rank, timed, len(self._ranks), on_device=self._on_device, stride=stride)
            self._snapshots_at_interval += snapshot

    def _rescale(self, before: int) -> None:
        """Convert what is counted in periods after the typical stride has changed from `before`."""
        periods, level = self._strides.periods, self._interval.level
        if self._configured.steps:
            self._fixed = Interval(steps=int(periods(self._configured.steps)))
        # A snapshot at every boundary stays that until it proves too expensive. Longer intervals keep their steps.
        self._interval.level = self._fixed.steps or (1 if level == 1 else round(periods(level * before)))
        self._step_seconds *= self.stride / before
        self._costs.forget_pairs()
        for rank in self._ranks.values():
            rank.profile.stride = self.stride

    def _clip(self, record: StepRecord) -> StepRecord:
        clipped = {}
        for name in (
            "fence_ns",
            "held_ns",
            "boundary_ns",
            "core_wait_ns",
            "in_windows",
            "outside",
            "at_fence",
            "overruns",
            "unchanged",
        ):
            value, limit = getattr(record, name), record.period if name.endswith("_ns") else NO_LIMIT
            if not 0 <= value <= limit:
                clipped[name] = min(max(0, value), limit)
        if not record.apart:  # A registration can stall for longer than the period that follows it.
            self.refused += len(clipped)
        return record._replace(**clipped) if clipped else record

    # ------------------------------------------------------------ decisions

    def decide(self) -> Decision | None:
        """Return a new decision, or None if it is the same as the previous one."""
        ranks = self._ranks
        measured = {number: rank for number, rank in ranks.items() if rank.is_measured}
        changed = [number for number, rank in ranks.items() if number not in measured and rank.set_initial_plan()]
        if not measured:
            return self._make_decision(Choice(self._interval.level), {}, changed) if changed else None
        step = max(rank.latest_step for rank in measured.values())
        for rank in measured.values():
            rank.update_shortfall()
        stats = {number: rank.stats(ranks.values()) for number, rank in measured.items()}
        all_stats = list(stats.values())
        costs = self._costs.update(
            list(measured.values()), self._strides.periods(self._every), on_device=self._on_device
        )
        self._step_seconds = job_step([one.step for one in all_stats])
        budget = self._snapshot_budget(self._step_seconds)
        choice = choose(all_stats, budget, costs, self._fixed, self._interval.level)
        if not self._fixed.auto:
            self._interval.to(choice.interval, step)
        elif not self.is_warming_up:
            self._adjust_interval(choice, budget, step)
        keep = {number: stats[number].rung for number, rank in measured.items() if rank.strategy_level.wait(step)}
        choice = choose(all_stats, budget, costs, Interval(steps=self._interval.level), keep=keep)
        for number, rank in measured.items():
            if rank.update_plan(choice.ranks[number], stats[number], step):
                changed.append(number)
        self._cost_error = self._costs.cost_error(choice.ranks[choice.slowest], choice.step, on_device=self._on_device)
        self._is_compared = self._costs.paired_error(choice.step, on_device=self._on_device) is not None
        self._costs.track_options({number: (stats[number].bytes, one) for number, one in choice.ranks.items()})
        return self._make_decision(choice, stats, changed)

    def _link_interval(self) -> int:
        """Return the interval that a large wait for a device's link needs, or 1 if there is no such wait."""
        needed = 1
        for rank in self._ranks.values():
            option, step = rank.option, rank.profile.step_seconds
            if option is not None and rank.link_wait(self._interval.level) > LARGE_LINK_WAIT * step:
                needed = max(needed, option.min_interval(step), steps_for(option.planned, self._budget.planned, step))
        return needed

    def _adjust_interval(self, choice: Choice, budget: Budget, step: int) -> None:
        """Lengthen the interval if the budget is exceeded, or shorten it after the hysteresis delay.

        A strategy that is predicted to be cheaper is tried first. The interval shrinks only once it has proved cheaper.
        """
        current = self._interval
        noise = 2 * max(rank.stall_error for rank in self._ranks.values())
        overhead = (choice.least - noise) / (current.level * choice.step) if choice.step > 0 else 0.0
        if choice.interval > current.level:
            may_grow = self._snapshots >= WARMUP_SNAPSHOTS and (
                current.level == 1 or self._snapshots_at_interval >= MIN_SNAPSHOTS
            )
            limit = max(MAX_GROWTH * current.level if may_grow else current.level, self._link_interval())
            if overhead > BUDGET_TOLERANCE * budget.part and limit > current.level:
                self._set_interval(min(choice.interval, limit), step)
        elif not current.wait(step):
            cost = max(choice.least, choice.present)
            shorter = max(choice.interval, steps_for(cost * MARGIN, budget.planned, choice.step))
            if shorter < current.level:
                self._set_interval(shorter, step)

    def _set_interval(self, interval: int, step: int) -> None:
        self._interval.to(interval, step)
        self._snapshots_at_interval = 0

    def _probe_period(self, interval: float, overhead: OverheadBreakdown) -> int:
        """Return N such that one snapshot in N is skipped to measure the overhead, or 0 for no probes."""
        if not self._fixed.auto or not self._probe or interval > MAX_PROBED_INTERVAL:
            return 0
        if self._on_device and not self._costs.slowdown.contradicted:
            return min(self._probe, SETTLING_PROBE) if self._needs_early_pairs() else self._probe
        if not self._on_device and all(rank.profile.taken < HOST_PROBE_DELAY for rank in self._ranks.values()):
            return self._probe
        if self._costs.slowdown.unexplained > 2 * self._costs.slowdown.error:
            return min(self._probe, SETTLING_PROBE)  # More pairs will confirm that excess or refute it.
        max_error = max(self._budget.part / 20, abs(self._budget.part - overhead.total) / 2)
        dense = SETTLING_PROBE if self._on_device else HOST_SETTLING_PROBE
        max_steps = SETTLING_STEPS if self._on_device else HOST_SETTLING_STEPS
        is_settling = overhead.error > max_error and self._costs.paired_steps < max_steps
        return min(self._probe, dense) if is_settling else self._probe

    def _needs_early_pairs(self) -> bool:
        """Return True at the start of an attempt, until pairs have shown whether a device has a large hidden cost."""
        slowdown = self._costs.slowdown
        may_be_large = slowdown.unexplained + 2 * slowdown.error > LARGE_HIDDEN_COST * self._step_seconds
        return self._snapshots < EARLY_SNAPSHOTS and (slowdown.pairs < EARLY_PAIRS or may_be_large)

    def _make_decision(self, choice: Choice, stats: Mapping[int, RankStats], changed: Sequence[int]) -> Decision | None:
        """Store the decision with current figures. Return it, or None if only the figures changed."""
        last = self._decision
        steps = self._configured.steps or self._interval.level * self.stride
        steps, why = self._minimum if self._minimum[0] > max(steps, self.stride) else (steps, "")
        overhead, interval = self.breakdown(max(steps, self._every)), self._strides.periods(max(steps, self._every))
        slowest = choice.slowest
        if last is not None and last.slowest in choice.ranks and choice.ranks[last.slowest].cost >= 0.9 * choice.cost:
            slowest = last.slowest  # Avoid alternating between ranks of similar cost.
        decision = self._decision = Decision(
            rung=choice.rung,
            interval=steps,
            probe=self._probe_period(interval, overhead),
            plans={number: rank.plan for number, rank in self._ranks.items() if rank.plan is not None},
            slowest=slowest,
            step_seconds=choice.step / self.stride,
            snapshot=choice.overhead(1) * self.stride,
            why=why or job_reason(choice, slowest, stats, interval, self._budget, self._fixed, self.overhead, overhead),
            changed=tuple(sorted(changed)),
        )
        if last is None or changed:
            return decision
        same = (last.rung, last.interval, last.probe, last.slowest) == (
            decision.rung, decision.interval, decision.probe, decision.slowest,
        )  # fmt: skip
        return None if same else decision


def _identity(setup: RankSetup) -> tuple[object, ...]:
    """Return the properties of a rank whose change invalidates its measurements."""
    return setup.schedule, setup.place, bool(setup.device)
