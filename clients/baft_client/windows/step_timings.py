"""Step timings, sent to the daemon as one `Timings` message per period (the time between two step boundaries).

Events are recorded as they happen and sent with the messages of the next step boundary. Delivery is best effort: copy
plans are based on many steps, so a lost report does not matter.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from baft_client.windows.recorder import Recorder
from baft_client.windows.tracker import NO_LIMIT, Windows
from baftd.scheduling.events import EventKind, pack_event, raw_events, unpack_events
from baftd.system import run_queue
from baftd.system.cgroups import usable_cores
from baftd.wire.messages import CopyPlan, Timings, WireToken

__all__ = ["CopyStats", "StepTimings", "count_overruns", "record_work"]

_INSIDE = int(EventKind.COPY_INSIDE)
_work = threading.local()


def record_work(nanoseconds: int) -> None:
    """Count baftd's work outside the step boundary and the staging barrier as a stall, if this thread trains."""
    _work.ns = getattr(_work, "ns", 0) + nanoseconds


def _take_work() -> int:
    nanoseconds, _work.ns = getattr(_work, "ns", 0), 0
    return nanoseconds


class CopyStats(NamedTuple):
    """The bytes of one snapshot, broken down by when they were copied. `at_fence` is the staging barrier."""

    total: int = 0
    in_windows: int = 0
    outside: int = 0
    at_fence: int = 0
    spans: bytes = b""
    """The engine's copy spans as packed events."""
    unchanged: int = 0
    """Bytes that the slot already held. The other counts include those that were hashed to find that out."""

    def renumber_timed(self, timed_from: int) -> CopyStats:
        """Return a copy in which the engine's timed-window numbers (-2, -3, ...) are mapped to those of the period."""
        if timed_from < 0:
            return self
        events = unpack_events(self.spans)
        spans = (event._replace(micro=timed_from - 2 - event.micro) if event.micro < -1 else event for event in events)
        return self._replace(spans=b"".join(map(pack_event, spans)))


def count_overruns(granted: Sequence[int], copied: CopyStats, plan: CopyPlan | None) -> int:
    """Return the number of windows that closed before using their budget, although bytes were left to copy.

    If no window overran, but bytes were left for the staging barrier even though the plan covers them all, then a
    planned window did not open. That counts as one overrun.

    Args:
        granted: Budgets of the period's windows, in order. Windows with 0 or NO_LIMIT cannot overrun.
        copied: Copy statistics of the period.
        plan: The period's copy plan.
    """
    inside: dict[int, int] = {}
    before: dict[int, int] = {}  # window number -> total bytes copied at the end of that window
    sum_ = 0
    for kind, _, window, _, _, amount in raw_events(copied.spans):
        sum_ += amount
        if kind == _INSIDE:
            inside[window] = inside.get(window, 0) + amount
            before[window] = sum_
    found = reached = 0
    for number, budget in enumerate(granted):
        reached = before.get(number, reached)
        if reached >= copied.total:
            break
        if 0 < budget < NO_LIMIT and inside.get(number, 0) < budget:
            found += 1
    if not found and copied.at_fence and plan is not None and sum(plan.windows) >= copied.total > 0:
        return 1
    return found


def _add_copy_stats(
    message: Timings, copied: CopyStats | None, granted: Sequence[int], plan: CopyPlan | None
) -> Timings:
    """Add the copy statistics to `message`."""
    if copied is not None:
        message.copied = True
        message.events += copied.spans
        message.in_windows, message.outside, message.at_fence = copied.in_windows, copied.outside, copied.at_fence
        message.unchanged = copied.unchanged
        message.overruns = count_overruns(granted, copied, plan)
    return message


