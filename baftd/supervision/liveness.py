"""The rule that tells a job that works between two steps from one that hangs. This module has no I/O.

A job can go without a step for hours and be healthy: it evaluates, exports or compiles. Its ranks show that with a
count of batches, model calls and bulk writes, and by being inside a compiler. `baftd run` learns of both from its
probes, and the daemon from heartbeats. Both pass them through `RankWork` and ask `is_working`, so the daemon does not
give up on a job that `baftd run` sees working.

The work of one rank counts for the whole job, because the other ranks wait for it.
"""

from __future__ import annotations

from baftd.supervision.rank_state import STOPPED_STATES

__all__ = ["LONG_WORK", "STEP_FACTOR", "RankWork", "is_working"]

STEP_FACTOR = 2.0
"""A step, or a sign of work, is overdue after this multiple of the time that earlier ones took."""
LONG_WORK = 3600.0
"""Seconds for what may be healthy: a compilation, and a stall at a place that has already been ended once."""
MAX_WORK_GAP = 60.0
"""The most seconds without a sign of work that a job earns by having worked for long."""
_BLOCKED_STATES = (*STOPPED_STATES, "D")


class RankWork:
    """What one rank has shown since its last step.

    The first report is only the baseline, because its count includes the step itself. A compiler shows no progress,
    and may hold the GIL so that no further report arrives.
    """

    def __init__(self) -> None:
        self._progress: int | None = None
        self._compiling_since: float | None = None

    def observe(self, now: float, progress: int, *, is_compiling: bool) -> bool:
        """Record a report, and return whether the rank has advanced since the previous one."""
        has_advanced = self._progress is not None and progress != self._progress
        self._progress = progress
        if not is_compiling:
            self._compiling_since = None
        elif has_advanced or self._compiling_since is None:
            self._compiling_since = now
        return has_advanced

    @property
    def is_in_compiler(self) -> bool:
        """Whether the last report came from inside a compiler."""
        return self._compiling_since is not None

    def is_compiling(self, now: float, process_state: str) -> bool:
        """Return whether that counts as work: for up to `LONG_WORK`, unless the process is stopped or in the kernel."""
        if self._compiling_since is None or process_state in _BLOCKED_STATES:
            return False
        return now < self._compiling_since + LONG_WORK


def is_working(*, since_step: float, since_work: float, work_gap: float) -> bool:
    """Return whether a job is working. The longer it has done so, the less often it has to show that.

    Args:
        since_step: Seconds since its last step.
        since_work: Seconds since any of its ranks has advanced or compiled, or inf.
        work_gap: The seconds between two signs of work that are normal in any case.
    """
    return since_work <= max(work_gap, min(since_step / 2, MAX_WORK_GAP))
