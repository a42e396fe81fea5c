"""Choose a copy strategy for each rank and a snapshot interval for the job.

The API calls a strategy a "rung". In order of preference:

    windows    the snapshot fits in one step's copy windows
    divided    it fits because replicated state is deduplicated across ranks
    overlap    the remainder is copied concurrently with computation
    fence      training waits for the whole copy; only for a rank that cannot copy during computation
    device     the remainder is staged in device memory, and goes to the host after the staging barrier
    interval   snapshots skip steps, as few as the budget allows

A snapshot lengthens a rank's step by this many seconds:

    held + fixed + inside * t_inside + outside * t_outside + t_fence

`held` is the training thread's stall. `t_inside` and `t_outside` are the seconds of copying inside windows and during
computation. `inside` and `outside` are their costs per second, and `fixed` is the cost per snapshot (all from
`cost/`). `t_fence` is the wait at the staging barrier, planned plus measured unplanned.

The job waits for its slowest rank once per interval, so overhead = cost / (interval * step). The interval is the
smallest that meets the budget with each rank's cheapest strategy. Each rank then takes the first strategy that is
affordable at that interval.

A rank has at most two strategies: windows if they are long enough, and one that also copies during computation. Plans
for accelerators are in `device_plans.py`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import ceil
from statistics import median_low

from baftd.scheduling import device_plans
from baftd.scheduling.interval import LONGEST, Interval, steps_for
from baftd.scheduling.pacing import (
    ASSUMED_RATE,
    NO_LIMIT,
    RankPlan,
    RankStats,
    copy_plan,
    expected_left,
    pace_for,
    spend_needed,
    sure_bytes,
)

__all__ = ["HEADROOM", "RUNGS", "Budget", "Choice", "Option", "SecondCosts", "choose", "job_step", "options"]

RUNGS = ("windows", "divided", "overlap", "fence", "device", "interval")
HEADROOM = 0.8
"""Fraction of the budget that plans target. The rest covers effects that are not modeled."""
NEGLIGIBLE = 0.01
"""A remainder of at most this fraction of a snapshot still counts as fitting in the windows."""
HYSTERESIS = 4
"""Multiplier on `NEGLIGIBLE` for a rank that already uses the windows strategy."""
TRANSFER_MARGIN = 1.05
"""Safety factor on the time that a staged snapshot needs before the next one."""


@dataclass(frozen=True)
class SecondCosts:
    """Step time lost per second of copying inside and outside copy windows."""

    inside: float
    outside: float
    fixed: float = 0.0
    """Seconds lost per snapshot, regardless of its size."""

    def slowdown(self, inside: float, outside: float) -> float:
        """Return the seconds lost to a snapshot that copies for these seconds inside and outside windows."""
        return max(0.0, self.fixed + self.inside * inside + self.outside * outside)


@dataclass(frozen=True)
class Budget:
    """The allowed snapshot overhead. `part` is a fraction of the step time."""

    part: float

    @property
    def planned(self) -> float:
        """Return the fraction that plans target."""
        return self.part * HEADROOM


@dataclass(frozen=True)
class Option:
    """One copy strategy (`rung`) for one rank, with its plan and its times in seconds per snapshot.

    `cost` is the total step slowdown. `inside` and `outside` are the copy times inside and outside windows, and `fence`
    is the wait at the staging barrier.
    """

    rung: str
    plan: RankPlan
    cost: float
    inside: float
    outside: float
    fence: float
    planned: float
    """The part of `fence` spent on bytes that the plan leaves for the barrier."""
    spend: float
    """Fraction of each window that the plan uses."""
    busy: float = 0.0
    """For a staged snapshot, the seconds of training that its transfer spans. The next snapshot queues behind it."""
    slowdown: float = 0.0
    """The part of `cost` that is not a stall."""

    def min_interval(self, step: float) -> int:
        """Return the shortest interval at which the transfer does not delay the next snapshot."""
        return max(1, ceil(min(TRANSFER_MARGIN * self.busy / step, LONGEST))) if step > 0 else 1

    def queued(self, interval: int, step: float) -> float:
        """Return the wait for the previous snapshot's transfer, with a snapshot every `interval` steps."""
        return max(0.0, self.busy - interval * step)

    def link_wait(self, interval: int, step: float) -> float:
        """Return the stall per snapshot that the copy rate makes unavoidable."""
        return self.planned + self.queued(interval, step)

    def cost_at(self, interval: int, step: float) -> float:
        """Return `cost` plus `queued`."""
        return self.cost + self.queued(interval, step)

    def elsewhere(self, other: Option) -> float:
        """Return the fraction of a snapshot that only one of the two options copies outside windows or at the
        barrier.
        """
        return max(abs(mine - theirs) for mine, theirs in zip(self._shares(), other._shares(), strict=True))

    def _shares(self) -> tuple[float, float]:
        seconds = self.inside + self.outside + self.planned
        return (self.outside / seconds, self.planned / seconds) if seconds > 0 else (0.0, 0.0)


