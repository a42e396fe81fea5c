"""Measure snapshot overhead by pairing steps with and without copying.

A pair is formed from four consecutive steps in which only the second differs (it copies and the others do not, or the
reverse). Its value is the log ratio of the inner two step times to the outer two. The second step shows the cost of
copying, the third shows the daemon's processing of the snapshot, and linear drift in step time cancels out. When
snapshots are closer together, a pair uses three steps and the geometric mean of the outer two; the daemon's
processing then affects both sides and is not measured.

Pairs come from probes (randomly skipped snapshots) at an interval of 1, and from every snapshot at longer intervals.
No step belongs to two pairs, so pairs are independent and the error is not underestimated.

The estimate is the median of the pairs. Its standard error is 1.2533 * s / sqrt(n), as for normal samples, with s from
the median absolute deviation. A pair is dropped as disturbed if its outer steps differ by more than 5% and by more
than five times their typical difference. The rule ignores the inner steps, so it does not bias the estimate.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from math import expm1, hypot, isfinite, log, sqrt
from statistics import median

__all__ = ["FEWEST", "Estimate", "OverheadEstimator", "median_and_error"]

FEWEST = 5
"""Minimum number of pairs for an estimate."""
_OUTLIER_FACTOR = 5.0
"""Drop a pair if its outer steps differ by more than this multiple of the typical difference."""
_RECENT_PAIRS, _CHANGE_THRESHOLD = 9, 3.5
"""Change detection: the number of recent pairs, and the standard errors by which they must differ from older ones."""
_MIN_OUTLIER = 0.05
"""A pair whose outer steps differ by at most this fraction is never dropped."""


@dataclass(frozen=True)
class Estimate:
    """The slowdown caused by a snapshot (time with / time without - 1), its standard error, and pair counts."""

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


class OverheadEstimator:
    """Estimates snapshot overhead from consecutive steps, keeping the latest `pairs` pairs."""

    def __init__(self, pairs: int = 512) -> None:
        self._pairs: deque[float] = deque(maxlen=pairs)
        self._differences: deque[float] = deque(maxlen=64)
        self._recent: list[tuple[int, float, bool]] = []
        self._dropped = 0
        self._estimate: Estimate | None = None

    def add(self, step: int, seconds: float, copied: bool) -> None:
        """Record one step.

        A gap in step numbers, or a time that is not positive and finite, restarts the current pair.
        """
        recent = self._recent
        if recent and step != recent[-1][0] + 1:
            recent.clear()
        if not (seconds > 0 and isfinite(seconds)):
            recent.clear()
            return
        recent.append((step, log(seconds), copied))
        if len(recent) < 4:
            return
        (_, first, outer), (_, second, inner), (_, third, like), (_, fourth, last) = recent
        if outer != like or inner == outer:
            del recent[0]
            return
        if last == like:
            recent.clear()
            difference, excess = abs(first - fourth), second + third - first - fourth
        else:
            del recent[:3]
            difference, excess = abs(first - third), second - (first + third) / 2
        threshold = (
            max(_MIN_OUTLIER, _OUTLIER_FACTOR * median(self._differences)) if self._differences else _MIN_OUTLIER * 4
        )
        self._differences.append(difference)
        if difference > threshold:
            self._dropped += 1
            return
        self._pairs.append(excess if inner else -excess)
        self._estimate = None
        self._drop_stale_pairs()

    def _drop_stale_pairs(self) -> None:
        """Discard older pairs if the latest ones differ significantly from them.

        At a long interval, new pairs would otherwise take hours to outnumber the old ones.
        """
        if len(self._pairs) < 3 * _RECENT_PAIRS:
            return
        pairs = list(self._pairs)
        before, newest = pairs[:-_RECENT_PAIRS], pairs[-_RECENT_PAIRS:]
        middle, error = median_and_error(before)
        if abs(median(newest) - middle) > _CHANGE_THRESHOLD * error * hypot(1, sqrt(len(before) / _RECENT_PAIRS)):
            self._pairs.clear()
            self._pairs.extend(newest)

    def estimate(self) -> Estimate | None:
        """Return the estimate, or None with fewer than `FEWEST` pairs."""
        count = len(self._pairs)
        if count < FEWEST:
            return None
        if self._estimate is None or self._estimate.dropped != self._dropped:
            middle, error = median_and_error(self._pairs)
            self._estimate = Estimate(expm1(middle), error * (1 + expm1(middle)), count, self._dropped)
        return self._estimate

    @property
    def pairs(self) -> int:
        """Return the number of pairs in the estimate."""
        return len(self._pairs)

    def forget(self) -> None:
        """Discard all pairs, after a change in what is copied or when."""
        self._pairs.clear()
        self._recent.clear()
        self._estimate = None
