"""Reading a stored shard, for restores, partial shards and prefetches."""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import closing

from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.serialization.shard import aux_capacity_for, root_digest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.parity_decoder import fetch_from_parity
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.fetch import FetchedChunks, fetch_from_node
from baftd.errors import Degraded, VerificationFailed
from baftd.peers.file_range import FileRange
from baftd.storage.base.interface import ChunkSelector, FileSink, Sink

__all__ = ["fetch_into", "slot_capacity"]


def slot_capacity(held: StoredShard) -> int:
    """Return the slot size for a fetched shard. Slots reserve more space for auxiliary state than files do."""
    return held.shard.image_length + aux_capacity_for(1 << 19)


async def fetch_into(
    job: LocalJob,
    held: StoredShard,
    target: FileRange,
    progress: Callable[[int], None],
    *,
    select: ChunkSelector | None = None,
    stop: threading.Event | None = None,
) -> FetchedChunks:
    """Fetch a shard from parity, another node or the durable tier into `target`, verifying each chunk.

    Once this returns or raises, no thread writes to `target`. Raises as `fetch_from_parity`, `ShardTransfer`,
    `Tier.fetch` and `StorageReads.run`.

    Args:
        progress: Called from worker threads with the bytes fetched so far.
        select: Chooses the chunks to fetch, and leaves the rest of `target` unchanged. Parity yields all chunks.
        stop: Cancels the fetch when it is set.
    """
    context, shard = job.context, held.shard
    progress = context.workers.progress.recording(job.name, "transfer", progress)
    if (rebuild := ParityRebuild.from_source(held.source)) is not None:
        return await fetch_from_parity(job, shard, rebuild, target, progress, stop or threading.Event())
    if held.source.tier != "durable" or not await is_locally_readable(context, held):
        return await fetch_from_node(
            context, job.name, held, target, progress, select=select, stop=stop, replicas=job.replicas
        )
    with closing(FileSink(target.fd, target.offset, target.length)) as sink:
        return await read_durable_shard(context, job.name, shard, sink, progress, select=select, stop=stop)


async def read_durable_shard(
    context: DaemonContext,
    job: str,
    shard: ShardMetadata,
    sink: Sink,
    progress: Callable[[int], None],
    *,
    select: ChunkSelector | None = None,
    stop: threading.Event | None = None,
) -> FetchedChunks:
    """Read a shard from this node's durable tier, as `fetch_into` does. A hung thread may still write to `sink`."""
    tier = context.tier
    cancel = stop or context.workers.cancel
    if tier is None:
        raise Degraded(f"node {context.node} has no durable tier.")

    def read(on_progress: Callable[[int], None]) -> FetchedChunks:
        fetched = tier.fetch(
            job, shard.checkpoint, shard.rank, sink, select=select, cancel=cancel, progress=on_progress
        )
        if root_digest(fetched.digests, fetched.record.nbytes) != shard.root_digest:
            raise VerificationFailed(f"{fetched.record.path} is not the shard that the restore was planned with.")
        return FetchedChunks(fetched.chunks, fetched.digests)

    return await context.workers.storage_reads.run((job, shard.checkpoint), read, progress)


async def is_locally_readable(context: DaemonContext, held: StoredShard) -> bool:
    """Return True if a durable shard is in a directory that this node can read."""
    tier, source = context.tier, held.source
    if source.node in ("", context.node):
        return True
    return tier is not None and source.place.get("store") == await context.workers.query_storage(tier.identity)
