"""Decide when templates give way, because the host or the daemon needs their memory."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from baftd.memory import preflight
from baftd.system.procfs import status_fields, status_size

HEADROOM_FACTOR, HEADROOM_SHARE = 2, 0.05
"""Templates stay while the free memory is so many times their size, and this share of the tightest limit."""


def size_of(pids: Iterable[int]) -> int:
    """Return the most memory that ending these processes would free. They still share a part with the trainers."""
    size = 0
    for pid in pids:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            size += status_size(status_fields(pid), "RssAnon")
    return size


def is_short(size: int) -> bool:
    """Return whether templates of this size could be what makes a trainer run out of memory."""
    readings = preflight.read(Path("/"))
    limits = [(readings.memory_available, readings.memory_total)]
    limits += [(group.available, group.limit) for group in readings.cgroups]
    if readings.numa is not None:
        limits.append((readings.numa.available, readings.numa.total))
    return any(available < max(HEADROOM_FACTOR * size, HEADROOM_SHARE * total) for available, total in limits)
