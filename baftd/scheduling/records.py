"""The governor's input and output records."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from baftd.scheduling.operations import Schedule
from baftd.scheduling.pacing import RankPlan

__all__ = ["CpuUsage", "Decision", "OverheadBreakdown", "RankSetup", "RankSummary", "StepRecord"]


class StepRecord(NamedTuple):
    """One step of one rank, from `wire.messages.Timings`. Times are in ns and sizes in bytes.

    `events` may be empty to save time. `plan` is the plan generation in use, `fence_ns` the wait at the staging
    barrier, and `held_ns` the total stall of the training thread.
    """

    rank: int
    step: int
    begun: int
    period: int
    events: bytes = b""
    plan: int = 0
    copied: bool = False
    in_windows: int = 0
    outside: int = 0
    at_fence: int = 0
    fence_ns: int = 0
    held_ns: int = 0
    overruns: int = 0
    apart: bool = False
    """The loop did something other than training in this period, so its timings are ignored."""
    device_timed: bool = False
    """Times are the device's. Such a record arrives a few steps late, and has events only if `copied` is set."""
    blocking: bool = False
    """The rank cannot copy during computation, so training waits for the whole transfer."""
    unchanged: int = 0
    """Bytes of the snapshot that its slot already held."""
    boundary_ns: int = 0
    """The end of `period` that the next step's boundary took."""
    stride: int = 1
    """Number of steps in the period."""
    cpu_ns: int = 0
    """CPU time of the rank's process in the period."""
    cores: float = 0.0
    """The rank's share of the node's cores, or 0 if it reports no CPU time."""
    core_wait_ns: int = 0
    """Time for which the training thread waited for a core. It is measured only if `copied` is set."""
    io_cpu_ns: int = 0
    """CPU time of the rank's I/O thread since its previous record."""
    daemon_cpu_ns: int = 0
    """CPU time of the daemon since the previous record of any rank."""
    event_loop_cpu_ns: int = 0
    """The part of `daemon_cpu_ns` that its event loop used."""


@dataclass(frozen=True)
class RankSetup:
    """The properties that a rank registers with the governor."""

    rank: int
    nbytes: int
    """Bytes that this rank saves per snapshot."""
    held_bytes: int = 0
    """Snapshot size without deduplication, or 0 if nothing is deduplicated."""
    schedule: Schedule | None = None
    place: int = 0
    """The pipeline rank."""
    idle: float = 0.0
    """Fraction of a step spent waiting for other stages, from a profile, or 0 if unknown."""
    device_free: int = 0
    """Device memory that the rank offers for staging, in bytes."""
    device_rate: float = 0.0
    """Device-to-device copy rate in bytes per second, or 0 if unknown."""
    device: str = ""
    """Name of the rank's accelerator, such as "cuda:0". Empty if CPU threads copy the snapshot."""
    device_bytes: int = 0
    """The part of `nbytes` that is in device memory. It is 0 if the device has only volatile tensors."""


@dataclass(frozen=True)
class Decision:
    """The governor's current decision.

    `rung` is the copy strategy and `why` explains it. `slowest` is the rank that determines the cost, or -1 if none.
    """

    rung: str
    interval: int
    probe: int
    plans: Mapping[int, RankPlan]
    slowest: int
    step_seconds: float
    snapshot: float
    """Expected cost of one snapshot, as a fraction of the step time."""
    why: str
    changed: tuple[int, ...]
    """Ranks with a new plan. It can be empty when only the interval or the reason changed."""


@dataclass(frozen=True)
class OverheadBreakdown:
    """The estimated overhead by cause, as fractions of the run time."""

    snapshots: float = 0.0
    base: float = 0.0
    """The stall and the CPU time that every step pays, with or without a snapshot."""
    replication: float = 0.0
    error: float = 0.0
    """Standard error of `total`."""
    replication_spacing: float = 0.0
    """Seconds between replications that the budget requires."""
    durable: float = 0.0
    is_measured: bool = False
    """Whether step times bear out the cost of snapshots. Otherwise, it follows from stalls and CPU times alone."""

    @property
    def total(self) -> float:
        """Return the sum of all parts."""
        return self.snapshots + self.base + self.replication + self.durable


@dataclass(frozen=True)
class CpuUsage:
    """The mean number of cores that baftd keeps busy on this node."""

    daemon: float = 0.0
    ranks: float = 0.0
    """The calls, I/O threads and copy threads of all ranks."""
    scarcity: float = 0.0
    """From 0 if a core is idle, to 1 if baftd takes all of its CPU time from training."""


@dataclass(frozen=True)
class RankSummary:
    """The fields of `wire.messages.RankPacing`: median seconds per step and bytes per snapshot."""

    rank: int
    rung: str
    bytes: int
    window_seconds: float
    in_windows: int
    outside: int
    at_fence: int
    fence_seconds: float
    held_seconds: float
    overruns: int
    """Total since the rank registered."""
    copy_rate: float
    staged: int = 0
