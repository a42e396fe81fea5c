"""Turn the --minutes flag into run times and numbers of rounds."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable, Iterator, Mapping

__all__ = ["count_rounds", "parse_minutes", "split_minutes"]

MIN_TIMED_ROUNDS = 3
"""Rounds that run even if the time is up, so that a result has a standard error."""


def parse_minutes(text: str) -> float:
    """Parse the value of --minutes."""
    try:
        minutes = float(text)
    except ValueError:
        minutes = math.nan
    if not 0 < minutes < math.inf:
        raise argparse.ArgumentTypeError(f"expected a positive number of minutes, got {text!r}")
    return minutes


def split_minutes(minutes: float, shares: Mapping[str, float]) -> dict[str, float]:
    """Divide `minutes` among the parts in proportion to their shares, and return the seconds of each."""
    total = sum(shares.values())
    return {name: 60 * minutes * share / total for name, share in shares.items()}


def count_rounds(
    rounds: int, seconds: float | None = None, *, warm_up: int = 0, clock: Callable[[], float] = time.monotonic
) -> Iterator[int]:
    """Yield 0, 1, ... for `warm_up` rounds and then the measured ones.

    Without `seconds`, there are `rounds` measured rounds. With it, they continue until that much time has passed since
    the warm-up.
    """
    if seconds is None:
        yield from range(warm_up + rounds)
        return
    yield from range(warm_up)
    deadline, number = clock() + seconds, warm_up
    while number < warm_up + MIN_TIMED_ROUNDS or clock() < deadline:
        yield number
        number += 1