class StepTimings:
    """Collects the timings of each period and reports them to the daemon. Used only by the training thread."""

    def __init__(
        self,
        rank: int,
        recorder: Recorder,
        windows: Windows,
        *,
        send: Callable[[Callable[[], Timings]], None],
        now: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        """Initialize the timings. `send` takes a message factory and sends at most once; `now` returns monotonic ns."""
        self.step = -1
        """The step whose boundary began this period, or -1 before the first boundary."""
        self.copied: CopyStats | None = None
        """Copy statistics of the snapshot of `step`, if there was one. Set before `advance`."""
        self.started_at = 0
        """Time at which that boundary returned, in ns."""
        self.atypical = False
        """Whether the period included other work, such as an evaluation or a layout registration."""
        self.gate = ""
        """See `Timings.gate`."""
        self.relay: Callable[[Callable[[], Timings] | None], None] | None = None
        """If set, it is called instead of `send` at the end of every period, with None if there is no report."""
        self._rank = rank
        self._recorder = recorder
        self._windows = windows
        self._send = send
        self._now = now
        self._plan: CopyPlan | None = None
        self._stall_ns = 0
        self._barrier_wait_ns = 0
        self._fenced = False
        self._cpu_ns, self._cpu_at_boundary, self._cores = 0, 0, usable_cores()
        self._core_wait_at_start: int | None = None
        self._core_wait_ns = self._io_cpu_ns = 0

    def record_snapshot_start(self) -> None:
        """Start to measure how long the training thread waits for a core. Steps without a snapshot skip that."""
        self._core_wait_at_start = run_queue.core_wait_ns()

    def record_cpu_time(self) -> None:
        """Read the CPU time for `advance`, before a copy starts. Reading it can hand the core to a waiting thread."""
        self._cpu_at_boundary = time.process_time_ns()
        if self._core_wait_at_start is not None:
            self._core_wait_ns = max(0, run_queue.core_wait_ns() - self._core_wait_at_start)
            self._core_wait_at_start = None

    def record_boundary_end(self, step: int) -> None:
        """Count the time since `advance` as a stall: the loop has more to do before the boundary of `step` returns."""
        if step == self.step:
            self._stall_ns += self._now() - self.started_at

    def record_barrier(self, began: int, *, left: int, waited: int) -> None:
        """Record a staging barrier that started at `began` and waited `waited` ns for the `left` remaining bytes."""
        ended = self._now()
        self._stall_ns += ended - began
        self._barrier_wait_ns += waited
        if left or not self._fenced:
            self._recorder.add(EventKind.FENCE, -1, -1, began, ended, left)
        self._fenced = True

    def record_stall(self, nanoseconds: int) -> None:
        """Add a wait for the device to this period's staging barrier."""
        self._stall_ns += nanoseconds
        self._barrier_wait_ns += nanoseconds

    def advance(
        self,
        step: int,
        began: int,
        granted: Sequence[int],
        plan: CopyPlan | None,
        token: WireToken | None,
        cadence: tuple[int, int, int] = (0, 0, 0),
    ) -> None:
        """End this period and start the next, just before the boundary of `step` returns.

        Args:
            step: The step that ended. If it is unchanged (a forced snapshot), the period continues.
            began: Start time of the step boundary, in ns.
            granted: Budgets of the windows in the period that ends.
            plan: Copy plan for the next period.
            token: Fencing token for the report. If None, nothing is sent.
            cadence: This rank's snapshot schedule, in the format of `Timings.cadence`.
        """
        now = self._now()
        self._recorder.add(EventKind.BOUNDARY, -1, -1, began, now)
        if step == self.step:
            self._stall_ns += now - began
            self._plan = plan
            return
        events, lost = self._recorder.take()
        cpu_before, self._cpu_ns = self._cpu_ns, self._cpu_at_boundary
        self._stall_ns += _take_work()
        report = None
        if self.step >= 0 and token is not None:
            message = Timings(
                token=token,
                rank=self._rank,
                step=self.step,
                begun=self.started_at,
                period=now - self.started_at,
                events=events,
                lost=lost,
                plan=0 if self._plan is None else self._plan.generation,
                held_ns=self._stall_ns,
                fence_ns=self._barrier_wait_ns,
                apart=self.atypical,
                cadence=cadence,
                gate=self.gate,
                boundary_ns=now - began,
                stride=max(1, step - self.step),
                cpu_ns=max(0, self._cpu_ns - cpu_before),
                cores=self._cores,
                core_wait_ns=0 if self.copied is None else self._core_wait_ns,
                hides_waits=self._windows.hides_waits,
            )
            report = partial(self._complete_report, message, self.copied, granted, self._plan)
        if self.relay is not None:
            self.relay(report)
        elif report is not None:
            self._send(report)
        self.step, self.started_at, self.copied, self._plan = step, now, None, plan
        self._stall_ns, self._barrier_wait_ns, self._fenced, self.atypical = now - began, 0, False, False

    def _complete_report(
        self, message: Timings, copied: CopyStats | None, granted: Sequence[int], plan: CopyPlan | None
    ) -> Timings:
        """Add the copy statistics and this thread's CPU time. Runs in the I/O thread, to avoid stalling training."""
        before, self._io_cpu_ns = self._io_cpu_ns, time.thread_time_ns()
        message.io_cpu_ns = max(0, self._io_cpu_ns - before)
        return _add_copy_stats(message, copied, granted, plan)
