"""Tell `baftd run` that a job's weights are not finite or its replicas differ, and whether that lasts.

Some scripts repair their own state. They get a few steps for that, after which a snapshot is requested to check.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from baftd.checkpoint.model._incident import BadState
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import SnapshotRequester, finished_step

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
    if mark := next((one for one in history.head.divergences if one.stop is None), None):
        step, reason = mark.start, str(mark)
        advice = (
            "Check the data and the learning rate near that step, and start the job again. "
            f"`baftd restore --job {job.name} --step N` selects an earlier step."
        )
    elif difference := job.equality.refused:
        step, _, reason = difference
        advice = "Then start the job again."
    elif has_finished and (mark := history.head.divergence(job.committed_step)):  # Another node saw the difference.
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


class BadStateWatch:
    """Decides `BadState.is_lasting` for all jobs. Only calls of `check` advance it."""

    def __init__(self, requester: SnapshotRequester) -> None:
        self._requester = requester
        self._waits: WeakKeyDictionary[LocalJob, _Grace] = WeakKeyDictionary()

    def check(self, job: LocalJob) -> BadState | None:
        """Return the bad state of the current attempt, if it has one."""
        if (token := job.token) is None or (bad := find_bad_state(job)) is None:
            return None
        now, grace = job.context.clock(), self._waits.get(job)
        newest = max(bad.step, job.committed_step, job.equality.refused[1] if job.equality.refused else 0)
        if grace is None or grace.key != (token.epoch, bad.step):
            # A full scan marks steps in retrospect, so those committed so far may not have been checked.
            grace = self._waits[job] = _Grace((token.epoch, bad.step), now, max(bad.step + REPAIR_STEPS, newest + 1))
        if job.recorder.record.paused_ranks:
            grace.since = now
        clients = job.clients.of_attempt(job.name, token.incarnation)
        steps = [finished_step(job, one) for one in clients if one.alive and not one.has_ended]
        reached = max(steps, default=0)
        if grace.asked_at == inf and reached >= grace.target and now - grace.since >= REPAIR_SECONDS:
            grace.asked_at, grace.asked_in = now, reached
        is_confirmed = grace.asked_at < inf and newest >= grace.target
        is_pending = any(step > newest for table in job.machine.tables.values() for step in table.live_steps(token))
        has_no_slot = not is_pending and any(job.machine.allocator.lacks_slot(one.rank) for one in clients)
        if grace.asked_at < inf and not is_confirmed and not has_no_slot:  # A rank would wait for a slot at every step.
            self._requester.request_once(job, token, grace.target)
        is_missing = now - grace.asked_at >= REPAIR_SECONDS and reached >= grace.asked_in + SNAPSHOT_STEPS
        has_ended = bool(clients) and not steps
        limit = max(MAX_WAIT, (REPAIR_STEPS + SNAPSHOT_STEPS) * job.progress.median_step) + MAX_WAIT * is_pending
        is_lasting = is_confirmed or ((is_missing or has_ended) and not is_pending) or now - grace.since >= limit
        return replace(bad, is_lasting=is_lasting)
