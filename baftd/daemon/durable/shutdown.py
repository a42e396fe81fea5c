"""Make the last steps durable, and let running writes and replications finish, before the daemon stops."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from baftd.daemon.durable.persist import newest_persistable, persist_unloaded_parent, unloaded_parent
from baftd.daemon.job.attempt_end import ACTIONS
from baftd.daemon.job.durable.requests import RECHECK_INTERVAL, Reason, Request
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.job.snapshot_requests import committed_step
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import ALL_WORK
from baftd.daemon.runtime.fanout import (
    LONG_DELEGATE_TIMEOUT,
    ask_delegates,
    count_shards,
    find_delegates,
    until_stalled,
)
from baftd.errors import BaftError, Degraded, Unreachable
from baftd.supervision.last_steps import LastStep
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.delegates import DelegatedParentWrite


async def until_all_stalled(context: DaemonContext, jobs: Collection[LocalJob]) -> None:
    """Return once no node has written or replicated any of these jobs for as long as a shutdown allows."""
    timeout = ACTIONS["shutdown"].deadline
    waits = (until_stalled(context, job.name, timeout, ("replication", "transfer", "write")) for job in jobs)
    await asyncio.gather(asyncio.sleep(timeout), *waits)
    context.log.warning("not_durable", why=f"no node has written anything for {timeout:g} s")


async def save_jobs(context: DaemonContext, jobs: Collection[LocalJob], *, terminated: bool) -> None:
    """Wait until no write is running and no selected step can still become durable, since this node may finalize it.

    `terminated` is whether the daemon has received SIGTERM.
    """
    context.is_shutting_down = True
    await asyncio.gather(*(_save_job(job, terminated) for job in jobs))


async def _save_job(job: LocalJob, terminated: bool) -> None:
    job.durable.expedite()
    job.final_replication.advance()
    attempt = job.token if job.token and job.machine.participates_in(job.token) else None
    requested, is_lost, announced = None, False, ""
    while True:
        # A digest on another node can still commit a step, and a restore can still open an epoch.
        if (state := (job.token, committed_step(job))) != requested and _needs_last_write(job, terminated):
            requested = state
            await _request_last_step(job)
        elif job.durable.is_busy or (_holds_selected_step(job) and not is_lost):
            if not announced:
                announced = format_pending([job])
                job.log.info("ending", when=f"{announced} is durable", or_else="baftd stop --force")
            is_lost |= not await _finish_step(job)
        else:
            break
    if attempt is not None and job.context.coordinator.is_multi_node:
        await job.final_replication.wait(attempt)


def _holds_selected_step(job: LocalJob) -> bool:
    selected = job.view.persisting if job.view is not None and not job.closed else ()
    return any(job.machine.find_slot(rank, checkpoint) for rank in job.machine.tables for checkpoint in selected)


def _needs_last_write(job: LocalJob, terminated: bool) -> bool:
    view = job.view
    if job.context.tier is None or job.closed or view is None or view.token is None or view.finished:
        return False
    is_idle = not job.orphans and not any(client.is_training for client in job.clients.of_job(job.name))
    was_restoring = unloaded_parent(job) not in (None, view.durable)
    is_at_risk = terminated and is_idle and (was_restoring or job.machine.participates_in(view.token))
    end = job.end_of(view.token)
    return end.needs("persist", shutdown=True, reclaim=end.is_signaled or is_at_risk)


async def _request_last_step(job: LocalJob) -> None:
    """Request the newest commit, then wait for other nodes' digests that could complete a newer one."""
    context = job.context
    try:
        await job.verifier.flush()
        if _is_saved(job):
            return
        await context.coordinator.require(job.name)
        await job.flush(salvage=False)
        await _request_parent_write(job)
        if job.token is not None and (newest := newest_persistable(job)) is not None:
            await job.durable.request_last(job.token, newest.step)
        if _newest_sealed(job) > committed_step(job):
            await count_shards(context, job.name, ())
        await job.durable.refresh_view()
    except BaftError as error:
        job.log.warning("not_durable", why=str(error))


async def _request_parent_write(job: LocalJob) -> None:
    """Have one daemon call `persist_unloaded_parent`, which asks all nodes. Every node of the job may get here."""
    context = job.context
    if unloaded_parent(job) is None:
        return
    delegates = await find_delegates(context, job.name)
    request = DelegatedParentWrite(node=context.node, job=job.name)
    await ask_delegates(context, delegates, request, Ack, LONG_DELEGATE_TIMEOUT, follow=ALL_WORK)
    await job.durable.refresh_view()


async def write_parent_for_others(context: DaemonContext, job: LocalJob | None) -> Ack:
    """Answer a `DelegatedParentWrite`. Raise `Unreachable` to have another node asked."""
    if job is None or job.closed or context.tier is None:
        raise Unreachable(f"node {context.node} cannot persist the job.")
    await job.durable.refresh_view()
    try:
        await persist_unloaded_parent(context, job, ACTIONS["shutdown"].deadline)
    except Unreachable as error:  # Another delegate would miss the same node.
        raise Degraded(error.message, hint=error.hint) from error
    return Ack()


def _newest_sealed(job: LocalJob) -> int:
    """Return the newest step that a local rank holds and that is not aborted, or 0."""
    token, tables = job.token, job.machine.tables.values()
    return max((step for table in tables if token for step in table.live_steps(token)), default=0)


def _is_saved(job: LocalJob) -> bool:
    view = job.view
    return bool(
        view and view.durable == (view.committed or view.restored) and _newest_sealed(job) <= committed_step(job)
    )


async def _finish_step(job: LocalJob) -> bool:
    """Wait for this node's work, or else for that of the others. Return False if theirs cannot finish."""
    if job.durable.is_busy:
        await job.wait_until(lambda: not job.durable.is_busy, RECHECK_INTERVAL)
        return True
    assert job.token is not None
    outcome = await job.durable.wait(Request(Reason.SHUTDOWN, job.token))
    if outcome.status == "unreachable":
        job.log.warning("not_durable", why=str(outcome.error))
    return outcome.status not in ("lost", "unreachable")


def last_steps(jobs: Collection[LocalJob], *, terminated: bool) -> dict[str, LastStep]:
    """Return the preempted jobs whose newest step is durable, for a `baftd run` that outlives the daemon."""
    steps = {}
    for job in jobs:
        view = job.view
        if view is not None and view.token is not None and _needs_last_write(job, terminated):
            newest = view.committed or view.restored
            if newest is not None and newest == view.durable:
                steps[job.name] = LastStep(view.token.epoch, newest.step, job.durable.path_of(newest))
    return steps


def format_pending(jobs: Collection[LocalJob]) -> str:
    """Describe the steps that the stopping daemon waits for."""
    steps = {(job.name, checkpoint.step) for job in jobs for checkpoint, _ in job.durable.writes}
    steps |= {(job.name, step) for job in jobs if job.view is not None for step in job.view.persist}
    return ", ".join(f"step {step} of job {job}" for job, step in sorted(steps)) or "the last step"
