"""Keep the replicas of a good step from being replaced by those of a doubtful one, until a good step is durable.

A step is *doubtful* if it is marked as diverged, or if only overflows have followed the last update in it. A complete
round frees the previous one, so the round of such a step waits. In a healthy job, the next applied update ends the
wait. Otherwise the write of the last good step does (`baftd.daemon.job.validation.overflows`).

A round needs the report of every node, so one node that waits is enough, and they need not agree. The waiting round
occupies a slot, and therefore goes ahead if a trainer cannot continue without one. If training stops, the good step is
written first.

Some trainers learn of an overflow only after the previous step's snapshot is sealed. A round that is faster than that
report waits for it, but only briefly.
"""

from __future__ import annotations

from baftd.checkpoint.health.node_loss import shares_one_store
from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import LocalJob

POLL_INTERVAL = 1.0
MIN_IDLE_SECONDS, IDLE_STEPS = 60.0, 4
"""After both without a step, training has stopped. A trainer on another node may be waiting for a slot."""
START_SECONDS = 1800.0
"""The same for an attempt that has yet to commit a step."""
REQUEST_SECONDS = 3.0
"""The time for a write that the node of rank 0 requests to appear in this node's view."""
REPORT_STEPS = 2
"""The steps after a snapshot within which a trainer reports the outcome of the next update."""


def is_doubtful(job: LocalJob, checkpoint: CheckpointId) -> bool:
    """Return True if a restart may have to go back to before `checkpoint`."""
    is_marked = job.machine.history.divergence(checkpoint) is not None
    return is_marked or job.divergence.overflows.casts_doubt_on(checkpoint)


async def wait_for_next_update(job: LocalJob, checkpoint: CheckpointId) -> None:
    """Wait briefly until a loss scaler has applied or skipped the update after `checkpoint`."""
    overflows = job.divergence.overflows

    def is_settled() -> bool:
        # An older report is from a trainer that does not report every step.
        is_pending = max(1, checkpoint.step - 1) <= overflows.first_unproven_step <= checkpoint.step
        cannot_wait = overflows.is_trainer_blocked or job.final_replication.is_needed()
        return not is_pending or cannot_wait or is_doubtful(job, checkpoint)

    has_replicas = job.view is not None and job.view.peer is not None
    if has_replicas and checkpoint.epoch == job.machine.history.epoch:
        await job.wait_until(is_settled, REPORT_STEPS * job.progress.median_step)


async def wait_until_replaceable(job: LocalJob, checkpoint: CheckpointId) -> None:
    """Wait while the round of `checkpoint` would replace the only good step that survives a node's loss."""
    context, overflows = job.context, job.divergence.overflows
    nodes = await context.coordinator.nodes(max_age=context.settings.node_lease)
    has_store = context.tier is not None and nodes.derive(shares_one_store)

    def is_replaceable() -> bool:
        return not _is_at_stake(job, checkpoint, has_store=has_store) or overflows.is_trainer_blocked

    step = job.highest_step
    stepped_at = context.clock()
    has_stopped = False
    while not is_replaceable():
        if job.highest_step != step:
            step = job.highest_step
            stepped_at = context.clock()
        awaits_update = overflows.casts_doubt_on(checkpoint) and not has_stopped
        if not awaits_update and not (has_store and _is_writing_good_step(job)):
            break
        timeout = POLL_INTERVAL
        if awaits_update and _has_stopped(job, idle_seconds=context.clock() - stepped_at):
            has_stopped = True
            timeout = REQUEST_SECONDS if has_store else 0.0
            await overflows.persist_before_end()
        job.replicas.placement.sending_since = None
        await job.wait_until(is_replaceable, timeout)
        job.copy_watch.on_deliberate_wait(context.clock())
        job.replicas.placement.sending_since = context.clock()


def _is_at_stake(job: LocalJob, checkpoint: CheckpointId, *, has_store: bool) -> bool:
    """Return True if `checkpoint` is doubtful, and the replicated step is good and newer than any good durable one."""
    replicated = job.view.peer if job.view is not None else None
    if replicated is None or is_doubtful(job, replicated) or not is_doubtful(job, checkpoint):
        return False
    as_new = (durable for durable in job.durable.recent if durable.step >= replicated.step)
    is_covered = any(job.machine.history.valid(durable) and not is_doubtful(job, durable) for durable in as_new)
    return not (has_store and is_covered)


def _is_writing_good_step(job: LocalJob) -> bool:
    return job.view is not None and any(not is_doubtful(job, checkpoint) for checkpoint in job.view.persisting)


def _has_stopped(job: LocalJob, *, idle_seconds: float) -> bool:
    """Return True if no further update is to be expected soon."""
    if job.view is None or job.final_replication.is_needed():
        return True
    if not job.view.has_own_commit:
        return idle_seconds > START_SECONDS
    return idle_seconds > max(MIN_IDLE_SECONDS, IDLE_STEPS * job.progress.median_step)
