"""Validation of the step numbers and counts that a script passes."""

from __future__ import annotations

import operator
from typing import Any

from baftd.errors import UsageError
from baftd.limits import LARGEST

__all__ = ["to_count"]


def to_count(value: Any, argument: str, *, minimum: int = 0) -> int:
    """Convert an integer, or a framework's integer scalar, to `int`. Raise UsageError for anything else."""
    try:
        count = int(operator.index(value))
    except TypeError:
        count = None
    if count is None or isinstance(value, bool) or count < minimum:
        raise UsageError(f"invalid {argument}: expected an integer of at least {minimum}, got {value!r}.")
    if count > LARGEST // 2:  # leave space to count on
        raise UsageError(f"invalid {argument}: {count} is too large.", hint="Pass a number of steps or batches.")
    return count
