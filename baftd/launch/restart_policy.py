"""Decide whether and when a failed command is restarted. This module has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

__all__ = ["MAX_DELAY", "AttemptResult", "Restart", "RestartPolicy", "Stop"]

FIRST_DELAY = 1.0
"""Seconds at which the back-off starts by default."""
MAX_DELAY = 60.0
"""Upper limit of the back-off in seconds, unless the first delay is longer."""
MIN_STANDBY = 30.0
"""Seconds from which an attempt without a trainer counts as a spare node's wait, and not as a failure to start."""


@dataclass(frozen=True)
class AttemptResult:
    """How an attempt ended.

    Attributes:
        status: Its exit status as a shell reports it.
        terminated: Whether `baftd run` was asked to terminate.
        resumed: The step from which each job resumed.
        committed: The newest committed step of each job.
        finished: The jobs that it trained to the end.
        standby: For how many seconds it ran without a trainer, if the job made progress on other nodes meanwhile.
    """

    status: int
    terminated: bool = False
    resumed: Mapping[str, int] = field(default_factory=dict)
    committed: Mapping[str, int] = field(default_factory=dict)
    finished: Collection[str] = ()
    standby: float = 0.0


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

    An attempt made progress if it committed a newer step than every earlier attempt that resumed from the same step.
    Steps after a rollback therefore count, and a script that starts from scratch each time does not restart forever.

    Args:
        max_restarts: Total number of restarts, or None for no limit.
        crash_loop_limit: Number of consecutive failures without progress after which to stop.
        first_delay: Seconds before a restart. It doubles with each further failure without progress. If None,
            there is no delay after an attempt that made progress, and otherwise it starts at `FIRST_DELAY`.
    """

    def __init__(self, max_restarts: int | None, crash_loop_limit: int, first_delay: float | None) -> None:
        self._max_restarts = max_restarts
        self._crash_loop_limit = crash_loop_limit
        self._first_delay = FIRST_DELAY if first_delay is None else first_delay
        self._delay_after_progress = first_delay or 0.0
        self._restarts = 0
        self._failures = 0
        self._delay = self._first_delay
        self._newest: dict[tuple[str, int], int] = {}
        """The newest committed step, by job and the step from which it resumed."""
        self._latest: dict[str, int] = {}
        """The step of each job after its last attempt."""

    @property
    def failures(self) -> int:
        """The number of attempts in a row that have failed without progress."""
        return self._failures

    def decide(self, result: AttemptResult) -> Restart | Stop:
        """Record the result of an attempt and return what to do next."""
        if result.status == 0:
            return Stop()
        if result.terminated:
            return Stop("termination was requested")
        if result.status in (126, 127) and not result.resumed:
            return Stop(f"status {result.status} means that a program is missing or cannot be executed")
        progress = self._record_progress(result) or result.standby >= MIN_STANDBY
        self._failures = 0 if progress else self._failures + 1
        if self._failures >= self._crash_loop_limit:
            return Stop(self._describe_crash_loop(result))
        if self._max_restarts is not None and self._restarts >= self._max_restarts:
            return Stop(f"the limit of --max-restarts {self._max_restarts} is reached")
        self._restarts += 1
        longer = min(2 * self._delay, max(MAX_DELAY, self._first_delay))
        self._delay = longer if self._failures > 1 else self._first_delay
        return Restart(self._restarts, self._delay if self._failures else self._delay_after_progress)

    def _record_progress(self, result: AttemptResult) -> bool:
        # On a new node, auto-attach needs one attempt for each finished job that the script skips.
        progress = self._restarts > 0 and any(step and job not in self._latest for job, step in result.resumed.items())
        for job, resumed in result.resumed.items():
            # Unfinished jobs that started from scratch are compared with each other: the name may change each time.
            start = (job if resumed or job in result.finished else "", resumed)
            self._latest[job] = committed = result.committed.get(job, resumed)
            if committed > self._newest.get(start, resumed):
                self._newest[start] = committed
                progress = True
        return progress

    def _describe_crash_loop(self, result: AttemptResult) -> str:
        attempts = "1 attempt" if self._failures == 1 else f"{self._failures} attempts in a row"
        steps = ", ".join(
            f"job {job} started from step 0 instead of resuming"
            if step and result.resumed.get(job) == 0
            else f"job {job} is still at step {step}"
            for job, step in sorted(self._latest.items())
        )
        return f"crash loop: {attempts} failed without committing a newer step ({steps or 'no job started training'})"
