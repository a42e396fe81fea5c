"""Decide whether and when a failed command is restarted. This module has no I/O."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from baftd.run.liveness import RemoteRank
from baftd.supervision.model.incident import Action
from baftd.supervision.rank_state import RankState

__all__ = ["MAX_DELAY", "AttemptResult", "RankZeroWait", "Restart", "RestartPolicy", "Stop"]

FIRST_DELAY = 1.0
"""Seconds at which the back-off starts by default."""
MAX_DELAY = 60.0
"""Upper limit of the back-off in seconds, unless the first delay is longer."""
CRASH_LOOP_LIMIT = 3
RETRY_TIME = 3600.0
"""Seconds for which an unattended run that has trained waits for the cause of a crash loop to go away."""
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
        initial: If no trainer has ever reported, as from another container, the committed steps before the run.
        duration: For how many seconds it ran.
        advanced_in_cluster: Whether one of the run's jobs committed or finished on any node meanwhile.
        finished_in_cluster: Whether all of them have finished.
        action: The response to the incident that has ended it.
        is_node_at_fault: Whether it has failed on one node of a roster, which can be replaced if it fails again.
        is_unsaved: Whether a trainer has done all its work, and has failed only to say that its last step is lost.
        ended_at: When it ended, on a monotonic clock.
    """

    status: int
    terminated: bool = False
    resumed: Mapping[str, int] = field(default_factory=dict)
    committed: Mapping[str, int] = field(default_factory=dict)
    finished: Collection[str] = ()
    initial: Mapping[str, int] | None = None
    duration: float = 0.0
    advanced_in_cluster: bool = False
    finished_in_cluster: bool = False
    action: Action = field(default_factory=Action)
    is_node_at_fault: bool = False
    is_unsaved: bool = False
    ended_at: float = 0.0


@dataclass(frozen=True)
class Restart:
    """Start the command again after `delay` seconds. `number` counts restarts from 1."""

    number: int
    delay: float
    retries_for: float = 0.0
    """If this is already a crash loop, the seconds that are left of `RETRY_TIME`."""


@dataclass(frozen=True)
class Stop:
    """Do not start the command again. `reason` is empty if it succeeded."""

    reason: str = ""
    finished_elsewhere: bool = False
    """Whether the run succeeds although its command failed, because the job has finished without this node."""
    is_crash_loop: bool = False


def _cannot_execute(result: AttemptResult) -> bool:
    """Return True if a shell could not run a program, and nothing suggests that another attempt could."""
    may_recover = result.resumed or result.action.keeps_trying or result.is_node_at_fault
    return result.status in (126, 127) and not may_recover


