"""Estimate how much peer replication slows down training.

A *round* replicates one step on all nodes, so it covers sending, receiving and parity encoding. The first estimate
follows from the CPU time that rounds use, and step times correct it.

Each step is compared with the latest step of the same kind, meaning that both or neither took a snapshot, and likewise
their predecessors. If rounds overlap different fractions of the two, the difference in their times measures the
slowdown during a round.
"""

from __future__ import annotations

from collections import deque
from itertools import pairwise
from math import exp, fsum, inf, log, sqrt
from statistics import median

from baftd.scheduling.cost.replication import replication_slowdown
from baftd.scheduling.profile import Measurement

__all__ = ["ReplicationCostEstimator"]

_UNKNOWN_CPU_SHARE = 0.125
"""The fraction of the cores that a round is assumed to use until that is reported."""
_COLD_ROUNDS = 2
"""The first rounds also allocate the replica buffers, so they are forgotten once another one has ended."""
_MIN_PRIOR_ERROR = 0.002
_PROBE_ROUNDS, _PROBE_STEPS = 8, 2
"""After this many rounds without steps to compare, replication pauses for this many steps."""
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
        self.slowdown = _prior(_UNKNOWN_CPU_SHARE, 1.0, on_device=False)
        """Fraction of the time that training loses during a round, as of the last `update`."""
        self._rounds: deque[tuple[float, float]] = deque(maxlen=9)
        self._started_at: float | None = None
        self._cpu_at_start: float | None = None
        self._cpu_shares: deque[float] = deque(maxlen=9)
        """The fraction of the cores that each round used, including the running one once it is measured."""
        self._is_cpu_measured = False
        self.is_warm = False
        """Whether the estimate is free of the one-time costs of the first rounds."""
        self._rounds_since_sample = 0
        self._previous_copied = False
        self._latest: dict[tuple[bool, bool], tuple[int, float, float]] = {}
        """For each kind of step, the number, overlapped fraction and log time of the latest one."""
        self._samples: deque[tuple[float, float]] = deque(maxlen=256)
        """Differences in overlapped fraction and in log time."""

    def start_round(self, now: float, cpu: float | None = None) -> None:
        """Record the start of a round, which ends the previous one. See `add_cpu` for `cpu`."""
        self.end_round(now, cpu)
        self._started_at, self._cpu_at_start, self._is_cpu_measured = now, cpu, False
        self._rounds_since_sample += 1

    def add_cpu(self, now: float, cpu: float | None) -> None:
        """Measure the running round so far. `cpu` is the daemon's total CPU time, divided by the host's cores."""
        if self._started_at is None or now <= self._started_at or cpu is None or self._cpu_at_start is None:
            return
        if self._is_cpu_measured:
            self._cpu_shares.pop()
        self._cpu_shares.append((cpu - self._cpu_at_start) / (now - self._started_at))
        self._is_cpu_measured = True

    def end_round(self, now: float, cpu: float | None = None) -> None:
        """Record the end of the running round, if any."""
        self.add_cpu(now, cpu)
        if self._started_at is not None:
            self._rounds.append((self._started_at, now))
            if not self.is_warm and len(self._rounds) > _COLD_ROUNDS:
                self.is_warm = True
                for recent in (self._rounds, self._cpu_shares):
                    while len(recent) > 1:
                        recent.popleft()
                self._samples.clear()
        self._started_at = None

    def add(self, step: int, begun: float, seconds: float, copied: bool) -> float:
        """Record a step. Return its time without the estimated effect of replication."""
        kind, self._previous_copied = (self._previous_copied, copied), copied
        rounds = self._rounds if self._started_at is None else (*self._rounds, (self._started_at, inf))
        fraction = sum(max(0.0, min(end, begun + seconds) - max(start, begun)) for start, end in rounds) / seconds
        latest, self._latest[kind] = self._latest.get(kind), (step, fraction, log(seconds))
        if latest is not None and step - latest[0] <= _MAX_DISTANCE and abs(fraction - latest[1]) >= _MIN_CONTRAST:
            self._samples.append((fraction - latest[1], log(seconds) - latest[2]))
            self._rounds_since_sample = 0
        return seconds * (1 - self.slowdown.value * fraction)

    def update(self, *, on_device: bool, scarcity: float = 1.0) -> None:
        """Recompute `slowdown` from the CPU time and the compared steps. See `cpu.scarcity` for `scarcity`."""
        value, error = _prior(median(self._cpu_shares or [_UNKNOWN_CPU_SHARE]), scarcity, on_device=on_device)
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

    def round_seconds(self, now: float | None = None) -> float:
        """Return the seconds that a round takes. If none has ended yet, use the running one up to `now`."""
        durations = [end - start for start, end in self._rounds]
        if not durations and now is not None and self._started_at is not None:
            durations = [now - self._started_at]
        return median(durations) if durations else 0.0

    def round_cost(self, now: float | None = None) -> Measurement:
        """Return the seconds of training that a round costs. See `round_seconds` for `now`."""
        seconds = self.round_seconds(now)
        return Measurement(self.slowdown.value * seconds, self.slowdown.error * seconds)

    def period(self) -> float:
        """Return the seconds between the starts of recent rounds, or 0 before the second one."""
        starts = [start for start, _ in self._rounds] + ([] if self._started_at is None else [self._started_at])
        return median([later - earlier for earlier, later in pairwise(starts)] or [0.0])

    def progress(self, now: float) -> float:
        """Return the running round's time as a fraction of the usual one, or infinity if that is unknown."""
        usual = self.round_seconds()
        return (now - self._started_at) / usual if usual and self._started_at is not None else inf

    def probe_spacing(self, step_seconds: float) -> float:
        """Return the spacing that leaves a whole step without replication if one is needed, and otherwise 0.

        Rounds that run back to back slow all steps alike, which would hide a cost such as a shared network link.
        """
        seconds = self.round_seconds()
        is_due = self._rounds_since_sample >= _PROBE_ROUNDS and seconds > step_seconds
        return seconds + _PROBE_STEPS * step_seconds if is_due else 0.0


def _prior(cpu_share: float, scarcity: float, *, on_device: bool) -> Measurement:
    value = replication_slowdown(cpu_share, scarcity, on_device=on_device)
    return Measurement(value, max(2 * value, _MIN_PRIOR_ERROR))
