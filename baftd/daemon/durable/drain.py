"""Checks whether a multi-node durable write can still finish, for a stopping daemon and for waiting trainers."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.coordination.interface import OUTAGE_TIMEOUT
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime._fanout import (
    live_peers,
    memory_shards,
)
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import BaftError, Unreachable

__all__ = ["RECHECK_INTERVAL", "can_become_durable", "newest_persistable"]

RECHECK_INTERVAL = 2.0
"""Seconds between checks while waiting for a durable write."""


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


async def can_become_durable(context: DaemonContext, job: LocalJob) -> bool:
    """Return True if live nodes may still hold every shard of the step that is being persisted.

    The step's slots are retained until it is durable or aborted, so a shard that is in no node's memory was lost with
    its node. A live node that does not answer may hold the missing shards.

    Raises `Unreachable` if the job has had no coordinator for `OUTAGE_TIMEOUT` seconds.
    """
    coordinator = context.coordinator
    try:
        await coordinator.require(job.name)
    except Unreachable:
        if coordinator.health().away >= OUTAGE_TIMEOUT:
            raise
        return True
    view = job.view
    if view is None or view.token is None or not view.persist:
        return False
    try:
        peers = await live_peers(context, sure=coordinator.health().reachable)
    except BaftError:  # unknown for now, so assume that it can
        return True
    shards, answers = await memory_shards(context, [context.node, *peers], job.name)
    ranks = {
        held.shard.rank for held in shards if held.source.tier == "memory" and held.shard.checkpoint in view.persisting
    }
    return bool(answers.errors) or len(ranks) == view.lineage[0].world
