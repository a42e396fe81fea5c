"""Reading a stored shard, for restores, partial shards and prefetches."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing

from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.serialization.shard import aux_capacity_for, root_digest
from baftd.daemon.runtime.context import DaemonContext
from baftd.errors import VerificationFailed
from baftd.storage.base.interface import ChunkSelector, FetchedShard, FileSink

__all__ = ["fetch_from_tier", "is_locally_readable", "slot_capacity"]


def slot_capacity(held: StoredShard) -> int:
    """Return the slot size for a fetched shard. Slots reserve more space for auxiliary state than files do."""
    return held.shard.image_length + aux_capacity_for(1 << 19)


async def fetch_from_tier(
    context: DaemonContext,
    job: str,
    shard: ShardMetadata,
    sink: FileSink,
    progress: Callable[[int], None],
    select: ChunkSelector | None = None,
    stop: threading.Event | None = None,
) -> FetchedShard:
    """Read a shard, or its selected chunks, from the durable tier, and close `sink`.

    Raises as `Tier.fetch` and `StorageReads.run`.
    """
    tier, cancel = context.tier, stop or context.workers.cancel
    assert tier is not None

    def read(on_progress: Callable[[int], None]) -> FetchedShard:
        fetched = tier.fetch(
            job, shard.checkpoint, shard.rank, sink, select=select, cancel=cancel, progress=on_progress
        )
        if root_digest(fetched.digests, fetched.record.nbytes) != shard.root_digest:
            raise VerificationFailed(f"{fetched.record.path} is not the shard that the restore was planned with.")
        return fetched

    with closing(sink):
        return await context.workers.storage_reads.run((job, shard.checkpoint), read, progress)


async def is_locally_readable(context: DaemonContext, held: StoredShard) -> bool:
    """Return True if a durable shard is in a directory that this node can read."""
    tier, source = context.tier, held.source
    if source.node in ("", context.node):
        return True
    return tier is not None and source.place.get("store") == await context.workers.query_storage(tier.identity)