@dataclass(frozen=True)
class Choice:
    """The required interval and the option chosen for each rank. `step` is the step time in seconds."""

    interval: int
    ranks: dict[int, Option] = field(default_factory=dict)
    slowest: int = -1
    """The rank with the most expensive snapshot, or -1 if there are no ranks."""
    cost: float = 0.0
    """Snapshot cost of the slowest rank, in seconds."""
    least: float = 0.0
    """Highest cost among the ranks if each used its cheapest strategy at the current interval."""
    present: float = 0.0
    """Highest cost among the ranks under their current strategies, where those are still available."""
    step: float = 0.0

    @property
    def rung(self) -> str:
        """Return "interval" if snapshots skip steps, otherwise the least preferred strategy that any rank uses."""
        if self.interval > 1:
            return "interval"
        return max((option.rung for option in self.ranks.values()), key=RUNGS.index, default="windows")

    def overhead(self, interval: float) -> float:
        """Return the overhead, as a fraction of the run time, with a snapshot every `interval` steps."""
        return self.cost / (interval * self.step) if self.step > 0 else 0.0


def job_step(steps: Sequence[float]) -> float:
    """Return the job's step time as the median of its ranks' step times, or 0 if none is measured.

    Ranks step together, so one rank that reports a wrong time must not deflate or inflate the overhead of the others.
    """
    return median_low([seconds for seconds in steps if seconds > 0] or [0.0])


def options(facts: RankStats, costs: SecondCosts) -> tuple[Option, ...]:
    """Return the strategies available to a rank, in order of preference.

    The current strategy has a looser threshold, so that small changes do not cause a switch.
    """
    if facts.on_device:
        return _device_options(facts, costs)
    spend = spend_needed(facts)
    reliable = min(facts.bytes, sure_bytes(facts, spend))
    shortfall = dict(facts.short)
    available = []

    def offer(rung: str, plan: RankPlan, inside_bytes: float, outside_bytes: float, fence: float) -> None:
        inside, outside = inside_bytes / facts.inside, outside_bytes / facts.beside
        waited = fence + shortfall.get(rung, 0.0)
        slowdown = costs.slowdown(inside, outside)
        cost = facts.held + slowdown + waited
        available.append(Option(rung, plan, cost, inside, outside, waited, fence, spend, slowdown=slowdown))

    if facts.blocking_wait is not None:
        offer("fence", RankPlan(left=facts.bytes, rung="fence", blocking=True), 0.0, 0.0, facts.bytes / facts.alone)
        return tuple(available)
    left = expected_left(facts, spend)
    if left <= NEGLIGIBLE * facts.bytes * (HYSTERESIS if facts.rung in ("windows", "divided") else 1):
        rung = "divided" if facts.held_bytes > max(facts.bytes, sure_bytes(facts, facts.spend)) else "windows"
        offer(rung, copy_plan(facts, spend, rung), facts.bytes - left, 0.0, left / facts.alone)
    excess = max(facts.bytes - reliable, int(NEGLIGIBLE * facts.bytes) if facts.rung == "overlap" else 0)
    if not available:  # Rare steps with short windows can rule out that strategy although most steps have room.
        excess = max(excess, ceil(left))
    if excess > 0:
        pace = pace_for(excess + shortfall.get("overlap", 0.0) * facts.alone, facts)
        if pace < NO_LIMIT:
            # Both paths copy until the snapshot is done, so overlapped bytes reduce what the windows must copy.
            carried = float(excess)
            late = expected_left(facts, spend, carried)
            plan = copy_plan(facts, spend, "overlap", outside=pace, left=int(late))
        else:
            carried = min(float(facts.bytes), facts.beside * facts.computing)
            late = expected_left(facts, 1.0, carried)
            plan = RankPlan(outside=NO_LIMIT, left=int(min(late, NO_LIMIT)), rung="overlap")
        offer("overlap", plan, max(0.0, facts.bytes - carried - late), carried, late / facts.alone)
    return tuple(available)


