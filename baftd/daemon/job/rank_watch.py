"""Observation of one rank's steps, pauses, work and CPU use, from which `liveness.py` detects a stall."""

from __future__ import annotations

from baftd.supervision.liveness import RankWork
from baftd.supervision.rank_state import STOPPED_STATES
from baftd.system.procfs import stat_fields
from baftd.wire.messages import Ping
from baftd.wire.messages.job_reports import RankReport

__all__ = ["RankWatch"]

BUSY_SHARE = 0.1
"""The share of a core from which a process counts as computing. Heartbeats and polling loops use less."""
MIN_CPU_WINDOW = 0.5
"""Seconds over which that share is measured, at least."""
INSPECT_AFTER = 5.0
"""Seconds without a message after which the process's state is read from /proc."""


class RankWatch:
    """Times are seconds on the daemon's clock."""

    def __init__(self, now: float) -> None:
        self._created_at = self._heard_at = now
        self._step = 0
        self._stepped_at: float | None = None
        self._paused_at = now
        """A restarted daemon cannot know what the rank did before, so that time counts as a pause."""
        self._is_paused = False
        self._busy_at: float | None = None
        self._cpu: tuple[float, float] | None = None
        """The time at which the current window began, and the process's CPU seconds then."""
        self._work = RankWork()
        self._worked_at: float | None = None
        self._work_gap = 0.0

    def on_step(self, step: int, now: float) -> float:
        """Record a finished step, and return the seconds since the previous one or the last pause, if known, or 0."""
        if step <= self._step:
            return 0.0
        previous, self._step, self._stepped_at = self._stepped_at, step, now
        self._work = RankWork()
        self._worked_at = None
        self._work_gap = 0.0
        return 0.0 if previous is None else now - max(previous, self._paused_at)

    def on_heartbeat(self, ping: Ping, pid: int, now: float) -> None:
        """Record a heartbeat. `pid` is 0 if the daemon cannot see the process."""
        if self._is_paused or ping.paused or ping.waiting:
            self._paused_at = now
        self._heard_at, self._is_paused = now, ping.paused or ping.waiting
        if ping.work is None:
            self._work = RankWork()
        else:
            has_advanced = self._work.observe(now, ping.work.progress, is_compiling=ping.work.is_compiling)
            if has_advanced or self._is_compiling(pid, now):
                self.on_work(now)
        if ping.cpu_seconds is None or (self._cpu is not None and now - self._cpu[0] < MIN_CPU_WINDOW):
            return
        if self._cpu is None or ping.cpu_seconds - self._cpu[1] >= BUSY_SHARE * (now - self._cpu[0]):
            self._busy_at = now
        self._cpu = (now, ping.cpu_seconds)

    def _is_compiling(self, pid: int, now: float) -> bool:
        return self._work.is_in_compiler and self._work.is_compiling(now, _process_state(pid))

    def on_work(self, now: float) -> None:
        """Record progress other than a step, by this rank or by one that it may be waiting for."""
        earlier_signs = (self._paused_at, self._stepped_at, self._worked_at)
        self._work_gap = max(self._work_gap, now - max(at for at in earlier_signs if at is not None))
        self._worked_at = now

    def report(self, rank: int, pid: int, step: int, *, heard_at: float, has_stepped: bool, now: float) -> RankReport:
        """Describe the rank.

        Args:
            rank: The rank.
            pid: Its PID, or 0 if the daemon cannot see it.
            step: Its newest step.
            heard_at: Time of its last message of any kind.
            has_stepped: Whether its attempt has finished a step, possibly under an earlier daemon.
            now: The current time.
        """
        stepped_at = self._created_at if self._stepped_at is None and has_stepped else self._stepped_at
        paused_at = now if self._is_paused else self._paused_at
        silence = now - max(self._heard_at, heard_at)
        worked_at = now if self._is_compiling(pid, now) else self._worked_at
        return RankReport(
            rank=rank,
            pid=pid,
            step=step,
            since_step=None if stepped_at is None else now - stepped_at,
            since_pause=now - paused_at,
            since_message=silence,
            since_busy=None if self._busy_at is None else now - self._busy_at,
            since_work=None if worked_at is None else now - worked_at,
            work_gap=self._work_gap,
            is_stopped=_is_stopped(pid) if silence >= INSPECT_AFTER else None,
        )


def _is_stopped(pid: int) -> bool | None:
    """Return True for a stopped process and False for one that computes. One that sleeps may be frozen or blocked."""
    state = _process_state(pid)
    if state in STOPPED_STATES:
        return True
    return False if state == "R" else None


def _process_state(pid: int) -> str:
    """Return the state letter in /proc, or "" if it cannot be read."""
    try:
        fields = stat_fields(pid) if pid else None
    except OSError:  # /proc hides the processes of other users
        return ""
    return fields[0].decode() if fields else ""
