"""The pins that protect a checkpoint while a fork or a pin is in progress."""

from __future__ import annotations

from collections.abc import Iterable

TEMPORARY_PREFIX = "temporary="
"""No label contains "="."""


def describe_temporary_pins(job: str, pins: Iterable[str]) -> list[str]:
    """Name the pins that a killed daemon may have left. Another daemon may be using them, so they are not removed."""
    return [
        f"Job {job} has a pin from an unfinished fork or pin. Unless that is still running, remove it with "
        f"`baftd unpin --job {job} --label {name}`."
        for name in sorted(set(pins))
        if name.startswith(TEMPORARY_PREFIX)
    ]
