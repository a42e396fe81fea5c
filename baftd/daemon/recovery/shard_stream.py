"""Read a replica, another node's shard or a rebuild from parity chunk by chunk, without a slot to hold it."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeAlias

import xxhash

from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.serialization.shard import root_digest
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.parity_decoder import stream_from_parity
from baftd.daemon.replication.shard_server import hold_replica
from baftd.daemon.slots.fetch import ChunkCollector, FetchedChunks, ShardTransfer
from baftd.daemon.slots.replica_store import LocalShard
from baftd.errors import Degraded, VerificationFailed
from baftd.memory.copy_files import StoredReplica
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.storage.io.reader import chunk_runs

RUNS_PER_TRANSFER = 8
"""A shard of another node is fetched in transfers of this many `chunk_runs`, or at most 64 MiB."""

Chunks: TypeAlias = Generator[bytes, None, None]


@dataclass(frozen=True)
class StreamedShard:
    """A shard that can be read in order, any number of times. Reading blocks."""

    shard: ShardMetadata
    chunks: Callable[[], Chunks]
    stop: threading.Event
    known: FetchedChunks | None = None
    """The chunks' positions and digests, if this node has them."""

    def verify(self, progress: Callable[[int], None]) -> FetchedChunks:
        """Read the whole shard. Raises `VerificationFailed` for damage, or another `BaftError` or `OSError`."""
        subject = f"the copy of rank {self.shard.rank}, step {self.shard.step},"
        lengths = []
        digests = bytearray()
        done = 0
        with closing(self.chunks()) as chunks:
            for chunk in chunks:
                if self.stop.is_set():
                    raise Degraded(f"reading {subject} was canceled.")
                lengths.append(len(chunk))
                digests += xxhash.xxh3_128_digest(chunk)
                done += len(chunk)
                progress(done)
        if root_digest(bytes(digests), done) != self.shard.root_digest:
            raise VerificationFailed(f"{subject} does not match its digest.")
        return FetchedChunks.from_lengths(lengths, bytes(digests))

    @contextmanager
    def reader(self) -> Iterator[Callable[[], Iterator[memoryview]]]:
        """Yield a `ShardWrite.stream`."""
        with ExitStack() as opened:

            def stream() -> Iterator[memoryview]:
                opened.close()
                return map(memoryview, opened.enter_context(closing(self.chunks())))

            yield stream


def open_stream(job: LocalJob, held: StoredShard, stop: threading.Event, holds: ExitStack) -> StreamedShard:
    """Open a shard that is not in a slot here, and add what it needs to `holds`. Raises `Degraded` if it is gone."""
    shard = held.shard
    if (rebuild := ParityRebuild.from_source(held.source)) is not None:
        chunks = partial(stream_from_parity, job, shard, rebuild, stop)
        return StreamedShard(shard, chunks, stop, _chunks_in_parity(job, shard, rebuild))
    if held.source.node != job.context.node:
        return StreamedShard(shard, partial(_fetch_chunks, job, held, stop), stop)
    replica = job.replicas.find(shard.rank, shard.checkpoint, shard.root_digest)
    if replica is None:
        raise Degraded(f"node {job.context.node} no longer holds rank {shard.rank} of step {shard.step}.")
    chunks = partial(_read_replica, job, replica, hold_replica(job, replica, holds))
    return StreamedShard(shard, chunks, stop, FetchedChunks.from_lengths(replica.lengths, replica.shard.digests))


def _chunks_in_parity(job: LocalJob, shard: ShardMetadata, rebuild: ParityRebuild) -> FetchedChunks | None:
    found = job.parity.find(rebuild.group, shard.checkpoint, rebuild.attempt_epoch, shard.rank, shard.root_digest)
    protected = found[1].find(shard.rank) if found is not None else None
    if protected is None:
        return None
    _, chunked = protected
    return FetchedChunks.from_lengths(chunked.lengths, chunked.shard.digests)


def _read_replica(job: LocalJob, replica: StoredReplica, own: list[LocalShard]) -> Chunks:
    in_slots = job.replicas.chunks(own)
    with job.replicas.files.open(replica) as fd:
        for (digest, length), offset, is_stored in replica.chunks():
            if is_stored:
                yield os.pread(fd, length, offset)
            elif (location := in_slots.get((digest, length))) is not None:
                yield os.pread(job.files.get(location.rank, location.slot).fd, length, IMAGE_OFFSET + location.offset)
            else:
                raise Degraded(f"the replica of rank {replica.shard.rank} depends on slots that no longer exist.")


def _fetch_chunks(job: LocalJob, held: StoredShard, stop: threading.Event) -> Chunks:
    transfer = ShardTransfer(job.context, job.name, held.source.node, held.shard, tier=held.source.tier, stop=stop)
    offer = transfer.request_offer()
    runs = chunk_runs(FetchedChunks.from_lengths(offer.lengths, offer.digests).table)
    for start in range(0, len(runs), RUNS_PER_TRANSFER):
        if start:  # A ticket is valid for one transfer.
            offer = transfer.request_offer()
        wanted = runs[start : start + RUNS_PER_TRANSFER]
        received = ChunkCollector()
        transfer.receive(offer, received, range(wanted[0][0], wanted[-1][1] + 1))
        yield from received.in_order()
