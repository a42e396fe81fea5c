"""Estimate per-step overheads from one long run on a noisy machine, by robust regression. Performs no I/O.

Differences in time between consecutive steps are regressed on differences in the causes. A disturbance that lasts
longer than a step affects both steps and cancels out. Shorter ones are down-weighted (Huber weights), so that a few
very slow steps do not dominate.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

__all__ = ["effects", "overlap"]

WINDOW = 6
"""Number of steps on each side whose median normalizes a step's time."""
BLOCK_LENGTH = 12
"""Block length of the bootstrap, since neighboring steps are correlated."""
ITERATIONS = 25
HUBER_THRESHOLD = 2.5
"""Residual, in robust standard deviations, beyond which a sample is down-weighted."""
Array = npt.NDArray[np.float64]


def overlap(steps: Sequence[tuple[float, float]], spans: Iterable[tuple[float, float]]) -> list[float]:
    """Return the fraction of each step that the spans cover. All are (begin, end) in seconds on the same clock."""
    merged: list[list[float]] = []
    for begin, end in sorted(spans):
        if merged and begin <= merged[-1][1]:
            merged[-1][1] = max(merged[-1][1], end)
        else:
            merged.append([begin, end])
    return [
        sum(max(0.0, min(end, last) - max(begin, first)) for first, last in merged) / (end - begin)
        for begin, end in steps
    ]


def effects(seconds: Sequence[float], causes: Sequence[Sequence[float]]) -> list[tuple[float, float]]:
    """Return (value, standard error) for each cause, followed by their total.

    The value is the mean fraction of step time due to the cause. `causes` holds each cause's strength at every step.
    """
    times = np.asarray(seconds, np.float64)
    strengths = np.asarray(causes, np.float64).T
    changes, shifts = np.diff(times), np.diff(strengths, axis=0)
    means, coefficients = strengths.mean(axis=0), np.zeros(strengths.shape[1])
    for _ in range(4):  # iterate: the baseline step time depends on the estimated effects
        plain = times / (1 + strengths @ coefficients)
        local_median = np.asarray([np.median(plain[max(0, i - WINDOW) : i + WINDOW + 1]) for i in range(len(times))])
        changes = np.diff(times / local_median)
        coefficients = _fit(changes, shifts)

    def estimate(picked: Array | slice) -> Array:
        parts = _fit(changes[picked], shifts[picked]) * means
        return np.append(parts, parts.sum())

    rng = random.Random(len(times))
    count = len(changes)
    resamples = []
    for _ in range(200):
        firsts = [rng.randrange(max(1, count - BLOCK_LENGTH)) for _ in range(-(-count // BLOCK_LENGTH))]
        resamples.append(
            estimate(np.concatenate([np.arange(first, min(count, first + BLOCK_LENGTH)) for first in firsts]))
        )
    return list(zip(estimate(slice(None)).tolist(), np.std(resamples, axis=0).tolist(), strict=True))


def _fit(changes: Array, causes: Array) -> Array:
    """Fit iteratively reweighted least squares with Huber weights."""
    weights = np.ones(len(changes))
    coefficients = np.zeros(causes.shape[1])
    for _ in range(ITERATIONS):
        root = np.sqrt(weights)
        coefficients = np.linalg.lstsq(causes * root[:, None], changes * root, rcond=None)[0]
        residuals = np.abs(changes - causes @ coefficients)
        limit = HUBER_THRESHOLD * 1.4826 * np.median(residuals)
        weights = np.minimum(1.0, limit / np.maximum(residuals, 1e-12))
    return coefficients