def _device_options(stats: RankStats, costs: SecondCosts) -> tuple[Option, ...]:
    """Return the strategies available to a rank on an accelerator, in order of preference."""
    transfer = stats.device_bytes / stats.inside
    host_copy = (stats.bytes - stats.device_bytes) / ASSUMED_RATE
    shortfall = dict(stats.short)

    def price(plan: RankPlan, inside: float, outside: float, planned: float) -> Option:
        waited = planned + shortfall.get(plan.rung, 0.0)
        slowdown = costs.slowdown(inside, outside + host_copy)
        cost = stats.held + slowdown + waited
        return Option(plan.rung, plan, cost, inside, outside, waited, planned, device_plans.FILL, slowdown=slowdown)

    if stats.blocking_wait is not None:
        plan = RankPlan(outside=NO_LIMIT, left=stats.device_bytes, rung="fence")
        return (price(plan, 0.0, 0.0, stats.blocking_wait),)
    staged = device_plans.staged_bytes(stats)
    wait = device_plans.barrier_wait(stats, staged)
    left = min(stats.device_bytes - staged, int(wait * stats.inside))
    plan = RankPlan(outside=NO_LIMIT, left=left, rung="device" if staged else "overlap", staged=staged)
    at_boundary = price(plan, 0.0, max(0.0, transfer - wait), wait)
    if staged:
        return (replace(at_boundary, busy=device_plans.transfer_end(stats, staged) - wait),)
    if not device_plans.fits_windows(stats):
        return (at_boundary,)
    rung = "divided" if stats.held_bytes > max(stats.bytes, sure_bytes(stats, 1.0)) else "windows"
    in_windows = price(device_plans.window_plan(stats, rung), transfer, 0.0, 0.0)
    if in_windows.fence > at_boundary.fence + device_plans.NEGLIGIBLE_STALL * stats.step:
        return (at_boundary,)
    return in_windows, at_boundary


def choose(
    ranks: Sequence[RankStats],
    budget: Budget,
    costs: SecondCosts,
    fixed: Interval,
    now: int = 1,
    keep: Mapping[int, str] | None = None,
) -> Choice:
    """Choose the smallest affordable interval and, for each rank, the first strategy that is affordable at it.

    Args:
        ranks: Measurements of each rank.
        budget: The allowed overhead.
        costs: The estimated cost of copying.
        fixed: The interval configured by the user.
        now: The current interval. It is kept if it is within 10% of an interval configured in seconds.
        keep: For each rank, a strategy to keep while it is available and affordable, even if a preferred one is too.
    """
    step = job_step([item.step for item in ranks])
    offered = {item.rank: options(item, costs) for item in ranks}
    best = [min(rank_options, key=_cost) for rank_options in offered.values()]
    cheapest = max((item.cost for item in best), default=0.0)
    present = max((item.cost for rank in ranks for item in offered[rank.rank] if item.rung == rank.rung), default=0.0)
    if fixed.auto:
        interval = max([steps_for(cheapest, budget.planned, step), *(item.min_interval(step) for item in best)])
    elif fixed.seconds and abs(now * step - fixed.seconds) <= 0.1 * fixed.seconds:
        interval = now
    else:
        interval = fixed.fixed_steps(step)
    affordable = budget.planned * step * interval * (1 + 1e-9)
    chosen = {}
    for rank, rank_options in offered.items():
        within = [item for item in rank_options if item.cost <= affordable]
        kept = [item for item in within if keep is not None and item.rung == keep.get(rank)]
        chosen[rank] = kept[0] if kept else within[0] if within else min(rank_options, key=_cost)
    slowest = max(chosen, key=lambda rank: (chosen[rank].cost_at(interval, step), -rank), default=-1)
    cost = chosen[slowest].cost_at(interval, step) if chosen else 0.0
    least = max((item.cost_at(now, step) for item in best), default=0.0)
    return Choice(interval, chosen, slowest, cost, least, present, step)


def _cost(option: Option) -> float:
    return option.cost
