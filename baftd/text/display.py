"""Format sizes, durations and lists for messages and tables."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping, Sequence
from fractions import Fraction
from typing import Any, Literal

__all__ = ["format_age", "format_bytes", "join_limited", "pluralize"]

_UNITS = ("B", "KiB", "MiB", "GiB", "TiB")


def format_bytes(count: float, *, rounding: Literal["nearest", "up", "down"] = "nearest") -> str:
    """Format a byte count with three digits, such as "1.50 GiB".

    When a message compares required with available memory, round the first up and the second down, so that different
    amounts never look equal.
    """
    value, unit = Fraction(count), 0
    while abs(value) >= 1000 and unit < len(_UNITS) - 1:
        value, unit = value / 1024, unit + 1
    decimals = 0 if unit == 0 or abs(value) >= 100 else 1 if abs(value) >= 10 else 2
    scaled = value * 10**decimals
    digits = math.ceil(scaled) if rounding == "up" else math.floor(scaled) if rounding == "down" else round(scaled)
    return f"{digits / 10**decimals:.{decimals}f} {_UNITS[unit]}"


def join_limited(items: Sequence[str], limit: int = 8, separator: str = ", ") -> str:
    """Join the first `limit` items and count the rest, as in "a, b and 3 more"."""
    rest = f" and {len(items) - limit} more" if len(items) > limit else ""
    return separator.join(items[:limit]) + rest


def format_trainers(pids: Mapping[str, Sequence[int]]) -> str:
    """Name jobs and their processes, as in "job a (pid 7, 8), job b". A PID of 0 is hidden in another container."""
    jobs = []
    for job, processes in pids.items():
        visible = [str(pid) for pid in processes if pid]
        jobs.append(f"job {job} (pid {join_limited(visible)})" if visible else f"job {job}")
    return join_limited(jobs)


def format_json(value: object, *, ensure_ascii: bool = False, **options: Any) -> str:
    """Call `json.dumps`, and escape all that a terminal would not show as a character. Other text stays readable."""
    text = json.dumps(value, ensure_ascii=ensure_ascii, **options)
    return re.sub(r"[^\x00-~]", lambda match: match[0] if match[0].isprintable() else json.dumps(match[0])[1:-1], text)


def encodable(text: str) -> str:
    """Replace what UTF-8 cannot encode, such as the undecodable bytes of a path, so that the text can be sent."""
    return text.encode(errors="replace").decode()


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: "1 rank", "2 ranks"."""
    return f"{count} {noun}{'s' * (count != 1)}"


def format_age(seconds: float) -> str:
    """Format a duration in a suitable unit, such as "3 min" or "2.5 h"."""
    for unit, factor, limit in (("s", 1.0, 120.0), ("min", 60.0, 7200.0), ("h", 3600.0, 172800.0)):
        if seconds < limit:
            value = seconds / factor
            return f"{value:.0f} {unit}" if value >= 10 or value == int(value) else f"{value:.1f} {unit}"
    return f"{seconds / 86400:.1f} days"
