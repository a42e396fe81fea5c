"""Whether a durable write that other nodes have a part in can still come to its end: for a daemon that shall stop, and
for processes that wait for it."""

from __future__ import annotations

import asyncio

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.context import Context
from baftd.errors import BaftError
from baftd.wire.messages.nodes import Holdings, HoldingsRequest
from baftd.wire.records import read_inventory

__all__ = ["LOOK_AGAIN", "can_become_durable", "newest_whole"]

ASK_WITHIN = 3.0
"""Seconds for another node to say what it holds."""
LOOK_AGAIN = 2.0
"""Seconds between two looks, for who waits."""


def newest_whole(job: JobOnNode) -> CheckpointId | None:
    """The newest step of the running start that is complete in memory, or what it began from: that only where its ranks
    are those that saved it. Others hold more than their own shards, and nobody writes that."""
    view = job.view
    if view is None or view.committed is None or not view.line:
        return None
    origin = job.core.history.find(view.committed.epoch)
    return view.committed if origin is not None and origin.world == view.line[0].world else None


async def can_become_durable(context: Context, job: JobOnNode) -> bool:
    """Whether nodes that live hold every shard of the step that is being made durable.

    Slots of such a step are kept until it is durable or given up: what is in nobody's memory was lost with its node.
    A node that lives and does not answer may hold what is missing."""
    view = job.view
    if view is None or view.token is None or not view.persist:
        return False
    request = HoldingsRequest(node=context.node, job=job.name, rescue=True)
    try:
        leases = await context.coordinator.nodes(sure=True)
        names = {lease.facts.name for lease in leases if lease.alive} | {context.node}
        answers = await asyncio.gather(*(context.ask(node, request, timeout=ASK_WITHIN) for node in sorted(names)))
        found = [read_inventory(record) for one in answers if isinstance(one, Holdings) for record in one.inventories]
    except BaftError:  # nobody can tell now
        return True
    shards = [held.shard for one in found for held in one.shards if held.source.tier == "memory"]
    return len({shard.rank for shard in shards if shard.checkpoint in view.persisting}) == view.line[0].world
