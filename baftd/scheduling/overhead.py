"""Measure snapshot overhead by pairing steps with and without copying.

A snapshot can slow down its own step, and the next one, in which the daemon verifies and commits it. Two differences
between consecutive steps measure these costs separately. Both come from a run of at least two steps without a snapshot:

    steps:   snapshot   after   none   ...   none   snapshot
                          |_______|            |________|
                          next-step cost       own-step cost

A run of steps with a snapshot gives the same differences with the opposite sign. Each run yields one *pair*, whose sum
is the cost of a snapshot. Linear drift in the step time cancels out. Steps that merely alternate yield nothing, because
the control step would carry the previous snapshot's cost, so intervals of 1 and 2 need probes (skipped snapshots).

The estimate is the sum of the two differences' means, in log time. Each difference is clipped symmetrically around its
median. Unrelated delays enter a difference with either sign equally often, so clipping them causes no bias, and unlike
a median, the mean counts costs that only some snapshots have.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from math import expm1, fsum, hypot, isfinite, log, sqrt
from statistics import fmean, median

__all__ = ["FEWEST", "Estimate", "OverheadEstimator", "median_and_error"]

FEWEST = 5
"""Minimum number of pairs for an estimate."""
_CLIP = 4.0
"""Differences are clipped at this many robust standard deviations from their median."""
_RECENT_PAIRS, _CHANGE_THRESHOLD = 12, 5.0
"""Change detection: the number of recent pairs, and the standard errors by which they must differ from older ones."""


@dataclass(frozen=True)
class Estimate:
    """The slowdown caused by a snapshot (time with / time without - 1), its standard error, and pair counts.

    `dropped` counts the pairs that were clipped as outliers.
    """

    value: float
    error: float
    pairs: int
    dropped: int


def median_and_error(samples: Sequence[float]) -> tuple[float, float]:
    """Return the median and its standard error, 1.2533 * s / sqrt(n).

    s = 1.4826 * n / (n - 0.8) * median(|x - median|), with the small-sample factor of Croux and Rousseeuw (1992).

    Raises:
        ValueError: There are fewer than two samples.
    """
    count = len(samples)
    if count < 2:
        raise ValueError(f"a standard error needs at least 2 samples, got {count}")
    middle = median(samples)
    spread = 1.4826 * count / (count - 0.8) * median(abs(sample - middle) for sample in samples)
    return middle, 1.2533 * spread / sqrt(count)


def _clip(samples: Sequence[float]) -> list[float]:
    middle = median(samples)
    limit = _CLIP * 1.4826 * median([abs(sample - middle) for sample in samples])
    low, high = middle - limit, middle + limit
    return [low if sample < low else high if sample > high else sample for sample in samples]


def _summarize(pairs: Sequence[tuple[float, float]]) -> tuple[float, float, int]:
    """Return the mean log cost of `pairs`, its standard error, and the number of clipped pairs."""
    clipped = list(zip(_clip([pair[0] for pair in pairs]), _clip([pair[1] for pair in pairs]), strict=True))
    sums = [first + second for first, second in clipped]
    mean, count = fmean(sums), len(sums)
    # Dividing by n - 3 gives the variance of Student's t, since a few pairs can agree by chance.
    error = sqrt(fsum([(one - mean) ** 2 for one in sums]) / (count - 3) / count)
    return mean, error, sum(before != after for before, after in zip(pairs, clipped, strict=True))


class OverheadEstimator:
    """Estimates snapshot overhead from consecutive steps, keeping the latest `pairs` pairs."""

    def __init__(self, pairs: int = 512) -> None:
        self._pairs: deque[tuple[float, float]] = deque(maxlen=pairs)
        self._recent: deque[tuple[int, float, bool]] = deque(maxlen=3)
        self._next_step_cost: float | None = None
        """The first half of the current run's pair."""
        self._estimate: Estimate | None = None
        self._new_pairs = 0

    def add(self, step: int, seconds: float, copied: bool) -> None:
        """Record one step.

        After a gap in step numbers, or a time that is not positive and finite, three steps are needed again.
        """
        recent = self._recent
        valid = seconds > 0 and isfinite(seconds)
        if not valid or (recent and step != recent[-1][0] + 1):
            recent.clear()
        if valid:
            recent.append((step, log(seconds), copied))
        if len(recent) < 3:
            return
        (_, _, earlier), (_, previous_time, previous), (_, time, _) = recent
        change = time - previous_time if copied else previous_time - time
        if earlier != previous == copied:
            self._next_step_cost = change
        elif earlier == previous != copied and self._next_step_cost is not None:
            self._pairs.append((self._next_step_cost, change))
            self._next_step_cost = None
            self._new_pairs += 1

    def estimate(self) -> Estimate | None:
        """Return the estimate, or None with fewer than `FEWEST` pairs."""
        if len(self._pairs) < FEWEST:
            return None
        # With many pairs, one more changes little, and the daemon's CPU time is itself overhead.
        if self._estimate is None or self._new_pairs > min(len(self._pairs) // 64, _RECENT_PAIRS // 2):
            self._drop_stale_pairs()
            mean, error, clipped = _summarize(self._pairs)
            self._estimate = Estimate(expm1(mean), error * (1 + expm1(mean)), len(self._pairs), clipped)
            self._new_pairs = 0
        return self._estimate

    def _drop_stale_pairs(self) -> None:
        """Discard older pairs if the latest ones clearly differ. At a long interval, outnumbering them takes hours."""
        if len(self._pairs) < 2 * _RECENT_PAIRS:
            return
        pairs = list(self._pairs)
        before, newest = pairs[:-_RECENT_PAIRS], pairs[-_RECENT_PAIRS:]
        old, old_error = median_and_error([sum(pair) for pair in before])
        new, new_error = median_and_error([sum(pair) for pair in newest])
        # A burst of noise widens `new_error`, and so does not count as a change.
        error = hypot(old_error, max(new_error, old_error * sqrt(len(before) / _RECENT_PAIRS)))
        if abs(new - old) > _CHANGE_THRESHOLD * error:
            self._pairs.clear()
            self._pairs.extend(newest)

    @property
    def pairs(self) -> int:
        """Return the number of pairs that are kept."""
        return len(self._pairs)

    def forget(self) -> None:
        """Discard all pairs, after a change in what is copied or when."""
        self._pairs.clear()
        self._recent.clear()
        self._next_step_cost = self._estimate = None
