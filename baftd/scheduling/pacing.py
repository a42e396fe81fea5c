"""Build a rank's copy plan: the bytes to copy in each window.

A plan gives each window of a step, in order, a byte limit: its capacity at the measured rate, times the fraction of it
that may be used (`spend`). The engine copies in every window until the snapshot is done, so early windows do the work
and later ones are a reserve in case some are short. Bytes that do not reliably fit are copied during computation
(overlap). That copy runs at full speed, unless a rate limit saves a large part of the snapshot for later windows.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil

from baftd.limits import LARGEST
from baftd.scheduling.profile import ASSUMED_RATE, BLOCK, MIN_SPEND, WAKE, low_percentile

__all__ = [
    "ASSUMED_LINK_RATE",
    "ASSUMED_RATE",
    "BLOCK",
    "NO_LIMIT",
    "RankPlan",
    "RankStats",
    "copy_plan",
    "expected_left",
    "held_by",
    "pace_for",
    "spend_needed",
    "sure_bytes",
    "timed_plan",
    "window_bytes",
]  # fmt: skip

NO_LIMIT = LARGEST
"""The budget of an unlimited window, and the largest integer that a message can carry. All plan values are clamped to
it, because a plan that cannot be sent would leave the rank without one.
"""
ASSUMED_LINK_RATE = 20e9
"""Device-to-host copy rate in bytes per second that is assumed until one is measured (about two thirds of the nominal
rate of PCIe 4.0 x16).
"""
_MIB = 1 << 20
RESERVE = 1.25
"""Safety factor on the window fraction that would be just enough."""
MIN_WINDOW_SHARE = 0.25
"""Fraction of a snapshot that windows must hold to justify a rate limit between them."""


@dataclass(frozen=True)
class RankStats:
    """The measurements from which a rank's plan is made.

    Sizes are bytes per snapshot, and times are seconds per step.
    """

    rank: int
    bytes: int
    step: float = 0.0
    """Step time, or 0 if not measured."""
    windows: tuple[float, ...] = ()
    """Median duration of each window of a step, in order."""
    usable: tuple[float, ...] = ()
    """Total window time in which the engine can copy, for each recent step."""
    spend: float = MIN_SPEND
    """Maximum fraction of the window time that a plan may use."""
    hurry: float = 1.25
    """Factor by which copying outside windows exceeds the minimum rate needed."""
    rate: float = 0.0
    """Copy rate inside windows in bytes per second, or 0 if not measured."""
    rate_outside: float = 0.0
    """Copy rate while the rank computes."""
    rate_fence: float = 0.0
    """Copy rate at the staging barrier."""
    held: float = 0.0
    """Stall of the training thread per snapshot, excluding the wait for copies at the staging barrier."""
    short: tuple[tuple[str, float], ...] = ()
    """Unplanned barrier wait for each strategy tried so far."""
    held_bytes: int = 0
    """Snapshot size without deduplication, or 0 if nothing is deduplicated."""
    rung: str = ""
    """The current copy strategy, or empty if there is none yet."""
    device_free: int = 0
    """Device memory that the rank offers for staging."""
    device_rate: float = 0.0
    """Device-to-device copy rate in bytes per second, or 0 if unknown."""
    blocking_wait: float | None = None
    """Measured barrier wait of a rank that cannot copy during computation. None for all other ranks."""
    on_device: bool = False
    """Whether an accelerator copies the snapshot. If so, `rate` is its link's rate, and the fields below apply."""
    device_bytes: int = 0
    """The part of `bytes` that is in device memory."""
    barrier: float = 0.0
    """Time from the step boundary to the staging barrier, or 0 if not measured. It also applies to host ranks."""
    link_idle: float = 0.0
    """The part of `barrier` in which the link was idle."""
    stride: int = 1
    """Number of the job's steps that `step` covers. See `baftd.scheduling.strides`."""
    synchronizes: bool = False
    """Whether a device-wide synchronization waits for all copies before the update does. `barrier` is then its time."""

    @property
    def inside(self) -> float:
        """Return the copy rate to assume inside windows, in bytes per second."""
        return self.rate or self.rate_outside or (ASSUMED_LINK_RATE if self.on_device else ASSUMED_RATE)

    @property
    def beside(self) -> float:
        """Return the copy rate to assume during computation, in bytes per second."""
        return self.rate_outside or self.rate or ASSUMED_RATE

    @property
    def computing(self) -> float:
        """Return the time outside windows in which a snapshot can be copied. It excludes the optimizer update."""
        return max(0.0, (self.barrier or self.step) - low_percentile(self.usable))

    @property
    def alone(self) -> float:
        """Return the copy rate to assume at the staging barrier, in bytes per second."""
        return self.rate_fence or max(self.rate, self.rate_outside) or ASSUMED_RATE


