"""Decide which nodes a survey can do without if they do not answer, although their leases are alive.

After Redis has restarted or failed over, a job's nodes are known again only once it has committed a step. Until then,
any unreachable node may hold the newest step, and so blocks a restore that would skip it.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from baftd.checkpoint.model.membership import NodeLease
from baftd.checkpoint.model.participants import epoch_of_durable_step, oldest_epoch_in_memory
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import Unreachable


async def find_bystanders(
    context: DaemonContext, job: str, leases: Sequence[NodeLease], reporters: Collection[str]
) -> set[str]:
    """Return the nodes that are known to have neither trainers of the job nor a part of its newest steps.

    Args:
        leases: All nodes of the cluster.
        reporters: The nodes that are asked for a durable directory, which other nodes may have written to.
    """
    try:
        view = await context.coordinator.view(job)
        if view.token is None:  # The coordinator may have lost the job.
            return set()
        participants = await context.coordinator.participants(job)
    except Unreachable as error:
        context.log.warning("coordinator_away", job=job, why=str(error))
        return set()

    memory_epoch = oldest_epoch_in_memory(view)
    durable_epoch = epoch_of_durable_step(view)
    nodes = [lease.info for lease in leases]
    written_stores = {node.store for node in nodes if node.store and participants.may_include(node.name, durable_epoch)}
    bystanders = set()
    for node in nodes:
        reports_written_store = node.name in reporters and node.store in written_stores
        if not reports_written_store and not participants.may_include(node.name, memory_epoch):
            bystanders.add(node.name)
    return bystanders


def find_replaced(context: DaemonContext, job: str) -> set[str]:
    """Return the nodes that `baftd run` has evicted because they were unreachable. Their shards count as lost."""
    roster = context.roster(job)
    if roster is None:
        return set()
    return roster.evicted_as_unreachable()


def find_stalling(context: DaemonContext, job: str) -> set[str]:
    """Return those of `find_replaced` that may answer, but send their shards only between two stalls."""
    roster = context.roster(job)
    if roster is None:
        return set()
    return {node for node, eviction in roster.evicted.items() if eviction.is_stalling}
