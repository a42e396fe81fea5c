"""Estimate how much peer replication slows down training.

A *round* replicates one step on all nodes, so it covers sending, receiving and parity encoding. Each step is compared
with the latest step of the same kind, meaning that both or neither took a snapshot, and likewise their predecessors. If
rounds overlap different fractions of the two, the difference in their times measures the slowdown during a round.
"""

from __future__ import annotations

from collections import deque
from math import exp, fsum, inf, log, sqrt
from statistics import median

from baftd.pipeline.profile import Measurement

__all__ = ["ReplicationCostEstimator"]

HOST_SLOWDOWN, DEVICE_SLOWDOWN = Measurement(0.05, 0.1), Measurement(0.005, 0.01)
"""Priors for the fraction of training time that is lost while a round runs. Neither is a measurement."""
_MIN_CONTRAST = 0.05
"""Minimum difference between the overlapped fractions of two steps that are compared."""
_MAX_DISTANCE = 64
"""Maximum number of steps between two steps that are compared."""
_MIN_SAMPLES = 8
_CLIP = 6.0
"""Differences are clipped at this multiple of their median magnitude."""


class ReplicationCostEstimator:
    """Tracks replication rounds and their effect on step times. Times are CLOCK_MONOTONIC seconds."""

    def __init__(self) -> None:
        self.slowdown = HOST_SLOWDOWN
        """Fraction of the time that training loses during a round, as of the last `update`."""
        self._rounds: deque[tuple[float, float]] = deque(maxlen=9)
        self._started_at: float | None = None
        self._previous_copied = False
        self._latest: dict[tuple[bool, bool], tuple[int, float, float]] = {}
        """For each kind of step, the number, overlapped fraction and log time of the latest one."""
        self._samples: deque[tuple[float, float]] = deque(maxlen=256)
        """Differences in overlapped fraction and in log time."""

    def start_round(self, now: float) -> None:
        """Record the start of a round, which ends the previous one."""
        self.end_round(now)
        self._started_at = now

    def end_round(self, now: float) -> None:
        """Record the end of the running round, if any."""
        if self._started_at is not None:
            self._rounds.append((self._started_at, now))
        self._started_at = None

    def add(self, step: int, begun: float, seconds: float, copied: bool) -> float:
        """Record a step. Return its time without the estimated effect of replication."""
        kind, self._previous_copied = (self._previous_copied, copied), copied
        rounds = self._rounds if self._started_at is None else (*self._rounds, (self._started_at, inf))
        fraction = sum(max(0.0, min(end, begun + seconds) - max(start, begun)) for start, end in rounds) / seconds
        latest, self._latest[kind] = self._latest.get(kind), (step, fraction, log(seconds))
        if latest is not None and step - latest[0] <= _MAX_DISTANCE and abs(fraction - latest[1]) >= _MIN_CONTRAST:
            self._samples.append((fraction - latest[1], log(seconds) - latest[2]))
        return seconds * (1 - self.slowdown.value * fraction)

    def update(self, *, on_device: bool) -> None:
        """Recompute `slowdown` from the prior and the compared steps."""
        value, error = DEVICE_SLOWDOWN if on_device else HOST_SLOWDOWN
        if len(self._samples) >= _MIN_SAMPLES:
            limit = _CLIP * median(abs(change) for _, change in self._samples)
            samples = [(contrast, max(-limit, min(limit, change))) for contrast, change in self._samples]
            leverage = fsum(contrast**2 for contrast, _ in samples)
            slope = fsum(contrast * change for contrast, change in samples) / leverage
            residuals = fsum((change - slope * contrast) ** 2 for contrast, change in samples)
            variance = 2 * residuals / (len(samples) - 3) / leverage  # A step can be in two samples.
            prior_variance = max(error**2, (slope - value) ** 2 - 4 * variance)
            weight = prior_variance / (prior_variance + variance)
            value, error = value + weight * (slope - value), sqrt(weight * variance)
        self.slowdown = Measurement(1 - exp(-max(0.0, value)), error)

    def round_cost(self, now: float | None = None) -> Measurement:
        """Return the seconds that a round costs. If none has ended yet, use the running one up to `now`."""
        durations = [end - start for start, end in self._rounds]
        if not durations and now is not None and self._started_at is not None:
            durations = [now - self._started_at]
        seconds = median(durations) if durations else 0.0
        return Measurement(self.slowdown.value * seconds, self.slowdown.error * seconds)
