"""Decide whether and when a failed command is restarted. This module has no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

__all__ = ["MAX_DELAY", "AttemptResult", "Restart", "RestartPolicy", "Stop"]

MAX_DELAY = 60.0
"""Upper limit of the back-off in seconds, unless the first delay is longer."""


@dataclass(frozen=True)
class AttemptResult:
    """How an attempt ended.

    Attributes:
        status: Its exit status as a shell reports it.
        terminated: Whether `baftd run` was asked to terminate.
        resumed: The step from which each job resumed.
        committed: The newest committed step of each job.
    """

    status: int
    terminated: bool = False
    resumed: Mapping[str, int] = field(default_factory=dict)
    committed: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Restart:
    """Start the command again after `delay` seconds. `number` counts restarts from 1."""

    number: int
    delay: float


@dataclass(frozen=True)
class Stop:
    """Do not start the command again. `reason` is empty if it succeeded."""

    reason: str = ""


class RestartPolicy:
    """Restarts a command as long as its attempts commit new steps.

    An attempt made progress if a job's committed step is above both the step from which the job first resumed and all
    its earlier committed steps. A script that starts from scratch each time therefore does not restart forever.

    Args:
        max_restarts: Total number of restarts, or None for no limit.
        crash_loop_limit: Number of consecutive failures without progress after which to stop.
        first_delay: Seconds before a restart. It doubles with each further failure without progress.
    """

    def __init__(self, max_restarts: int | None, crash_loop_limit: int, first_delay: float) -> None:
        self._max_restarts = max_restarts
        self._crash_loop_limit = crash_loop_limit
        self._first_delay = first_delay
        self._restarts = 0
        self._failures = 0
        self._delay = first_delay
        self._newest: dict[str, int] = {}

    def decide(self, result: AttemptResult) -> Restart | Stop:
        """Record the result of an attempt and return what to do next."""
        if result.status == 0:
            return Stop()
        if result.terminated:
            return Stop("termination was requested")
        if result.status in (126, 127) and not result.resumed:
            return Stop(f"status {result.status} means that a program is missing or cannot be executed")
        self._failures = 0 if self._record_progress(result) else self._failures + 1
        if self._failures >= self._crash_loop_limit:
            return Stop(self._describe_crash_loop())
        if self._max_restarts is not None and self._restarts >= self._max_restarts:
            return Stop(f"the limit of --max-restarts {self._max_restarts} is reached")
        self._restarts += 1
        longer = min(2 * self._delay, max(MAX_DELAY, self._first_delay))
        self._delay = longer if self._failures > 1 else self._first_delay
        return Restart(self._restarts, self._delay)

    def _record_progress(self, result: AttemptResult) -> bool:
        for job, step in result.resumed.items():
            self._newest.setdefault(job, step)
        newer = {job: step for job, step in result.committed.items() if step > self._newest.get(job, 0)}
        self._newest.update(newer)
        return bool(newer)

    def _describe_crash_loop(self) -> str:
        attempts = "1 attempt" if self._failures == 1 else f"{self._failures} attempts in a row"
        steps = ", ".join(f"job {job} is still at step {step}" for job, step in sorted(self._newest.items()))
        return f"crash loop: {attempts} failed without committing a newer step ({steps or 'no job started training'})"
