"""Decide whether staging a standby snapshot at every step fits the overhead budget. No I/O."""

from __future__ import annotations

import resource
import time
from collections import deque
from statistics import median_low

__all__ = ["StandbyBudget", "Stopwatch"]

BUDGET_SHARE = 0.5
"""Part of `overhead_budget` that staging may use."""
FIXED_INTERVAL_ALLOWANCE = 0.005
"""Seconds that staging may always take with a configured interval, which `overhead_budget` does not govern."""
SAMPLES = 9
"""Steps in each median. The first few steps of a run have one-time costs, and must not be the majority."""
RETRY_FACTOR = 10
"""Staging that was too expensive is measured again once its unused budget covers that this many times."""


class Stopwatch:
    """Times the calling thread, without the time for which a busy host did not schedule it."""

    def __init__(self) -> None:
        self._wall, self._cpu, self._waits = time.monotonic(), time.thread_time(), _count_waits()

    def elapsed(self) -> float:
        """Return the CPU time so far, or the wall time if the thread has blocked, for example on a file or a device."""
        return time.thread_time() - self._cpu if _count_waits() == self._waits else time.monotonic() - self._wall


def _count_waits() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


class StandbyBudget:
    """Compares the median cost of staging with the median step time. Times are seconds.

    Staging runs at every step or at none. A standby snapshot is valid for only one step, so staging some of the steps
    would rarely help.
    """

    def __init__(self, overhead_budget: float) -> None:
        self.exceeded = False
        self.overhead_budget = overhead_budget
        self._costs: deque[float] = deque(maxlen=SAMPLES)
        self._step_times: deque[float] = deque(maxlen=SAMPLES)
        self._unused = 0.0

    @property
    def _share(self) -> float:
        return self.overhead_budget * BUDGET_SHARE

    @property
    def cost(self) -> float:
        """Typical time to stage one step."""
        return median_low(self._costs) if self._costs else 0.0

    @property
    def allowance(self) -> float:
        """Time that staging may take in a typical step."""
        return self._share * median_low(self._step_times) if self._step_times else 0.0

    def record_staging(self, seconds: float) -> None:
        """Record the time that one step took to collect and stage its state."""
        self._costs.append(seconds)

    def record_step(self, seconds: float, *, fixed_interval: bool = False) -> None:
        """Record the duration of a step, and decide whether to stage the following ones."""
        self._step_times.append(seconds)
        if not self.exceeded and (not self._costs or self._costs[-1] <= self._share * seconds):
            self._unused = 0.0
            return  # only a step that is over the budget itself can turn staging off
        self._unused = self._unused + self._share * seconds if self.exceeded else 0.0
        if self._unused > RETRY_FACTOR * SAMPLES * self.cost:
            self._costs.clear()
        self.exceeded = len(self._costs) == SAMPLES and self.cost > self.allowance
        if self.exceeded and fixed_interval:  # the minimum, so that a busy host does not turn staging off
            self.exceeded = min(self._costs) > FIXED_INTERVAL_ALLOWANCE
