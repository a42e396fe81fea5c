"""Plan a job's snapshots on one node from measured steps. Deterministic, with no clock and no I/O.

    governor = Governor(fixed, budget, probe)
    governor.declare(setup)         register a rank and its snapshot size, or update it
    governor.cadence(every, ...)    set the job-wide snapshot schedule
    governor.add(record)            record one step of one rank
    governor.decide()               return a Decision (plans and a proposed interval), or None if nothing changed

The governor backs off immediately when costs rise, and recovers only after a delay when they fall (`steady.py`).
This hysteresis keeps noisy measurements from making decisions oscillate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import hypot
from statistics import median

from baftd.pipeline.costs import Belief, Paired, believe
from baftd.pipeline.events import EventKind, unpack_events
from baftd.pipeline.foretell import capped, clock_gaps, foretold
from baftd.pipeline.interference import Interference
from baftd.pipeline.interval import Interval, steps_for
from baftd.pipeline.ladder import RUNGS, Budget, Choice, Option, choose, job_step
from baftd.pipeline.operations import GapKind, Schedule, StageTimes
from baftd.pipeline.overhead import Estimate, OverheadEstimator
from baftd.pipeline.pacing import BLOCK, NO_LIMIT, RankFacts, RankPlan, copy_plan, held_by, sure_bytes, timed_plan
from baftd.pipeline.profile import WAKE, Basis, Profile
from baftd.pipeline.reasons import job_reason, rank_reason
from baftd.pipeline.records import Decision, RankSetup, RankSummary, StepRecord
from baftd.pipeline.steady import Steady
from baftd.pipeline.timeline import Step

__all__ = ["Decision", "Governor", "RankSetup", "RankSummary", "StepRecord"]

FIRST_SPEND, MOST_SPEND, LEAST_SPEND = 0.4, 0.95, 0.1
"""Initial, maximum and minimum fraction of the window time that a plan may use."""
MORE_SPEND, LESS_SPEND = 0.05, 0.85
"""The usable fraction grows by the first value after each step with normal windows. It is multiplied by the second when
a snapshot that should have fit in the windows is unfinished at the staging barrier.
"""
MORE, LESS, KEEP = 0.1, 0.2, 128
"""A plan is replaced when the fraction it needs rises by the first value or falls by the second. After a fall it is
still kept for the given number of steps, so that noise does not cause constant replanning.
"""
MISPLACED = 0.05
"""Replan when more than this fraction of a snapshot is assigned to windows that no longer have time for it."""
SAME = 0.25
"""Fraction of a snapshot that can move to another copy phase before paired-step measurements are discarded."""
LEAST_HURRY, MOST_HURRY = 1.25, 8.0
SETTLING_PROBE, SETTLING_STEPS = 8, 2048
"""Probe one step in the first value, for at most the second value of steps, while the snapshot cost is within two
standard errors of the budget.
"""
UNTOUCHED = 2
"""Largest interval at which every step takes a snapshot or directly follows one, so that probes are needed."""
OPEN_STEPS = 8
"""Maximum number of steps that wait for records from their remaining ranks."""
REMEMBERED = 128
"""Number of steps for which a strategy's unplanned barrier wait is remembered."""
TOLERATED = 0.95
"""An interval is kept while the overhead is at most this fraction of the budget."""
MARGIN = 1.15
"""Safety factor on the cost that a shorter interval must accommodate."""
LONGER, SHOWN = 4, 4
"""Maximum factor by which the interval grows at once, and the snapshots required before it grows again. Otherwise a few
slow snapshots could make the interval so long that it takes hours to recover.
"""
MISSES, GOOD = 2, 64
"""Late snapshots (unfinished at the staging barrier) after which overlapped copying speeds up, and consecutive on-time
snapshots after which it slows down.
"""