class RestartPolicy:
    """Restarts a command as long as its attempts commit new steps.

    An attempt made progress if it committed a newer step than every earlier attempt that resumed from the same step.
    Steps after a rollback therefore count, and a script that starts from scratch each time does not restart forever.
    A node is a spare if the job advanced although no trainer resumed on it. It waits until the job has finished.

    Args:
        max_restarts: Total number of restarts, or None for no limit.
        crash_loop_limit: Number of consecutive failures without progress after which to stop. If None, it is
            `CRASH_LOOP_LIMIT`, and an action can also ask for `RETRY_TIME`.
        first_delay: Seconds before a restart. It doubles with each further failure without progress. If None,
            there is no delay after an attempt that made progress, and otherwise it starts at `FIRST_DELAY`.
    """

    def __init__(self, max_restarts: int | None, crash_loop_limit: int | None, first_delay: float | None) -> None:
        self._max_restarts = max_restarts
        self.crash_loop_limit = crash_loop_limit or CRASH_LOOP_LIMIT
        self._retry_time = 0.0 if crash_loop_limit else RETRY_TIME
        self._failing_since = 0.0
        self._first_delay = FIRST_DELAY if first_delay is None else first_delay
        self._delay_after_progress = first_delay or 0.0
        self.restarts = 0
        self.failures = 0
        """The number of attempts in a row that have failed without progress."""
        self._delay = self._first_delay
        self._newest: dict[tuple[str, int], int] = {}
        """The newest committed step, by job and the step from which it resumed."""
        self._latest: dict[str, int] = {}
        """The step of each job after its last attempt."""

    def decide(self, result: AttemptResult) -> Restart | Stop:
        """Record the result of an attempt and return what to do next."""
        if result.status == 0:
            return Stop()
        if result.terminated:
            return Stop("termination was requested")
        if result.is_unsaved:
            return Stop(f"status {result.status} means that the training has ended, but its last step is not durable")
        is_spare = result.advanced_in_cluster and not result.resumed
        if is_spare and result.finished_in_cluster:
            return Stop(finished_elsewhere=True)
        if (initial := result.initial) is not None:
            resumed = {job: initial.get(job, 0) for job, step in result.committed.items() if step}
            result = replace(result, resumed=resumed)
        action = result.action
        if action.stop:
            return Stop(action.stop)
        if _cannot_execute(result):
            return Stop(f"status {result.status} means that a program is missing or cannot be executed")

        was_on_standby = is_spare and result.duration >= MIN_STANDBY
        made_progress = self._record_progress(result) or was_on_standby
        if not self.failures:
            self._failing_since = result.ended_at
        if made_progress or action.is_excused:
            self.failures = 0
        else:
            self.failures += 1

        retry_time_left = 0.0
        if self.failures >= self.crash_loop_limit:
            if action.keeps_trying:
                retry_time_left = self._failing_since + self._retry_time - result.ended_at
            if retry_time_left <= 0:
                return Stop(self._describe_crash_loop(result), is_crash_loop=True)
        if self._max_restarts is not None and self.restarts >= self._max_restarts:
            return Stop(f"the limit of --max-restarts {self._max_restarts} is reached")
        self.restarts += 1
        return Restart(self.restarts, self._next_delay(), retry_time_left)

    def _next_delay(self) -> float:
        """Advance the back-off, and return the seconds before the next attempt."""
        if self.failures > 1:
            self._delay = min(2 * self._delay, max(MAX_DELAY, self._first_delay))
        else:
            self._delay = self._first_delay
        return self._delay if self.failures else self._delay_after_progress

    def _record_progress(self, result: AttemptResult) -> bool:
        # On a new node, auto-attach needs one attempt for each finished job that the script skips.
        progress = self.restarts > 0 and any(step and job not in self._latest for job, step in result.resumed.items())
        for job, resumed in result.resumed.items():
            # Unfinished jobs that started from scratch are compared with each other: the name may change each time.
            start = (job if resumed or job in result.finished else "", resumed)
            self._latest[job] = committed = result.committed.get(job, resumed)
            if committed > self._newest.get(start, resumed):
                self._newest[start] = committed
                progress = True
        return progress

    def _describe_crash_loop(self, result: AttemptResult) -> str:
        attempts = "1 attempt" if self.failures == 1 else f"{self.failures} attempts in a row"
        steps = ", ".join(
            f"job {job} started from step 0 instead of resuming"
            if step and result.resumed.get(job) == 0
            else f"job {job} is still at step {step}"
            for job, step in sorted(self._latest.items())
        )
        return f"crash loop: {attempts} failed without committing a newer step ({steps or 'no job started training'})"


class RankZeroWait:
    """Delays a restart, at most until `deadline`, while rank 0 of the failed attempt still runs on another node.

    That node usually hosts the launchers' store. A launcher that joins the old store never meets the new one.

    Attributes:
        members: The local ranks whose peers to ask for. It is empty if there is nothing to wait for.
    """

    def __init__(self, ranks: Sequence[RankState], deadline: float) -> None:
        members = [rank for rank in ranks if rank.epoch]
        self.members = [] if any(rank.rank == 0 for rank in members) else members
        self._deadline = deadline
        self._first: RemoteRank | None = None

    def awaited_node(self, now: float, remote: Sequence[RemoteRank] | None) -> str | None:
        """Return the node to wait for, given the live ranks on other nodes, or None if the restart may begin."""
        zero = next((rank for rank in remote or () if rank.rank == 0), None)
        if zero is None or now >= self._deadline:
            return None
        self._first = self._first or zero
        return zero.node if zero.step <= self._first.step + 1 else None  # otherwise it trains without this node
