"""Estimate how much copying slows down training, beyond the stall that ranks measure.

The slowdown is the copy time multiplied by a factor, which depends on what does the copying and on whether it has a
core of its own (`cpu.py`). Step times vary by more than the overhead budget, so paired steps (`overhead.py`) replace
that product only if they clearly contradict it.

Until then, a wrong factor exceeds the budget unnoticed. No reading shows saturated memory bandwidth, and the factors
for accelerators were not measured on hardware. Finding a wrong factor takes at least five pairs, and an interval of 1
or 2 yields one only at a probe. An excess per snapshot below about a seventh of the steps' standard deviation may never
be found, and costs that arrive more than one step after a snapshot are missed.

A correction survives a restart of the job, but not one of the daemon.
"""

from __future__ import annotations

from collections import deque
from math import sqrt

from baftd.scheduling.ladder import SecondCosts
from baftd.scheduling.overhead import OverheadEstimator, median_and_error

__all__ = ["DEVICE_FACTORS", "PAIRS", "UNKNOWN_HOST_FACTORS", "SlowdownEstimator", "host_factors"]

DEVICE_FACTORS = SecondCosts(inside=0.001, outside=0.003)
"""A copy engine uses none of a device's cores and about 1% of its memory bandwidth."""
SPARE_FACTORS = SecondCosts(inside=0.01, outside=0.01)
"""A copy thread with a core of its own competes only for caches and memory bandwidth. This is an assumption."""
BUSY_FACTORS = SecondCosts(inside=0.13, outside=0.4)
"""Measured with two ranks that compute on two cores and copy 1 GB each."""
UNKNOWN_HOST_FACTORS = SecondCosts(inside=0.05, outside=0.15)
"""Between the two, for predictions about a job that is not running."""
PAIRS = 1024
MIN_PAIRS_TO_LOWER = 16
"""Pairs needed to lower the factors. By then, the slow first copies no longer affect the measured copy time."""
MIN_ERROR = 5e-4
"""Minimum error of paired steps, as a fraction of the step time."""


def host_factors(scarcity: float, snapshot_cpu: float = 0.0) -> SecondCosts:
    """Return the factors at a `scarcity` of cores, for snapshots that add `snapshot_cpu` seconds of background work."""
    return SecondCosts(
        inside=SPARE_FACTORS.inside + scarcity * (BUSY_FACTORS.inside - SPARE_FACTORS.inside),
        outside=SPARE_FACTORS.outside + scarcity * (BUSY_FACTORS.outside - SPARE_FACTORS.outside),
        fixed=scarcity * snapshot_cpu,
    )


class SlowdownEstimator:
    """Checks constant factors against pairs of step times from which the measured stalls are removed."""

    def __init__(self, pairs: int = PAIRS) -> None:
        self.correction = (1.0, 0.0)
        """What pairs have shown: a multiplier that lowers the factors, and seconds that are added per snapshot."""
        self.contradicted = False
        """Whether `correction` follows the current pairs."""
        self.error = 0.0
        """The standard error of the current pairs, in seconds."""
        self.unexplained = 0.0
        """Seconds by which the pairs exceed the corrected slowdown, while that is too unclear to be corrected."""
        self._pairs = OverheadEstimator(pairs)
        self._seconds: deque[float] = deque(maxlen=128)

    @property
    def pairs(self) -> int:
        """Return the number of current pairs."""
        return self._pairs.pairs

    def add(self, step: int, seconds: float, stall: float, copied: bool) -> None:
        """Record a step that took `seconds`, and the longest `stall` of any rank in it."""
        self._pairs.add(step, seconds - stall, copied)
        self._seconds.append(seconds - stall)

    def forget(self) -> None:
        """Discard all pairs, after a change in what is copied or when. `correction` holds until new ones differ."""
        self._pairs.forget()
        self.contradicted, self.unexplained = False, 0.0

    def correct(self, factors: SecondCosts, step: float, inside: float, outside: float) -> SecondCosts:
        """Update `correction` from the pairs, and return `factors` with it applied.

        Args:
            factors: The uncorrected factors.
            step: The step time in seconds.
            inside: Seconds per snapshot of copying inside windows.
            outside: Seconds per snapshot of copying during computation.
        """
        if (measured := self._measure(step)) is not None:
            seconds, pairs = measured[0], self._pairs.pairs
            self.error = max(measured[1], MIN_ERROR * step)
            predicted = factors.slowdown(inside, outside)
            excess = seconds - self.correction[0] * predicted - self.correction[1]
            # The comparison is repeated as long as the job runs, and a false alarm costs most while the error is large.
            is_clear = abs(excess) > (2 + 8 / sqrt(pairs)) * self.error
            self.unexplained = max(0.0, excess)
            if (self.contradicted or is_clear) and (seconds > predicted or pairs >= MIN_PAIRS_TO_LOWER):
                self.unexplained = 0.0
                self.contradicted = abs(seconds - predicted) > self.error
                seconds = max(0.0, seconds) if self.contradicted else predicted
                self.correction = (seconds / predicted, 0.0) if seconds < predicted else (1.0, seconds - predicted)
        scale, added = self.correction
        return SecondCosts(scale * factors.inside, scale * factors.outside, scale * factors.fixed + added)

    def _measure(self, step: float) -> tuple[float, float] | None:
        """Return the seconds of slowdown per snapshot and their standard error, or None with too few pairs."""
        if (measured := self._pairs.estimate()) is None:
            return None
        # A few pairs can agree by chance. Each sums four steps, so it varies twice as much as one step.
        expected_error = 2 * median_and_error(self._seconds)[1] * sqrt(len(self._seconds) / measured.pairs)
        return measured.value * step, max(measured.error * step, expected_error)