@dataclass(frozen=True)
class RankPlan:
    """A rank's copy plan, sent as `wire.messages.CopyPlan`.

    `windows` is the byte limit of each window, and `further` the limit of any additional one. `outside` is the copy
    rate outside windows in bytes per second. `rung` is the copy strategy and `why` explains it.
    """

    windows: tuple[int, ...] = ()
    further: int = NO_LIMIT
    outside: int = 0
    left: int = 0
    """Bytes expected to remain at the staging barrier."""
    rung: str = "windows"
    timed: tuple[tuple[int, int, int], ...] = ()
    """Timer-based windows as (begin, end, bytes), with times in ns after the step boundary."""
    why: str = ""
    staged: int = 0
    """Bytes to copy to device memory first. The update does not wait for their transfer to the host."""
    blocking: bool = False
    """Whether the rank cannot copy during computation, so that training waits for the whole copy."""
    sample_every: int = 1
    """Steps between the snapshots in which a device times all of its windows."""


def _clamp(value: float) -> int:
    """Convert to an integer in [0, NO_LIMIT]. NaN becomes 0."""
    return int(min(value, NO_LIMIT)) if value > 0 else 0


def window_bytes(seconds: float, rate: float, spend: float) -> int:
    """Return a window's capacity in bytes, rounded to whole blocks. It is 0 if the engine cannot wake up in time."""
    blocks = _clamp(max(0.0, seconds - WAKE) * rate * spend / BLOCK + 0.5)
    return BLOCK * min(blocks, NO_LIMIT // BLOCK)


def sure_bytes(facts: RankStats, spend: float) -> int:
    """Return the bytes that fit in the windows in 90% of steps."""
    return _clamp(low_percentile(facts.usable) * facts.inside * spend)


def expected_left(facts: RankStats, spend: float, carried: float = 0.0) -> float:
    """Return the mean bytes that recent steps' windows could not hold, given `carried` bytes copied elsewhere."""
    if not facts.usable:
        return max(0.0, facts.bytes - carried)
    rate = facts.inside * spend
    return sum(max(0.0, facts.bytes - carried - seconds * rate) for seconds in facts.usable) / len(facts.usable)


def spend_needed(facts: RankStats) -> float:
    """Return the window fraction to use: 25% more than is reliably enough, and at most `facts.spend`.

    The result is rounded up to a multiple of 0.05, so that small changes do not alter the plan.
    """
    capacity = sure_bytes(facts, 1.0)
    needed = RESERVE * facts.bytes / capacity if capacity else 1.0
    return min(facts.spend, max(MIN_SPEND, ceil(needed * 20 - 1e-9) / 20))


def copy_plan(facts: RankStats, spend: float, rung: str = "windows", outside: int = 0, left: int = 0) -> RankPlan:
    """Build a plan that uses the fraction `spend` of each window. Additional windows get the median limit."""
    granted = tuple(window_bytes(seconds, facts.inside, spend) for seconds in facts.windows)
    typical = sorted(granted)[len(granted) // 2] if granted else facts.bytes
    return RankPlan(granted, _clamp(max(BLOCK, typical)), _clamp(outside), _clamp(left), rung)


def held_by(plan: RankPlan, facts: RankStats) -> int:
    """Return the snapshot bytes that `plan` copies in windows of the currently measured lengths."""
    further = [plan.further] * max(0, len(facts.windows) - len(plan.windows))
    granted = zip((*plan.windows, *further), facts.windows, strict=False)
    return min(facts.bytes, sum(min(limit, window_bytes(seconds, facts.inside, 1.0)) for limit, seconds in granted))


def pace_for(left: float, facts: RankStats) -> int:
    """Return the rate limit, in bytes per second, that copies `left` bytes outside windows by the staging barrier.

    A limit does not make copying cheaper. It only leaves bytes for later windows, so the result is `NO_LIMIT` if they
    hold little, or if the copy needs its full speed anyway. Other results are rounded up to whole MiB.
    """
    needed = left * facts.hurry
    if not (left <= (1 - MIN_WINDOW_SHARE) * facts.bytes and needed < facts.beside * facts.computing):
        return NO_LIMIT
    return _clamp(_MIB * max(1, ceil(min(needed / facts.computing, NO_LIMIT) / _MIB)))


def timed_plan(
    gaps: Sequence[tuple[float, float]], nbytes: int, rate: float, spend: float
) -> tuple[tuple[int, int, int], ...]:
    """Build timer-based windows, for at most `nbytes` in total, from (begin, end) gaps in seconds after the boundary.

    Each window uses the middle of its gap, because a timer cannot know exactly when the gap begins.
    """
    windows = []
    for begin, end in gaps:
        if nbytes <= 0:
            break
        margin = (end - begin) * (1 - spend) / 2
        granted = min(nbytes, window_bytes(end - begin, rate, spend))
        if granted:
            windows.append((_clamp((begin + margin) * 1e9), _clamp((end - margin) * 1e9), granted))
            nbytes -= granted
    return tuple(windows)
