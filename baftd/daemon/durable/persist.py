"""Write a job's newest in-memory checkpoint to the durable tier on demand."""

from __future__ import annotations

import asyncio
from typing import Any

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardInventory
from baftd.checkpoint.recovery.planner import plan_from_memory
from baftd.daemon.durable.operation import ShardOperation
from baftd.daemon.job.durable.requests import RECHECK_INTERVAL, Reason, Request
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import WRITES
from baftd.daemon.runtime.fanout import (
    REQUEST_TIMEOUT,
    ask_node,
    expedite_writes,
    gather_all,
    live_peers,
    memory_shards,
    until_stalled,
)
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import Degraded, UsageError
from baftd.wire.cluster_timing import round_seconds
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes.durable import ReportParent

__all__ = ["newest_persistable", "persist_newest", "persist_parent", "persist_unloaded_parent"]


def newest_persistable(job: LocalJob) -> CheckpointId | None:
    """Return the newest checkpoint committed in memory, if the current attempt can persist it.

    The restored checkpoint qualifies only if the world size is unchanged. After resharding, ranks hold shards other
    than their own, and no rank writes those.
    """
    view = job.view
    if view is None or view.committed is None or not view.lineage:
        return None
    origin = job.machine.history.find(view.committed.epoch)
    return view.committed if origin is not None and origin.world == view.lineage[0].world else None


async def persist_newest(context: DaemonContext, job: LocalJob, *, timeout: float | None = None) -> CheckpointId | None:
    """Make the newest checkpoint committed in memory durable, and wait for the write.

    Args:
        timeout: Seconds without progress on any node after which the wait ends. Defaults to `durable_timeout`.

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
    timeout = context.settings.durable_timeout if timeout is None else timeout
    if (parent := await persist_unloaded_parent(context, job, timeout)) is not None:
        return parent
    token, newest = job.token, newest_persistable(job)
    if token is None or newest is None:
        return None
    await job.durable.refresh_view()
    pending = await job.durable.begin_wait(Request(Reason.PERSIST, token, newest.step))
    cause = f"the write made no progress for {timeout:g} s"
    expiry: asyncio.Future[Any] = asyncio.ensure_future(until_stalled(context, job.name, timeout, WRITES))
    try:
        while not pending.done() and not expiry.done():  # The effect on other nodes expires unless renewed.
            answers = await expedite_writes(context, [context.node, *await live_peers(context)], job.name)
            answers.log_errors(context, job.name)
            await asyncio.wait([pending, expiry], timeout=RECHECK_INTERVAL, return_when=asyncio.FIRST_COMPLETED)
    finally:
        pending.cancel()
        expiry.cancel()
    if not pending.cancelled():
        if (outcome := pending.result()).status == "durable":
            return outcome.checkpoint
        if outcome.status == "unreachable" and outcome.error is not None:
            raise outcome.error
        cause = "a node that held part of it is gone" if outcome.status == "lost" else "the write failed"
    raise Degraded(
        f"step {newest.step} of job {job.name} could not be made durable: {cause}.",
        hint=f"Run `baftd status --job {job.name}` for details.",
    )


async def persist_parent(context: DaemonContext, job: LocalJob, parent: CheckpointId) -> str:
    """Make the checkpoint that the running attempt resumed from durable, if it is not yet, and return its path.

    Raises `UsageError` without a durable tier, and otherwise as `persist_newest`.
    """
    if context.tier is None:
        raise UsageError("no durable tier is configured.", hint="Set durable_dir in baftd.toml.")
    stored = await context.workers.require_storage(job.name, context.tier.describe, job.name, parent)
    if stored is None or stored.state != "complete":
        # Other nodes may still be reporting that they loaded it.
        await job.wait_until(lambda: newest_persistable(job), REQUEST_TIMEOUT)
        await persist_newest(context, job)
        stored = await context.workers.require_storage(job.name, context.tier.describe, job.name, parent)
    if stored is None or stored.state != "complete":
        raise Degraded(
            f"job {job.name} resumed from step {parent.step} in memory, which its current ranks cannot persist.",
            hint="After changing the number of ranks, train one step before calling save().",
        )
    return stored.path


def unloaded_parent(job: LocalJob) -> CheckpointId | None:
    """Return the epoch's parent if the epoch has no commit yet. Loading the parent commits it."""
    return job.view.restored if job.view is not None and job.view.committed is None else None


async def persist_unloaded_parent(context: DaemonContext, job: LocalJob, timeout: float) -> CheckpointId | None:
    """Prepare or make the durable write of the epoch's parent, if no process is going to load it.

    That is the state after `baftd restore`, a crash flush or a failed load. A parent that is complete in slots is
    committed, so that the coordinator can select it. One that needs replicas or parity is written in place, and only
    then returned.
    """
    restored = unloaded_parent(job)
    if job.view is None or restored is None:
        return None
    head = job.view.lineage[0]
    shards, answers = await memory_shards(context, sorted([context.node, *await live_peers(context)]), job.name)
    holders = {
        held.shard.rank: held.source.node
        for held in shards
        if held.source.tier == "memory" and held.shard.checkpoint == restored and held.shard.world == head.world
    }
    if any(reply.living for reply in answers.replies.values()):
        return None
    if len(holders) < head.world:
        inventory = ShardInventory(context.node, context.instance_id, tuple(shards))
        written = await _write_in_place(job, restored, inventory, timeout)
        if written is None:
            answers.raise_first_error()  # A silent node matters only if the others lack shards.
        return written
    ranks_of: dict[str, list[int]] = {}
    for rank, node in holders.items():
        ranks_of.setdefault(node, []).append(rank)

    async def report_parent(node: str) -> None:
        request = ReportParent(node=context.node, job=job.name, token=wire_token(head.token), ranks=ranks_of[node])
        await ask_node(context, node, request, Ack, REQUEST_TIMEOUT + round_seconds(len(ranks_of)))

    await gather_all(map(report_parent, sorted(ranks_of)))
    job.apply(job.machine.apply_view(await context.coordinator.view(job.name)))
    return None


async def _write_in_place(
    job: LocalJob, checkpoint: CheckpointId, inventory: ShardInventory, timeout: float
) -> CheckpointId | None:
    """Write a checkpoint and return it. Return None if the inventory cannot supply it, or it already has a manifest."""
    context = job.context
    assert context.tier is not None
    if plan_from_memory(await context.coordinator.history(job.name), [inventory], checkpoint) is None:
        return None
    stored = await context.workers.require_storage(job.name, context.tier.describe, job.name, checkpoint)
    if stored is not None and stored.state == "complete":
        return None
    operation = ShardOperation(job)
    async with operation.running():
        await operation.write(checkpoint, [inventory], timeout)
    return checkpoint
