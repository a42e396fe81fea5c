"""Report what a pipeline stage loses by waiting for its copies, and how to move them into its bubbles."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from baft_client.session import Session
from baft_mindspore._launch.build import check_hook
from baft_mindspore._launch.native import decide_for_process
from baftd.errors import Degraded
from baftd.telemetry import Logger
from baftd.text.advice import LAUNCH_CALLBACK_ADVICE
from baftd.tools.selftest.decision import Decision

__all__ = ["BlockingReporter"]

WARMUP_SNAPSHOTS = 2
"""The first snapshots also allocate slots and check formats, so they do not show the lasting cost."""
MEASURED_SNAPSHOTS = 4


class _Sample(NamedTuple):
    time: float
    step: int
    snapshots: int
    stall_seconds: float


class BlockingReporter:
    """Logs `blocking_copies` once, after enough consecutive snapshots have blocked to measure their cost."""

    def __init__(self, session: Session, log: Logger, clock: Callable[[], float] = time.monotonic) -> None:
        self._session = session
        self._log = log
        self._clock = clock
        self._blocked = 0
        self._first: _Sample | None = None
        self._reported = False

    def record_overlapped(self) -> None:
        """Record a snapshot that did not block."""
        self._blocked, self._first = 0, None

    def record_blocked(self, step: int) -> None:
        """Record that training has just waited for the snapshot of `step`, because no gate is trusted."""
        if self._reported or self._session.schedule is None:
            return
        self._blocked += 1
        if self._blocked <= WARMUP_SNAPSHOTS:
            return
        session, device = self._session, self._session.device_counters
        if device.host_memory:  # the host's stall would include the time in which the device was still training
            last = _Sample(self._clock(), step, device.snapshots, device.stall_seconds)
        else:
            last = _Sample(self._clock(), step, self._blocked, session.counters.held_seconds)
        first = self._first = self._first or last
        if last.snapshots - first.snapshots < MEASURED_SNAPSHOTS:
            return
        self._reported = True
        # The device's counters lag and omit audited snapshots, so they give only the mean.
        stall = (last.stall_seconds - first.stall_seconds) / (last.snapshots - first.snapshots)
        intervals = self._blocked - WARMUP_SNAPSHOTS - 1
        self._log.warning(
            "blocking_copies",
            stall_ms=round(stall * 1e3, 1),
            interval_steps=round((last.step - first.step) / intervals),
            overhead=f"{min(1.0, stall * intervals / (last.time - first.time)):.1%}",
            note="this pipeline stage stops for each snapshot instead of copying it while it waits for other stages",
            hint=_format_hint(decide_for_process(session.settings)),
        )


def _format_hint(decision: Decision) -> str:
    import mindspore

    try:
        check_hook(Path(mindspore.__file__).parent, mindspore.__version__)
    except Degraded as error:
        return f"Overlap needs the launch callback, but {error.message} {error.hint}".rstrip()
    if decision.is_on:
        return f"The launch callback is on but has no effect. See any earlier warnings. {LAUNCH_CALLBACK_ADVICE}"
    return f"Overlap needs the launch callback, which is off because {decision.reason}. {decision.advice}".rstrip()
