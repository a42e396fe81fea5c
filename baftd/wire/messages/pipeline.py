"""Messages for step timings, copy plans and the reports derived from them."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from baftd.limits import LARGEST
from baftd.wire.messages.common import Count, Job, Message, Name, Nanoseconds, Rank, Text, WireToken

__all__ = [
    "BubbleRow",
    "BubblesReply",
    "BubblesRequest",
    "CopyPlan",
    "DaemonSpan",
    "PacingStatus",
    "RankPacing",
    "RankStep",
    "ScheduleInfo",
    "Timings",
    "TraceReply",
    "TraceRequest",
]


class ScheduleInfo(Struct, frozen=True, kw_only=True):
    """The pipeline schedule of a rank, as reported by its framework."""

    name: Text = ""
    """Class name, such as "Schedule1F1B". Empty if only `order` is known."""
    ranks: Count = 0
    """Number of pipeline ranks (p)."""
    place: Count = 0
    """Pipeline rank of this process."""
    stages: Count = 0
    """Total number of stages (v * p)."""
    own: Annotated[list[Count], Meta(max_length=4096)] = []
    """The stages that this rank holds."""
    micro: Count = 0
    """Number of micro-batches per step (m)."""
    pieces: Count = 1
    """Number of pieces into which each micro-batch's sequence is split (SeqPipe)."""
    order: Annotated[bytes, Meta(max_length=1 << 20)] = b""
    """This rank's operations, packed by `baftd.scheduling.events.pack_order`. If empty, `name` determines them."""
    idle: float = 0.0
    """Profiled fraction of a step that the rank spends waiting for other stages. 0 or out of range means unknown."""


class Timings(Message, tag="timings"):
    """A rank's events and statistics for one period between step boundaries. One-way, and never resent.

    Times are CLOCK_MONOTONIC nanoseconds, which all processes of a node share.
    """

    token: WireToken
    rank: Rank
    step: Count
    """The step whose boundary began the period."""
    begun: Nanoseconds
    """Time at which that boundary returned."""
    period: Count
    """Duration until the next boundary returned."""
    events: Annotated[bytes, Meta(max_length=1 << 22)] = b""
    """Records of `baftd.scheduling.events`."""
    lost: Count = 0
    """Number of events dropped because the buffer was full."""
    plan: Count = 0
    """Generation of the copy plan in effect, or 0 if there is none."""
    copied: bool = False
    """A snapshot of `step` was being copied in this period."""
    in_windows: Count = 0
    """Snapshot bytes copied inside windows. `outside` (overlap) and `at_fence` (staging barrier) count the rest."""
    outside: Count = 0
    at_fence: Count = 0
    fence_ns: Count = 0
    """Time that the staging barrier, device-wide synchronizations and a device's windows waited for the copy."""
    held_ns: Count = 0
    """Total stall time of the training thread: at the step boundary, at the staging barrier and in baftd's checks."""
    overruns: Count = 0
    """Number of windows that closed before using their budget. This differs from an overrun in a trace, which is a copy
    that continued after its window.
    """
    apart: bool = False
    """The period included other work, such as `ckpt.paused()`, and is not representative."""
    cadence: tuple[Count, Count, Count] = (0, 0, 0)
    """The rank's newest `Cadence` as (from_step, every, probe); `every` is 0 if it has none. The daemon resends the
    schedule if this is out of date.
    """
    device_timed: bool = False
    """The period, events, byte counts and waits were measured with device events. Such a report is sent only once the
    device has finished the period, which can be steps behind the host. It has events only if `copied` is set.
    """
    host_memory: Text = ""
    """Where the device copies to: "pinned" slots, "bounce" buffers or "pageable" slots. Empty without a device."""
    gate: Text = ""
    """The adapter's name for the mechanism that holds back the update, if it has several. "none" means that snapshots
    are copied before the next step starts.
    """
    unchanged: Count = 0
    """Bytes of the snapshot that its slot already held."""
    boundary_ns: Count = 0
    """Duration of the boundary that ended the period. It is part of `period`, and of the next report's `held_ns`."""
    stride: Annotated[int, Meta(ge=1)] = 1
    """Number of steps in the period. It ended at the boundary of `step + stride`."""
    cpu_ns: Count = 0
    """CPU time of the rank's process in the period."""
    cores: Count = 0
    """Number of cores on which the rank may run, or 0 if it reports no CPU time."""
    core_wait_ns: Count = 0
    """Time for which the training thread waited for a core, from the start of a snapshot to the end of the period."""
    io_cpu_ns: Count = 0
    """CPU time of the rank's I/O thread since its previous report."""
    hides_waits: bool = False
    """Whether the rank also waited for other nodes where no event shows it."""
    off_sample: bool = False
    """The step is not one of those that `CopyPlan.sample_every` selects. Once the plan is stable, it has no events."""


class CopyPlan(Message, tag="copy_plan"):
    """The number of snapshot bytes to copy in each window, effective from the next step boundary."""

    token: WireToken
    rank: Rank
    generation: Count
    """Increases from 1. Older plans are ignored."""
    rung: Name
    """The copy strategy. In fallback order: windows, divided, overlap, fence, device, interval."""
    windows: Annotated[list[Count], Meta(max_length=1 << 16)] = []
    """Byte budget of each window, in the order in which a step opens them."""
    further: Count = 0
    """Budget of each window beyond those."""
    outside: Count = 0
    """Copy rate outside windows in bytes per second, or 0 for no copying."""
    timed: Annotated[list[tuple[Count, Count, Count]], Meta(max_length=1 << 16)] = []
    """Timed windows as (begin, end, bytes), in ns after the step boundary. Only for adapters that use them."""
    why: Text = ""
    staged: Count = 0
    """Bytes to copy to the rank's staging buffer in device memory first. The update does not wait for their transfer to
    the host.
    """
    sample_every: Annotated[int, Meta(ge=1)] = 1
    """A device needs to time all windows only in the snapshots that reach or pass a multiple of this many steps."""