@dataclass
class _Rank:
    """The governor's state for one rank."""

    setup: RankSetup
    profile: Profile
    newest: int = -1
    spend: float = FIRST_SPEND
    ceiling: float = MOST_SPEND
    hurry: float = LEAST_HURRY
    missed: int = 0
    good: int = 0
    """Overlapped snapshots that were late, and consecutive snapshots that were done, at the staging barrier."""
    option: Option | None = None
    plan: RankPlan | None = None
    """The latest plan. `basis` holds the measurements it was made from."""
    basis: Basis | None = None
    planned_for: tuple[object, ...] = ()
    """Other inputs of the plan. A change in any of them triggers replanning."""
    planned_at: int = 0
    before: int = 0
    """Plan generation that the rank reported when the plan was made. Any other generation means the new plan is
    active.
    """
    seen: int = 0
    in_force: bool = False
    fences: deque[float] = field(default_factory=lambda: deque(maxlen=9))
    """Barrier waits under the current plan, in seconds."""
    short: dict[str, tuple[float, int]] = field(default_factory=dict)
    """For each copy strategy, the unplanned barrier wait in seconds and the step at which it was measured."""
    rung: Steady = field(default_factory=lambda: Steady(0))
    last: Step | None = None


@dataclass
class _Open:
    """A step that not all ranks have reported yet."""

    ranks: set[int] = field(default_factory=set)
    seconds: float = 0.0
    copied: int = 0
    looked_at: list[Step] = field(default_factory=list)


