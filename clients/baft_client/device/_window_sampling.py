"""Choose the snapshots in which a device also times the windows that copy nothing. No I/O.

Timing a window takes four device calls, and a step can have hundreds. Only plans, traces and the search for stragglers
need all of them. The sample depends on step numbers alone, so that all nodes of a stage are compared in the same steps.
"""

from __future__ import annotations

from baft_client.device.interface import WindowTiming
from baftd.checkpoint.model.cadence import crosses
from baftd.wire.messages import CopyPlan
from baftd.wire.messages.job_reports import COMPUTE_SAMPLES

SETTLING_SNAPSHOTS = COMPUTE_SAMPLES
"""Snapshots that a plan must serve before it counts as stable. They suffice for a first comparison of the nodes."""


class WindowSampler:
    """Samples the snapshots of one rank."""

    def __init__(self) -> None:
        self._plan: CopyPlan | None = None
        self._late_bytes = 0
        self._stable_snapshots = 0
        self._previous_step = 0

    def choose(self, step: int, plan: CopyPlan | None, late_bytes: int) -> WindowTiming:
        """Return how to time the snapshot of `step`. `late_bytes` counts all bytes that training has waited for."""
        is_unchanged = plan is self._plan and late_bytes == self._late_bytes
        self._stable_snapshots = self._stable_snapshots + 1 if is_unchanged else 0
        self._plan = plan
        self._late_bytes = late_bytes
        previous_step, self._previous_step = self._previous_step, step
        if plan is None or crosses(previous_step, step, plan.sample_every):
            return WindowTiming.SAMPLED
        if self._stable_snapshots < SETTLING_SNAPSHOTS:
            return WindowTiming.SETTLING
        return WindowTiming.COPYING_ONLY
