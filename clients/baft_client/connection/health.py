"""Detect that a job has stopped committing, and report its problems in the trainer's log.

Stalls are detected in the trainer because it knows which snapshots were due, even without a daemon. The heartbeat
carries a stall to the daemon and brings back the other problems of the job (`baftd.daemon.status.health`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import inf

from baftd.errors import StateTreeError, UnsupportedTensor
from baftd.telemetry import Logger
from baftd.wire.messages.keepalive import Problem, Stall

__all__ = ["PERMANENT", "ProblemReporter", "StallDetector"]

MIN_FAILURES = 3
FAILURE_SECONDS = 2.0
"""A job is stalled after `MIN_FAILURES` failed snapshots over this many seconds without a commit."""
COMMIT_TIMEOUT = 30.0
"""Seconds of training without a commit after which a job is stalled, even if no snapshot failed on this rank."""
MAX_GAP = COMMIT_TIMEOUT / 3
"""Most seconds counted between two due snapshots, so that a long interval or an evaluation is not a stall."""
MIN_COMMIT_RATE = 400e6
"""Bytes per second. A job is not stalled before its shard could have been copied and digested at this rate."""
BACKPRESSURE = frozenset({"no_slot", "not_divided", "late", "cadence"})
"""Kinds of skipped snapshots that are normal while steps are faster than the daemon."""
PERMANENT = frozenset({StateTreeError.code, UnsupportedTensor.code})
"""Kinds of skipped snapshots that repeat until the script changes its state, so that the first one is a stall."""
FIRST_REPEAT, MAX_REPEAT = 5.0, 300.0
"""Seconds between warnings about one problem. The delay doubles after each warning."""
HOST_FAULT = "host_"
"""The prefix of the problem kinds that describe the daemon's host."""

_NOT_COMMITTED = "this rank's snapshots are waiting for another rank or the coordinator; run `baftd status`"


class StallDetector:
    """Track the snapshots that were due since the last commit. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.shard_bytes = 0
        self.failure: tuple[int, str] | None = None
        """The newest failed snapshot that no commit has followed, and its description."""
        self._reset(0)

    def _reset(self, committed: int) -> None:
        self.stall: Stall | None = None
        self.failures = 0
        self.committed = committed
        self.first_failed_step = inf
        if self.failure is not None and self.failure[0] <= committed:
            self.failure = None
        self._abort = self._backpressure = ""
        self._waited = 0.0
        self._first_due = self._last_due = self._first_failure = inf

    @property
    def reason(self) -> str:
        """Why snapshots are not committed. A busy slot comes last, because the other causes lead to one."""
        return self.failure[1] if self.failure else self._abort or self._backpressure or _NOT_COMMITTED

    def record_commit(self, step: int) -> None:
        """Record the newest step that can be restored."""
        if step > self.committed:
            self._reset(step)

    def record_due(self, step: int, now: float) -> None:
        """Record that a snapshot of `step` was due, whatever its outcome."""
        self._waited += min(MAX_GAP, max(0.0, now - self._last_due))
        self._first_due, self._last_due = min(self._first_due, now), now
        if self._waited >= COMMIT_TIMEOUT and now - self._first_due >= self.shard_bytes / MIN_COMMIT_RATE:
            self.mark_stalled(step)

    def record_allocation(self) -> None:
        """Record that a due snapshot found its slot still being allocated. That time is not a stall."""
        self._waited, self._first_due = 0.0, self._last_due

    def record_skip(self, step: int, kind: str, reason: str, now: float) -> None:
        """Record that the snapshot of `step` was skipped or dropped."""
        description = f"step {step} was skipped ({kind}): {reason}"
        if kind in BACKPRESSURE:
            self._backpressure = description
            return
        self.failure = (step, description)
        self.failures += 1
        self._first_failure, self.first_failed_step = min(self._first_failure, now), min(self.first_failed_step, step)
        is_lasting = self.failures >= MIN_FAILURES and now - self._first_failure >= FAILURE_SECONDS
        if is_lasting or kind in PERMANENT:
            self.mark_stalled(step)

    def record_abort(self, step: int, reason: str) -> None:
        """Record the daemon's reason why `step` cannot be committed, which may concern another rank."""
        if step > self.committed:
            self._abort = f"step {step} was aborted: {reason}"

    def mark_stalled(self, step: int) -> None:
        """Consider the job stalled until its next commit."""
        since = f" since step {self.committed}" if self.committed else ""
        message = f"no checkpoint has been committed{since} and training is at step {step}: {self.reason}"
        self.stall = Stall(self.committed, message[:4000])


class ProblemReporter:
    """Log each problem repeatedly, with exponential backoff."""

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._schedule: dict[tuple[str, bool], tuple[float, float]] = {}
        """(kind, fatal) -> (earliest time of the next warning, the delay before it)."""

    def report_host_faults(self, problems: Sequence[Problem], now: float) -> list[Problem]:
        """Warn about the faults of the daemon's host, and return the other problems.

        The I/O thread calls this, because a fault may be the reason why training does not reach the next step.
        """
        self.report([problem for problem in problems if problem.kind.startswith(HOST_FAULT)], None, now)
        return [problem for problem in problems if not problem.kind.startswith(HOST_FAULT)]

    def report(self, problems: Iterable[Problem], step: int | None, now: float) -> list[Problem]:
        """Warn about the problems that are not rate-limited, and return them."""
        reported = []
        for problem in problems:
            key = (problem.kind, problem.fatal)
            due, delay = self._schedule.get(key, (-inf, 0.0))
            if now >= due:
                delay = FIRST_REPEAT if now - due > MAX_REPEAT else min(MAX_REPEAT, 2 * delay)
                self._schedule[key] = (now + delay, delay)
                position = {} if step is None else {"step": step}
                self._log.warning("unprotected", **position, kind=problem.kind, why=problem.message)
                reported.append(problem)
        return reported
