"""Enumerate and sample the points at which a fault can be injected."""

from __future__ import annotations

import itertools
import os
import random
from collections.abc import Iterable

SEED = os.environ.get("FAULT_SEED", "0")
TIMEOUT = 120.0
"""Seconds to wait for something that takes one second on an idle machine, so that load does not fail a matrix."""


def all_points(kind: str, operations: list[str]) -> list[str]:
    """Return every crash point of these file operations. Only a write can be torn."""
    return [
        f"{kind}:{number}:{mode}"
        for number, operation in enumerate(operations)
        for mode in ("before", "torn", "after")
        if mode != "torn" or operation.split(" ", 1)[0] in ("write", "pwrite")
    ]


def sample(points: list[str], count: int, seed: str) -> list[str]:
    """Split `points` into `count` equal ranges and draw one point from each."""
    rng = random.Random(seed)  # not hash(): it differs from process to process
    count = min(count, len(points))
    edges = [len(points) * number // count for number in range(count + 1)]
    return [points[rng.randrange(first, end)] for first, end in itertools.pairwise(edges)]


def shuffled(faults: Iterable[str]) -> list[str]:
    """Return the fault names in an order that depends only on `SEED`."""
    names = sorted(faults)
    return random.Random(SEED).sample(names, len(names))
