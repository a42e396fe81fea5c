"""Tell `baftd run` that a job's weights are not finite or its replicas differ, and whether that lasts.

Some scripts repair their own state. They get a few steps for that, after which a snapshot is requested to check.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from baftd.checkpoint.model.ids import FencingToken
from baftd.daemon.job.local_job import LocalJob, finished_step
from baftd.daemon.job.snapshot_requests import SnapshotRequester
from baftd.supervision.model.incident import BadState

REPAIR_STEPS, REPAIR_SECONDS = 5, 1.5
"""What a script gets, at least, to repair its state."""
SNAPSHOT_STEPS = 3
"""Further steps after which a snapshot that has not been taken is no longer expected."""
MAX_WAIT = 50.0
"""Seconds for a job that reports no steps, such as one that only saves, and as many again for a slow snapshot."""


def find_bad_state(job: LocalJob, *, has_finished: bool = False) -> BadState | None:
    """Describe what is wrong with the current attempt. Once it `has_finished`, only durable steps are left."""
    history, view = job.machine.history, job.view
    if history.head is None or view is None:
        return None
    if mark := next((one for one in history.head.divergences if one.is_ongoing_failure), None):
        step, reason = mark.start, str(mark)
        advice = (
            "Check the data and the learning rate near that step, and start the job again. "
            f"`baftd restore --job {job.name} --step N` selects an earlier step."
        )
    elif difference := job.equality.refused:
        step, _, reason = difference
        advice = "Then start the job again."
    elif has_finished and (mark := history.head.failure(job.committed_step)):  # Another node saw the difference.
        step, reason, advice = job.committed_step + 1, str(mark), "Check the devices, and start the job again."
    else:
        return None
    in_memory = () if has_finished else (view.last_finite, view.peer, *view.persisting)
    kept = filter(None, (*job.durable.recent, *in_memory))
    good = max((one.step for one in kept if history.valid(one) and not history.divergence(one)), default=0)
    return BadState(job=job.name, step=step, good_step=good, reason=reason[:2000], advice=advice, is_lasting=True)


@dataclass
class _Grace:
    """The wait for a repair."""

    key: tuple[int, int]
    """The epoch and the first bad step."""
    since: float
    target: int
    """The step whose snapshot decides."""
    asked_at: float = inf
    asked_in: int = 0
    """When that snapshot was requested, and which step the ranks had finished."""

    @property
    def has_asked(self) -> bool:
        """True once the deciding snapshot has been requested."""
        return self.asked_at < inf

    def is_repair_over(self, now: float, reached: int) -> bool:
        """Return True if the script, which has finished step `reached`, has had its steps and time for a repair."""
        return reached >= self.target and now - self.since >= REPAIR_SECONDS

    def is_snapshot_overdue(self, now: float, reached: int) -> bool:
        """Return True if the requested snapshot should have been taken by step `reached`."""
        return now - self.asked_at >= REPAIR_SECONDS and reached >= self.asked_in + SNAPSHOT_STEPS


class BadStateWatch:
    """Decides `BadState.is_lasting` for all jobs. Only calls of `check` advance it."""

    def __init__(self, requester: SnapshotRequester) -> None:
        self._requester = requester
        self._waits: WeakKeyDictionary[LocalJob, _Grace] = WeakKeyDictionary()

    def check(self, job: LocalJob) -> BadState | None:
        """Return the bad state of the current attempt, if it has one."""
        if (token := job.token) is None or (bad := find_bad_state(job)) is None:
            return None
        now = job.context.clock()
        newest = _newest_checked_step(job, bad)
        grace = self._grace_for(job, token, bad, newest, now)
        if job.recorder.record.paused_ranks:
            grace.since = now

        clients = job.clients.of_attempt(job.name, token.incarnation)
        steps = [finished_step(job, client) for client in clients if client.alive and not client.has_ended]
        reached = max(steps, default=0)
        if not grace.has_asked and grace.is_repair_over(now, reached):
            grace.asked_at = now
            grace.asked_in = reached
        is_confirmed = grace.has_asked and newest >= grace.target
        is_pending = _has_snapshot_after(job, token, newest)
        has_no_slot = not is_pending and any(job.machine.allocator.lacks_slot(client.rank) for client in clients)
        if grace.has_asked and not is_confirmed and not has_no_slot:  # A rank would wait for a slot at every step.
            self._requester.request_once(job, token, grace.target)

        has_ended = bool(clients) and not steps
        expects_no_snapshot = not is_pending and (has_ended or grace.is_snapshot_overdue(now, reached))
        has_timed_out = now - grace.since >= _wait_limit(job, is_pending=is_pending)
        return replace(bad, is_lasting=is_confirmed or expects_no_snapshot or has_timed_out)

    def _grace_for(self, job: LocalJob, token: FencingToken, bad: BadState, newest: int, now: float) -> _Grace:
        """Return the wait for a repair of `bad`, and begin it if there is none."""
        key = (token.epoch, bad.step)
        grace = self._waits.get(job)
        if grace is None or grace.key != key:
            # A full scan marks steps in retrospect, so those committed so far may not have been checked.
            target = max(bad.step + REPAIR_STEPS, newest + 1)
            grace = self._waits[job] = _Grace(key, now, target)
        return grace


def _newest_checked_step(job: LocalJob, bad: BadState) -> int:
    """Return the newest step whose snapshot has been committed or found to be bad."""
    refused_step = job.equality.refused[1] if job.equality.refused else 0
    return max(bad.step, job.committed_step, refused_step)


def _has_snapshot_after(job: LocalJob, token: FencingToken, step: int) -> bool:
    return any(live > step for table in job.machine.tables.values() for live in table.live_steps(token))


def _wait_limit(job: LocalJob, *, is_pending: bool) -> float:
    """Return the seconds after which a bad state counts as lasting, even if no snapshot has confirmed it."""
    limit = max(MAX_WAIT, (REPAIR_STEPS + SNAPSHOT_STEPS) * job.progress.median_step)
    return limit + MAX_WAIT if is_pending else limit
