"""Build copy plans for a rank on an accelerator, and predict how long its update waits.

A device's copy engine differs from the CPU threads that `pacing.py` plans for. It runs at the link's full rate, cannot
be throttled, and finishes what was enqueued even if the window closes. Copying during computation is almost free, so
the main cost is the part of the transfer that extends past the staging barrier.
"""

from __future__ import annotations

from math import ceil

from baftd.scheduling.pacing import BLOCK, NO_LIMIT, RankPlan, RankStats
from baftd.scheduling.profile import WAKE, low_percentile

__all__ = [
    "FILL",
    "NEGLIGIBLE_STALL",
    "barrier_wait",
    "bytes_before_barrier",
    "fits_windows",
    "is_outdated",
    "staged_bytes",
    "transfer_end",
    "window_plan",
]

ASSUMED_STAGING_RATE = 400e9
"""Device-to-device copy rate in bytes per second, unless the rank gives one. Accelerator memory is usually faster."""
FILL = 0.9
"""Fraction of a window, or of the time until the staging barrier, that a plan fills with copying."""
MAX_WINDOW_LOAD = 1.1
"""A rank that already copies in windows keeps doing so until the transfer takes this multiple of their length."""
STAGING_THRESHOLD = 0.97
"""Staging starts when the transfer takes more than this fraction of the time until the staging barrier."""
REPLAN_BYTES = 0.1
"""Fraction of the device bytes that a new plan must place better to replace the current one."""
NEGLIGIBLE_STALL = 1e-3
"""Fraction of a step by which stalls must differ to justify another plan or strategy."""


def _staging_rate(stats: RankStats) -> float:
    return stats.device_rate or ASSUMED_STAGING_RATE


def _window_capacities(stats: RankStats) -> list[float]:
    """Return the bytes that the link copies during each window."""
    return [max(0.0, seconds - WAKE) * stats.inside for seconds in stats.windows]


def fits_windows(stats: RankStats) -> bool:
    """Return True if the rank's windows are long enough for its device tensors."""
    capacity = sum(_window_capacities(stats))
    if stats.rung in ("windows", "divided"):
        return 0 < stats.device_bytes <= MAX_WINDOW_LOAD * capacity
    return 0 < stats.device_bytes <= FILL * min(capacity, low_percentile(stats.usable) * stats.inside)


def window_plan(stats: RankStats, rung: str) -> RankPlan:
    """Build a plan whose budgets add up to at least the device bytes. Requires `fits_windows(stats)`.

    A copy that outlasts its window costs far less than one that is left for the staging barrier.
    """
    capacities = _window_capacities(stats)
    fill = max(FILL, stats.device_bytes / sum(capacities))
    budgets = tuple(min(NO_LIMIT, BLOCK * ceil(capacity * fill / BLOCK)) for capacity in capacities)
    return RankPlan(budgets, rung=rung)


def _bytes_in_windows(plan: RankPlan, stats: RankStats) -> float:
    """Return the device bytes that `plan` copies inside windows of the currently measured lengths."""
    remaining, inside = stats.device_bytes, 0.0
    for index, capacity in enumerate(_window_capacities(stats)):
        enqueued = min(remaining, plan.windows[index] if index < len(plan.windows) else plan.further)
        remaining -= enqueued
        inside += min(enqueued, capacity)
    return inside


def bytes_before_barrier(stats: RankStats) -> int:
    """Return the bytes that the link reliably copies between the step boundary and the staging barrier."""
    return int(min(FILL * stats.barrier * stats.inside, NO_LIMIT))


def staged_bytes(stats: RankStats) -> int:
    """Return the bytes to stage in device memory so that the update does not wait, limited to the offered buffer."""
    transfer = stats.device_bytes / stats.inside
    threshold = FILL if stats.rung == "device" else STAGING_THRESHOLD
    saved_per_byte = 1 / stats.inside - 1 / _staging_rate(stats)
    # The next synchronization would wait for staged bytes too.
    if transfer <= threshold * stats.barrier or saved_per_byte <= 0 or stats.synchronizes:
        return 0
    return min(ceil((transfer - FILL * stats.barrier) / saved_per_byte), stats.device_bytes, stats.device_free)


def barrier_wait(stats: RankStats, staged: int) -> float:
    """Return the seconds that the update waits if the copy starts at the step boundary."""
    return max(0.0, staged / _staging_rate(stats) + (stats.device_bytes - staged) / stats.inside - stats.barrier)


def transfer_end(stats: RankStats, staged: int) -> float:
    """Return the seconds from the step boundary until the staged bytes have reached the host.

    The host enqueues them at the staging barrier, so the link idles until then unless the host is ahead.
    """
    return max(staged / _staging_rate(stats), stats.link_idle) + stats.device_bytes / stats.inside


def is_outdated(current: RankPlan, new: RankPlan, stats: RankStats, *, may_shrink: bool) -> bool:
    """Return True if `new` is clearly better than `current`, which has the same strategy.

    Staging fewer bytes counts as better only if `may_shrink` is set.
    """
    tolerance = REPLAN_BYTES * stats.device_bytes
    if new.outside:
        saved = barrier_wait(stats, current.staged) - barrier_wait(stats, new.staged)
        return saved > NEGLIGIBLE_STALL * stats.step or (may_shrink and current.staged - new.staged > tolerance)
    if sum(current.windows[: len(new.windows)]) < stats.device_bytes:
        return True  # The step has fewer windows now, so bytes are left for the barrier.
    return _bytes_in_windows(new, stats) - _bytes_in_windows(current, stats) > tolerance