class Governor:
    """Chooses each rank's copy plan and the job's snapshot interval.

    Not thread-safe. Each method runs in time proportional to its argument.
    """

    def __init__(self, fixed: Interval, budget: float, probe: int) -> None:
        """Create a governor with no ranks.

        Args:
            fixed: The interval configured by the user, which may be automatic.
            budget: Allowed overhead, as a fraction of the step time.
            probe: Skip one snapshot in this many to measure the overhead. 0 disables probes.
        """
        self._fixed = fixed
        self._budget = Budget(budget)
        self._probe = probe
        self._ranks: dict[int, _Rank] = {}
        self._open: dict[int, _Open] = {}
        self._pairs = OverheadEstimator()
        self._interference = Interference()
        self._guess = Belief()
        self._guessed = 0
        """Step at which the prior was set."""
        self._shown = 0
        """Snapshots taken at the current interval."""
        self._paired_for: dict[int, tuple[int, Option]] = {}
        """Each rank's snapshot size and copy option when pairing started."""
        self._interval = Steady(fixed.steps or 1)
        self._first = self._newest = -1
        self._every = 1
        self._decision: Decision | None = None
        self._uncertain = 1.0
        """Standard error of the snapshot cost, as a fraction of the step time."""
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
        return self._pairs.estimate()

    @property
    def overhead(self) -> Estimate | None:
        """Return `estimate` amortized over the current interval, as a fraction of the run time."""
        estimate = self.estimate
        if estimate is None:
            return None
        return replace(estimate, value=estimate.value / self._every, error=estimate.error / self._every)

    def profile(self, rank: int) -> Profile:
        """Return a rank's profile. Raise KeyError if the rank is not registered."""
        return self._ranks[rank].profile

    def capacity(self, rank: int) -> int | None:
        """Return the bytes that a rank can copy in one step's windows (0 without windows), or None if not measured."""
        state = self._ranks.get(rank)
        if state is None or not state.profile.looked_at:
            return None
        return sure_bytes(self._facts(state), state.spend)

    def summary(self, rank: int) -> RankSummary:
        """Return a rank's figures for status output. Raise KeyError if the rank is not registered."""
        state = self._ranks[rank]
        profile = state.profile
        inside, outside, at_fence = profile.bytes()
        return RankSummary(
            rank=rank,
            rung=state.plan.rung if state.plan is not None else "",
            bytes=state.setup.nbytes,
            window_seconds=profile.window_seconds,
            in_windows=inside,
            outside=outside,
            at_fence=at_fence,
            fence_seconds=profile.fence_seconds,
            held_seconds=profile.held_seconds,
            overruns=profile.overruns,
            copy_rate=profile.rate(EventKind.COPY_INSIDE),
        )

    # ------------------------------------------------------------ inputs

    def declare(self, setup: RankSetup) -> None:
        """Register a rank. An existing profile is kept if the schedule and pipeline rank are unchanged."""
        state = self._ranks.get(setup.rank)
        if state is not None and state.setup.schedule == setup.schedule and state.setup.place == setup.place:
            state.setup = setup
            state.short.clear()
            return
        self._interference.forget(setup.rank)
        self._ranks[setup.rank] = _Rank(setup, Profile(setup.rank))
        self._open.clear()

    def forget(self, rank: int) -> None:
        """Unregister a rank."""
        self._ranks.pop(rank, None)
        self._interference.forget(rank)
        self._open.clear()

    def cadence(self, every: int, probe: int, from_step: int) -> None:
        """Set the interval published by the coordinator: this governor's own, or a longer one from another node.

        If nothing has been measured yet, the interval came from an earlier governor and becomes the starting point.
        """
        self._every = max(1, every)
        if self._fixed.auto and not any(state.profile.taken for state in self._ranks.values()):
            self._interval = Steady(self._every)

    def add(self, record: StepRecord) -> None:
        """Record one step of one rank.

        Ignores unknown ranks, steps that are not newer than the last one, and periods spent outside training. Other
        out-of-range values are clipped and counted in `refused`.

        Raises:
            FormatError: The period or its events are invalid. No state has changed.
        """
        state = self._ranks.get(record.rank)
        if state is None or record.step <= state.newest:
            return
        trace = None
        if record.events or not 0 < record.period <= _LONGEST:
            trace = Step.of(record.rank, record.step, record.begun, record.period, unpack_events(record.events))
        state.newest = record.step
        if record.apart:
            return
        period = record.period
        fence = self._clip(record.fence_ns, period)
        held = self._clip(record.held_ns, period)
        inside, outside, at_fence = (
            self._clip(count, NO_LIMIT) for count in (record.in_windows, record.outside, record.at_fence)
        )
        seconds = period * 1e-9
        state.profile.add(
            seconds,
            copied=record.copied,
            in_windows=inside,
            outside=outside,
            at_fence=at_fence,
            fence=fence * 1e-9,
            held=max(0, held - fence) * 1e-9,
            overruns=self._clip(record.overruns, NO_LIMIT),
        )
        if trace is not None:
            state.profile.look(trace, record.copied)
            state.last = trace if state.profile.looked_at <= _MODELLED else None
            self._learn_windows(state, trace)
        state.seen = record.plan
        if record.plan != state.before:
            state.in_force = True
        if record.copied and state.in_force and state.plan is not None:
            self._learn_plan(state, state.plan, at_fence, fence * 1e-9)
        self._gather(record, seconds, trace)

    def _clip(self, value: int, most: int) -> int:
        if 0 <= value <= most:
            return value
        self.refused += 1
        return min(max(0, value), most)

    def _learn_windows(self, known: _Rank, step: Step) -> None:
        """Increase the usable window fraction slightly if this step's windows had their normal length."""
        usable = known.profile.usable()
        if step.windows and usable and usable[-1] >= 0.9 * median(usable):
            known.spend = min(known.ceiling, known.spend + MORE_SPEND)
            known.ceiling = min(MOST_SPEND, known.ceiling + MORE_SPEND / 16)

    def _learn_plan(self, known: _Rank, plan: RankPlan, at_fence: int, fence: float) -> None:
        """Adapt the window fraction or the overlap speedup to whether a snapshot finished as planned."""
        known.fences.append(fence)
        if at_fence <= plan.left + max(BLOCK, known.setup.nbytes // 100):
            known.good += 1
            if known.good >= GOOD:
                known.hurry, known.missed, known.good = max(LEAST_HURRY, known.hurry / 1.25), 0, 0
            return
        known.good = 0
        if plan.outside:
            known.missed += 1
            if known.missed >= MISSES:
                known.hurry, known.missed = min(MOST_HURRY, known.hurry * 1.25), 0
        else:
            known.ceiling = max(LEAST_SPEND, LESS_SPEND * min(known.spend, known.ceiling))
            known.spend = min(known.spend, known.ceiling)

    def _gather(self, record: StepRecord, seconds: float, looked_at: Step | None) -> None:
        """Collect a step's records, and pass the step to the estimators once all ranks have reported it."""
        if record.step <= self._newest:
            return
        pending = self._open.setdefault(record.step, _Open())
        pending.ranks.add(record.rank)
        pending.seconds += seconds
        pending.copied += record.copied
        if looked_at is not None:
            pending.looked_at.append(looked_at)
        if len(pending.ranks) < len(self._ranks):
            if len(self._open) > OPEN_STEPS:
                del self._open[min(self._open)]
            return
        self._newest = record.step
        if self._first < 0:
            self._first = record.step
        for older in [step for step in self._open if step <= record.step]:
            del self._open[older]
        count = len(pending.ranks)
        self._shown += pending.copied > 0
        if pending.copied in (0, count):
            self._pairs.add(record.step, pending.seconds / count, pending.copied > 0)
        if len(pending.looked_at) == count:
            self._interference.add(pending.looked_at)

    # ------------------------------------------------------------ decisions

    def decide(self) -> Decision | None:
        """Return a new decision, or None if it is the same as the previous one."""
        measured = [state for state in self._ranks.values() if state.profile.looked_at or state.profile.taken >= _BLIND]
        changed = [state.setup.rank for state in self._ranks.values() if state not in measured and self._begin(state)]
        if not measured:
            return self._say(Choice(self._interval.level), {}, changed) if changed else None
        step = max(state.newest for state in measured)
        for state in measured:
            self._note_short(state)
        stats = {state.setup.rank: self._facts(state) for state in measured}
        all_stats = list(stats.values())
        estimate = self._believe(measured)
        choice = choose(all_stats, self._budget, estimate.costs, self._fixed, self._interval.level)
        if self._fixed.auto:
            self._settle(choice, step)
        else:
            self._interval.to(choice.interval, step)
        keep = {
            state.setup.rank: state.plan.rung for state in measured if state.plan is not None and state.rung.wait(step)
        }
        choice = choose(all_stats, self._budget, estimate.costs, Interval(steps=self._interval.level), keep=keep)
        for state in measured:
            rank = state.setup.rank
            if self._take(state, choice.ranks[rank], stats[rank], step):
                changed.append(rank)
        self._uncertain = max(
            hypot(estimate.inside_error * option.inside, estimate.outside_error * option.outside, estimate.fixed_error)
            for option in choice.ranks.values()
        ) / max(choice.step, 1e-9)
        self._pair_anew(
            {state.setup.rank: (state.setup.nbytes, state.option) for state in measured if state.option}, estimate
        )
        return self._say(choice, stats, changed)

    def _pair_anew(self, copying: dict[int, tuple[int, Option]], belief: Belief) -> None:
        """Restart pairing if a snapshot's size changed or a significant part of it moved to another copy phase.

        A strategy change that moves little data does not invalidate the measurements.
        """
        before = self._paired_for
        if copying.keys() == before.keys() and not any(
            nbytes != before[rank][0] or option.elsewhere(before[rank][1]) > SAME
            for rank, (nbytes, option) in copying.items()
        ):
            return
        if before:
            self._guess = belief.carried()
            self._guessed = self._first = self._newest
        self._paired_for = copying
        self._pairs.forget()

    def _begin(self, known: _Rank) -> bool:
        """Give an unmeasured rank with a schedule a plan that uses all windows. Return True if a plan was set."""
        if known.plan is not None or known.setup.schedule is None:
            return False
        known.plan = RankPlan(why="No measurements yet: copying in all available windows.")
        return True

    def _note_short(self, known: _Rank) -> None:
        """Record the unplanned barrier wait under the current strategy, and expire old entries."""
        step = known.newest
        for rung in [rung for rung, (_, seen) in known.short.items() if step - seen > REMEMBERED]:
            del known.short[rung]
        if known.option is not None and len(known.fences) >= 3:
            known.short[known.option.rung] = (max(0.0, median(known.fences) - known.option.planned), step)

    def _facts(self, known: _Rank) -> RankFacts:
        profile, setup = known.profile, known.setup
        windows, usable = profile.windows(), profile.usable()
        if known.last is not None and setup.schedule is not None:
            modeled = self._modelled(known, setup.schedule, known.last)
            if modeled is not None:
                windows = modeled
                usable = (sum(one - WAKE for one in modeled if one > WAKE),)
        return RankFacts(
            rank=setup.rank,
            bytes=setup.nbytes,
            step=profile.step_seconds,
            windows=windows,
            usable=usable,
            spend=known.spend,
            hurry=known.hurry,
            rate=profile.rate(EventKind.COPY_INSIDE),
            rate_outside=profile.rate(EventKind.COPY_OUTSIDE),
            rate_fence=profile.rate(EventKind.COPY_FENCE),
            held=profile.held,
            short=tuple((rung, seconds) for rung, (seconds, _) in known.short.items()),
            held_bytes=setup.held_bytes,
            rung=known.plan.rung if known.plan is not None else "",
            device_free=setup.device_free,
            device_rate=setup.device_rate,
        )

    def _modelled(self, known: _Rank, schedule: Schedule, last: Step) -> tuple[float, ...] | None:
        """Return the windows of an early step, capped at the gaps that the schedule model predicts."""
        stages: dict[int, StageTimes] = {}
        for other in self._ranks.values():
            if other.setup.schedule == schedule:
                stages.update(other.profile.stage_times())
        barrier = any(window.gap == GapKind.COLLECTIVE for window in last.windows)
        timeline = foretold(schedule, stages, barrier)
        return capped(last, timeline, known.setup.place) if timeline is not None else None

    def _believe(self, measured: Sequence[_Rank]) -> Belief:
        """Estimate the cost of one second of copying from all measurements."""
        profiles = [state.profile for state in measured]
        step = job_step([profile.step_seconds for profile in profiles])
        inside, outside = (
            sum(profile.copying(kind) for profile in profiles) / len(profiles)
            for kind in (EventKind.COPY_INSIDE, EventKind.COPY_OUTSIDE)
        )
        estimate = self._pairs.estimate()
        paired = None
        if estimate is not None and inside + outside > 0:
            stall = max(profile.held + profile.fence_seconds for profile in profiles)
            paired = Paired(estimate.value * step - stall, estimate.error * step, inside, outside)
        costs = self._interference
        prior = self._guess.faded(self._newest - self._guessed)
        return believe(prior, costs.cost(EventKind.COPY_INSIDE), costs.cost(EventKind.COPY_OUTSIDE), paired, step)

    def _settle(self, choice: Choice, step: int) -> None:
        """Lengthen the interval if the budget is exceeded, or shorten it after the hysteresis delay.

        A strategy that is predicted to be cheaper is tried first. The interval shrinks only once it has proved cheaper.
        """
        current = self._interval
        overhead = choice.least / (current.level * choice.step) if choice.step > 0 else 0.0
        if choice.interval > current.level:
            if overhead > TOLERATED * self._budget.part and (current.level == 1 or self._shown >= SHOWN):
                self._to_interval(min(choice.interval, LONGER * current.level), step)
        elif not current.wait(step):
            cost = max(choice.least, choice.present)
            shorter = max(choice.interval, steps_for(cost * MARGIN, self._budget.planned, choice.step))
            if shorter < current.level:
                self._to_interval(shorter, step)

    def _to_interval(self, interval: int, step: int) -> None:
        self._interval.to(interval, step)
        self._shown = 0

    def _take(self, known: _Rank, option: Option, facts: RankFacts, step: int) -> bool:
        """Make `option` the rank's plan unless the current plan is close enough. Return True if the plan changed."""
        plan, basis = option.plan, known.profile.basis()
        setup = known.setup
        if setup.schedule is not None and not known.profile.has_operations:
            gaps = clock_gaps(setup.schedule, setup.place, facts.step, setup.idle)
            plan = replace(plan, timed=timed_plan(gaps, setup.nbytes, facts.inside, FIRST_SPEND))
        drifted = known.basis is not None and (known.basis.drifted(basis) or self._misplaced(known, facts))
        planned_for = (plan.rung, facts.hurry, setup.nbytes, bool(plan.timed), setup.idle, known.last is None)
        unchanged = not drifted and planned_for == known.planned_for
        if unchanged and known.option is not None:
            increase = option.spend - known.option.spend
            if -LESS <= increase <= MORE or (increase < 0 and step - known.planned_at < KEEP):
                return False
        if drifted:
            known.ceiling = MOST_SPEND  # The ceiling was learned for different windows.
            known.short = {option.rung: known.short[option.rung]} if option.rung in known.short else {}
        known.rung.to(RUNGS.index(plan.rung), step)
        known.plan = replace(plan, why=rank_reason(option, facts))
        known.option, known.basis, known.planned_for = option, basis, planned_for
        known.planned_at, known.before, known.in_force = step, known.seen, False
        known.fences.clear()
        return True

    @staticmethod
    def _misplaced(known: _Rank, facts: RankFacts) -> bool:
        """Return True if time has moved between windows, so that a new plan with the same fraction would copy more."""
        if known.plan is None or known.option is None:
            return False
        new_plan = copy_plan(facts, known.option.spend)
        return held_by(new_plan, facts) - held_by(known.plan, facts) > MISPLACED * facts.bytes

    def _probing(self, expected: float) -> int:
        """Return N such that one snapshot in N is skipped to measure the overhead, or 0 for no probes.

        Probes are needed only if every step takes a snapshot or overlaps the daemon's processing of one.
        """
        interval = max(self._interval.level, self._every)
        if not self._fixed.auto or not self._probe or interval > UNTOUCHED:
            return 0
        if interval > 1:
            return self._probe
        max_error = max(self._budget.part / 20, abs(self._budget.part - expected) / 2)
        settling = self._newest - self._first < SETTLING_STEPS and self._uncertain > max_error
        return min(self._probe, SETTLING_PROBE) if settling else self._probe

    def _say(self, choice: Choice, facts: Mapping[int, RankFacts], changed: Sequence[int]) -> Decision | None:
        """Store the decision with current figures. Return it, or None if only the figures changed."""
        last = self._decision
        interval = max(self._interval.level, self._every)
        slowest = choice.slowest
        if last is not None and last.slowest in choice.ranks and choice.ranks[last.slowest].cost >= 0.9 * choice.cost:
            slowest = last.slowest  # Avoid alternating between ranks of similar cost.
        plans = {rank: state.plan for rank, state in self._ranks.items() if state.plan is not None}
        decision = Decision(
            rung=choice.rung,
            interval=self._interval.level,
            probe=self._probing(choice.overhead(interval)),
            plans=plans,
            slowest=slowest,
            step_seconds=choice.step,
            snapshot=choice.overhead(1),
            why=job_reason(choice, slowest, facts, interval, self._budget, self._fixed, self.overhead),
            changed=tuple(sorted(changed)),
        )
        self._decision = decision
        if last is None or changed:
            return decision
        same = (last.rung, last.interval, last.probe, last.slowest) == (
            decision.rung, decision.interval, decision.probe, decision.slowest,
        )  # fmt: skip
        return None if same else decision


_LONGEST = 7 * 86400 * 10**9
"""Longest period, in ns, that is accepted without further validation."""
_MODELLED = 2
"""Number of initial steps whose windows are capped by the schedule model."""
_BLIND = 16
"""A rank that reports no events for this many steps is planned as having no windows."""
