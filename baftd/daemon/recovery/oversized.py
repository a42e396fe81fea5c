"""Recognize durable shards that are too large to be the state of this node's ranks, such as those of an import."""

from __future__ import annotations

from collections.abc import Mapping

from baftd.checkpoint.model.metadata import StoredShard
from baftd.daemon.runtime.context import DaemonContext

MIN_COPIES = 2
"""How many times a node's state must fit into its memory for a job to take snapshots."""
MIN_COPIES_WITH_REPLICAS = 4
"""The same, if the node also stores two steps of another node."""


async def find_oversized(
    context: DaemonContext, job: str, sources: Mapping[int, StoredShard], copies: int = MIN_COPIES
) -> set[int]:
    """Return the ranks of the durable shards in `sources`, unless the job has memory for `copies` of them all.

    A slot with such a shard is kept until the first commit, so it could leave no memory for that commit.
    """
    sizes = {rank: stored.shard.image_length for rank, stored in sources.items() if stored.source.tier == "durable"}
    if sizes and copies * sum(sizes.values()) > await context.workers.urgent(context.memory.available, job):
        return set(sizes)
    return set()
