"""Write a job's newest in-memory checkpoint to the durable tier on demand."""

from __future__ import annotations

import contextlib

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.view import JobView
from baftd.coordination.calls import WantDurable
from baftd.daemon.durable.drain import RECHECK_INTERVAL, can_become_durable, newest_persistable
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime._fanout import (
    REQUEST_TIMEOUT,
    ask_node,
    expedite_writes,
    live_peers,
    memory_shards,
)
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import Degraded, Unreachable, UsageError
from baftd.wire.messages.nodes import InventoryReply, InventoryRequest

__all__ = ["persist_newest", "persist_parent", "required_view"]


async def required_view(context: DaemonContext, job: str) -> JobView:
    """Return a job's view for a caller that waits for a commit. See `Coordinator.require`."""
    if context.coordinator.health().serves(job):
        with contextlib.suppress(Unreachable):  # `require` raises it again if there is no other coordinator.
            return await context.coordinator.view(job)
    await context.coordinator.require(job)
    return await context.coordinator.view(job)


async def persist_newest(
    context: DaemonContext, job: LocalJob, *, timeout: float = 600.0, hold: bool = False
) -> CheckpointId | None:
    """Make the newest checkpoint committed in memory durable, and wait for the write.

    Args:
        timeout: Seconds to wait.
        hold: Keep renewing the hold that a restore in progress has placed on other nodes' slots.

    Returns:
        The newest durable checkpoint, which can be a later step if the job is training. None if there is no durable
        tier, or if the current attempt has no complete checkpoint of its own world size in memory.

    Raises:
        Degraded: The write failed or timed out.
        Fenced: Another attempt has started.
        Unreachable: The coordinator does not respond.
    """
    if context.tier is None:
        return None
    await context.coordinator.require(job.name)
    await job.flush()
    await _report_parent(context, job)
    token, newest = job.token, newest_persistable(job)
    if token is None or newest is None:
        return None
    requested_in = ""
    next_check = context.clock()
    deadline = next_check + timeout
    while True:
        seen = _write_state(job)
        view = await required_view(context, job.name)
        if view.durable is not None and view.durable >= newest:
            return view.durable
        if not requested_in or (view.store != requested_in and view.committed is not None):  # a new coordinator
            await context.coordinator.submit(job.name, WantDurable(token, newest.step))
            requested_in = view.store
            continue
        is_requested = view.store == requested_in
        if view.token != token or (is_requested and not view.persist):
            cause = "the write failed"
            break
        if context.clock() >= deadline:
            cause = f"the write did not finish within {timeout:g} s"
            break
        if is_requested and context.clock() >= next_check:
            next_check = context.clock() + RECHECK_INTERVAL
            nodes = [context.node, *await live_peers(context)]
            (await expedite_writes(context, nodes, job.name, hold=hold)).log_errors(context, job.name)
            if not await can_become_durable(context, job) and job.view == view:
                cause = "a node that held part of it is gone"
                break
        left = min(RECHECK_INTERVAL, deadline - context.clock())
        await job.wait_until(lambda: _write_state(job) != seen, left)  # noqa: B023  # awaited within the iteration
    raise Degraded(
        f"step {newest.step} of job {job.name} could not be made durable: {cause}.",
        hint=f"Run `baftd status --job {job.name}` for details.",
    )


def _write_state(job: LocalJob) -> tuple[object, ...]:
    """Return the parts of the job's view that a wait for a durable write depends on."""
    view = job.view
    return (view.store, view.token, view.durable, view.persist, view.committed is None) if view else ()


async def persist_parent(context: DaemonContext, job: LocalJob, parent: CheckpointId) -> str:
    """Make the checkpoint that the running attempt resumed from durable, if it is not yet, and return its path.

    Raises `UsageError` without a durable tier, and otherwise as `persist_newest`.
    """
    if context.tier is None:
        raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
    stored = await context.workers.query_storage(context.tier.describe, job.name, parent)
    if stored is None or stored.state != "complete":
        # Other nodes may still be reporting that they loaded it.
        await job.wait_until(lambda: newest_persistable(job), REQUEST_TIMEOUT)
        await persist_newest(context, job, timeout=context.settings.durable_timeout)
        stored = await context.workers.query_storage(context.tier.describe, job.name, parent)
    if stored is None or stored.state != "complete":
        raise Degraded(
            f"job {job.name} resumed from step {parent.step} in memory, which its current ranks cannot persist.",
            hint="After changing the number of ranks, train one step before calling save().",
        )
    return stored.path


async def _report_parent(context: DaemonContext, job: LocalJob) -> None:
    """Commit the checkpoint that the epoch starts from if no process is going to load it.

    That is the state after `baftd restore` or a failed load. Only a committed checkpoint can be made durable.
    """
    view = job.view
    if view is None or view.committed is not None or view.restored is None:
        return
    head = view.lineage[0]
    shards, answers = await memory_shards(context, sorted([context.node, *await live_peers(context)]), job.name)
    answers.raise_first_error()
    holders = {
        held.shard.rank: held.source.node
        for held in shards
        if held.source.tier == "memory" and held.shard.checkpoint == view.restored and held.shard.world == head.world
    }
    if len(holders) < head.world or any(reply.living for reply in answers.replies.values()):
        return
    for node in sorted(set(holders.values())):
        ranks = [rank for rank, holder in holders.items() if holder == node]
        parent = (wire_token(head.token), ranks)
        request = InventoryRequest(node=context.node, job=job.name, rescue=True, report_parent=parent)
        await ask_node(context, node, request, InventoryReply)
    job.apply(job.machine.apply_view(await context.coordinator.view(job.name)))