class RankPacing(Struct, frozen=True, kw_only=True):
    """How one rank's snapshots fit into its windows. Times are seconds per step, and sizes are bytes per snapshot."""

    rank: Rank
    rung: Name
    bytes: Count
    window_seconds: float
    """Measured total duration of a step's windows."""
    in_windows: Count
    outside: Count
    at_fence: Count
    fence_seconds: float
    held_seconds: float
    overruns: Count
    """Number of windows that closed early. See `Timings.overruns`."""
    copy_rate: float
    """Bytes per second inside windows, or of the device's link."""
    device: Text = ""
    """The rank's accelerator, such as "cuda:0". Empty if it has none."""
    host_memory: Text = ""
    """See `Timings.host_memory`."""
    gate: Text = ""
    """See `Timings.gate`."""
    staged: Count = 0
    """See `CopyPlan.staged`."""


class PacingStatus(Struct, frozen=True, kw_only=True):
    """The snapshot interval and copy strategy (`rung`) that this node's planner chose for a job, and why."""

    interval: Count
    """Current job-wide snapshot interval in steps."""
    rung: Name
    why: Text
    fixed: bool = False
    """The user set the interval. Otherwise it is the shortest that fits the budget."""
    next_interval: Count = 0
    """The upcoming interval, or 0 if no change is planned."""
    next_step: Count = 0
    """The step at which it takes effect, or 0 if that is not agreed yet."""
    next_expected: float = 0.0
    """Expected overhead at the upcoming interval."""
    slowest: int = -1
    """The rank that limits the interval, or -1."""
    slowest_node: Text = ""
    step_seconds: float = 0.0
    budget: float = 0.0
    """Fraction of the step time that snapshots may cost, such as 0.01."""
    expected: float = 0.0
    """Best estimate of the total overhead at `interval`. It follows `overhead` once that is precise enough."""
    expected_error: float = 0.0
    """Standard error of `expected`."""
    base_overhead: float = 0.0
    """The part of `expected` that every step pays, with or without a snapshot."""
    replication_overhead: float = 0.0
    """The part of `expected` that is caused by peer replication."""
    durable_overhead: float = 0.0
    """The part of `expected` that is caused by durable writes."""
    replication_spacing: float = 0.0
    """Seconds between replications that the budget requires. `copies_every` applies if it is longer."""
    overhead: float | None = None
    """Overhead of snapshots from step times alone, amortized over `interval`. None until there are enough pairs."""
    overhead_error: float | None = None
    """Standard error of `overhead`."""
    pairs: Count = 0
    probe: Count = 0
    failures: Count = 0
    """Number of attempts that ended without finishing, from which `young_daly` is computed."""
    young_daly: float | None = None
    """Young/Daly interval between durable checkpoints in seconds, from the failure rate. None before any failure."""
    ranks: list[RankPacing] = []
    measured: bool = False
    """Whether step times bear out `expected`. If False, it follows from stalls and CPU times alone."""
    daemon_cores: float = 0.0
    """The mean number of cores that the daemon keeps busy while the job trains."""
    rank_cores: float = 0.0
    """The same for baftd's calls and threads in this node's ranks."""
    core_scarcity: float = 0.0
    """From 0 if a core is idle, to 1 if baftd's threads take all of their CPU time from training."""


class BubblesRequest(Message, tag="bubbles_request"):
    """Get a job's predicted and measured bubbles, for `baftd show --bubbles`. Reply: `BubblesReply`."""

    job: Job


class BubbleRow(Struct, frozen=True, kw_only=True):
    """Gaps of one kind on one rank, per step."""

    rank: Rank
    stages: list[Count]
    kind: Name
    """fill, steady, drain, collective, data, tail ..."""
    count: float
    predicted: float | None
    """Seconds per step, or None if there is no model of the schedule."""
    measured: float
    bytes: Count
    """Bytes copied in these gaps per snapshot."""


class BubblesReply(Message, tag="bubbles_reply"):
    """Reply to `BubblesRequest`."""

    job: Job
    epoch: Count
    steps: Count
    """Number of steps that the measurements are based on."""
    schedule: Text
    rows: list[BubbleRow]
    error: float | None = None
    """Median of |predicted - measured| / measured over the gaps of pipeline kinds."""
    pacing: PacingStatus | None = None


class TraceRequest(Message, tag="trace_request"):
    """Get the rank and daemon events of steps `first` to `last`, for `baftd trace`. Reply: `TraceReply`."""

    job: Job
    first: Count = 0
    last: Count = LARGEST


class RankStep(Struct, frozen=True, kw_only=True):
    """One period of one rank: fields as in `Timings`."""

    rank: Rank
    step: Count
    begun: Nanoseconds
    period: Count
    events: bytes
    plan: Count = 0
    copied: bool = False


class DaemonSpan(Struct, frozen=True, kw_only=True):
    """One operation of the daemon, such as digest, durable, commit or restore."""

    what: Name
    begun: Nanoseconds
    """Start time in CLOCK_MONOTONIC ns."""
    duration: Count
    rank: int = -1
    step: Count = 0
    bytes: Count = 0


class TraceReply(Message, tag="trace_reply"):
    """Reply to `TraceRequest`. Only recent steps are retained; `kept` gives their range."""

    job: Job
    node: Name
    epoch: Count
    kept: tuple[Count, Count]
    steps: list[RankStep]
    spans: list[DaemonSpan]
