"""Estimate what copying costs a job, from a prior, operations and paired steps. Retired: `_cost/` replaces it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from math import hypot
from statistics import fmean

from baftd.pipeline._cost.job import JobCosts, copy_seconds
from baftd.pipeline.costs import CostEstimate, Paired, estimate_costs, host_prior
from baftd.pipeline.device_costs import DEVICE_PRIOR, DeviceCostEstimator
from baftd.pipeline.events import EventKind
from baftd.pipeline.interference import Interference
from baftd.pipeline.ladder import Option, job_step
from baftd.pipeline.rank_planner import RankPlanner, TimedStep

__all__ = ["JobCostEstimator"]


class JobCostEstimator(JobCosts):
    """Combines the ranks' records into job-wide steps and feeds them to the estimators."""

    def __init__(self) -> None:
        super().__init__()
        self.slowdown = self.device = DeviceCostEstimator()
        self._interference = Interference()
        self._carried: CostEstimate | None = None

    def forget_rank(self, rank: int) -> None:
        """Discard what is known about a rank that left or was reconfigured."""
        self._interference.forget(rank)
        super().forget_rank(rank)

    def add(self, rank: int, timed: TimedStep, world: int, *, on_device: bool, stride: int = 1) -> bool:
        """See `JobCosts.add`."""
        traces = [one.trace for one in {**self._pending.get(timed.step, {}), rank: timed}.values() if one.trace]
        if timed.step > self._newest and len(traces) == world:
            self._interference.add(traces)
        return super().add(rank, timed, world, on_device=on_device, stride=stride)

    def estimate(self, ranks: Sequence[RankPlanner], *, on_device: bool) -> CostEstimate:
        """Estimate the cost of one second of copying from all measurements."""
        self.replication.update(on_device=on_device)
        step, copying = job_step([rank.profile.step_seconds for rank in ranks]), copy_seconds(ranks, fmean)
        default = DEVICE_PRIOR if on_device else host_prior(step)
        prior = default if self._carried is None else self._carried.carried(default).faded(self.paired_steps, default)
        if on_device:
            return self.device.estimate(prior, step, *copying)
        stall = max(rank.profile.held + (rank.option.fence if rank.option else 0.0) for rank in ranks)
        pairs, cost = self.pairs.estimate(), self._interference.cost
        paired = None if pairs is None else Paired(pairs.value * step - stall, pairs.error * step, *copying)
        return estimate_costs(prior, cost(EventKind.COPY_INSIDE), cost(EventKind.COPY_OUTSIDE), paired, step)

    def error(self, estimate: CostEstimate, option: Option, step: float, *, on_device: bool) -> float:
        """Return the standard error of an option's cost, in seconds."""
        inside, outside = estimate.inside_error * option.inside, estimate.outside_error * option.outside
        error = hypot(inside, outside, estimate.fixed_error)
        return error if on_device else self.cost_error(replace(option, slowdown=error), step, on_device=False)

    def restart_if_changed(self, copying: Mapping[int, tuple[int, Option]], estimate: CostEstimate) -> None:
        """Restart pairing, with `estimate` as the prior, if a rank's snapshot size or option changed significantly."""
        if self.track_options(copying):
            self._carried = estimate
