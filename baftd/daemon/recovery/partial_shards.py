"""Partial shards: the chunks of other ranks' shards that this node's ranks read during a restore.

A partial shard is a sparse file with the offsets of a slot. It starts with the shard's header and auxiliary state, and
further chunks are fetched and verified when a rank requests them. It has no slot header and the state machine does not
know it, so it is never reported, served or recovered. The full shard stays at its sources, which keep the checkpoint
until the attempt commits a step.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata, StoredShard
from baftd.checkpoint.serialization.header import header_length, parse_shard_header
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.retry import RetryWindow
from baftd.daemon.recovery.shard_loader import describe_bad_shard
from baftd.daemon.recovery.sources import fetch_into
from baftd.daemon.runtime._fanout import gather_all
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.damage import is_damage
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, UsageError
from baftd.memory.slot_file import IMAGE_OFFSET, file_size
from baftd.peers.file_range import FileRange
from baftd.storage.base.interface import ChunkSelector, ChunkTable
from baftd.storage.io.reader import chunk_runs
from baftd.wire.messages import SlotShard
from baftd.wire.messages.nodes import BadShard

__all__ = ["PartialShards"]


@dataclass
class _PartialShard:
    """One sparse file and the chunks that it holds."""

    metadata: ShardMetadata
    path: str
    fd: int
    sources: list[StoredShard]
    """The sources of its chunks, best first."""
    table: ChunkTable = ()
    digests: bytes = b""
    present: set[int] = field(default_factory=set)
    """The chunks that have been written and verified."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class _NoSource(Degraded):
    """Every source of a shard has failed."""

    def __init__(self, job: str, shard: ShardMetadata, failures: Sequence[BadShard]) -> None:
        reasons = " ".join(failure.reason for failure in failures[:3])
        hint = "Restart the job; it will resume from the newest step that is still available."
        if any(failure.absent for failure in failures):
            hint = (
                "Fix the cause and restart the job. To give that step up, select an older one from `baftd list` with "
                f"`baftd restore --job {job} --step N`."
            )
        super().__init__(
            f"job {job}: no source can supply the shard of rank {shard.rank}, step {shard.step}: {reasons}", hint=hint
        )
        self.failures = failures


class PartialShards:
    """The partial shards of one attempt on this node. Use only on the event loop."""

    def __init__(self, context: DaemonContext, job: LocalJob, token: FencingToken) -> None:
        self.readers: set[int] = set()
        """The local ranks that were given these files and may still read them."""
        self._context = context
        self._job = job
        self._token = token
        self._shards: dict[int, _PartialShard] = {}
        self._transfers: set[threading.Event] = set()
        """The stop signals of running transfers."""
        self._closed = False

    @property
    def nbytes(self) -> int:
        """Return the number of bytes fetched so far."""
        return sum(shard.table[number][1] for shard in self._shards.values() for number in shard.present)

    async def open(self, sources: Mapping[int, Sequence[StoredShard]]) -> tuple[dict[int, SlotShard], list[BadShard]]:
        """Create a file for each rank in `sources` and fetch its header and auxiliary state. Raises `NoRoom`.

        Return the files by rank, and the sources of the shards that could not be opened.
        """
        results = await asyncio.gather(*map(self._open, sources.values()), return_exceptions=True)
        images: dict[int, SlotShard] = {}
        bad: list[BadShard] = []
        for rank, result in zip(sources, results, strict=True):
            if isinstance(result, SlotShard):
                images[rank] = result
            elif isinstance(result, _NoSource):
                bad += result.failures
            elif isinstance(result, OSError):  # the file itself is unusable
                bad += (describe_bad_shard(rank, stored.source, result) for stored in sources[rank])
            else:
                raise result
        return images, bad

    async def fetch(self, chunks: Iterable[tuple[int, Collection[int]]], on_progress: Callable[[], None]) -> None:
        """Make the chunks readable, given as (saving rank, chunk indices). Worker threads call `on_progress`.

        Raises:
            UsageError: A shard or chunk does not exist.
            NoRoom: The chunks do not fit in memory.
            Degraded: All sources of a shard have failed.
            TryAgain: The attempt has ended.
        """
        requests = []
        for rank, numbers in chunks:
            shard = self._shards.get(rank)
            if shard is None or max(numbers, default=0) >= len(shard.table):
                raise UsageError(f"job {self._job.name}: no partial shard of rank {rank} has the requested chunks.")
            requests.append((shard, numbers))
        fetches = (self._fetch_with_retry(shard, numbers, on_progress) for shard, numbers in requests)
        await gather_all(fetches)

    def close(self) -> None:
        """Stop all transfers and remove the files."""
        self._job.log.info("partial_shards_removed", shards=len(self._shards), fetched=self.nbytes)
        self._closed = True
        for stop in self._transfers:
            stop.set()
        while self._shards:
            os.close(self._shards.popitem()[1].fd)
        self._job.arena.remove_partial_shards()

    def _check_open(self) -> None:
        if self._closed:
            raise TryAgain(f"job {self._job.name}: the restore was aborted.", hint="Restart the job.")

    async def _open(self, sources: Sequence[StoredShard]) -> SlotShard:
        self._check_open()
        metadata = sources[0].shard
        shard = self._shards.get(metadata.rank) or self._create(metadata)
        async with shard.lock:
            shard.sources = list(sources)
            if not shard.present:  # usually these two chunks are the entire header and auxiliary state
                await self._transfer(shard, lambda table: {0, len(table) - 1})
        self._check_open()
        length = header_length(os.pread(shard.fd, 8, IMAGE_OFFSET))
        await self._fetch_missing(shard, [number for number, (start, _) in enumerate(shard.table) if start < length])
        self._check_open()
        header = await self._context.workers.urgent(parse_shard_header, os.pread(shard.fd, length, IMAGE_OFFSET))
        await self._fetch_missing(shard, range(header.aux_first_chunk, len(shard.table)))
        return SlotShard(
            shard.path, IMAGE_OFFSET, metadata.image_length, metadata.root_digest, shard.digests, partial=True
        )

    def _create(self, metadata: ShardMetadata) -> _PartialShard:
        path = self._job.arena.partial_path(metadata.rank)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        shard = self._shards[metadata.rank] = _PartialShard(metadata, path, fd, [])
        os.ftruncate(fd, file_size(metadata.image_length))
        self._job.arena.grant_access(path)
        return shard

    async def _fetch_with_retry(
        self, shard: _PartialShard, numbers: Collection[int], on_progress: Callable[[], None]
    ) -> None:
        retry: RetryWindow | None = None
        while True:
            try:
                return await self._fetch_missing(shard, numbers, on_progress)
            except _NoSource as error:
                retry = retry or RetryWindow(self._context)
                on_progress()
                if not any(failure.absent for failure in error.failures) or not await retry.wait():
                    raise

    async def _fetch_missing(
        self, shard: _PartialShard, numbers: Iterable[int], on_progress: Callable[[], None] = lambda: None
    ) -> None:
        async with shard.lock:
            if missing := set(numbers) - shard.present:
                await allocate(self._context, self._job, lambda: self._reserve(shard, missing))
                await self._transfer(shard, lambda table: missing, on_progress)

    async def _reserve(self, shard: _PartialShard, numbers: Collection[int]) -> None:
        """Back the chunks with memory. Raises `NoRoom`."""
        context, table = self._context, shard.table
        nbytes = sum(table[number][1] for number in numbers)

        def reserve(fd: int) -> None:
            try:
                with context.memory.allocating(self._job.name, shard.path, fetched=nbytes):
                    for first, last in chunk_runs(table, numbers):
                        os.posix_fallocate(fd, IMAGE_OFFSET + table[first][0], sum(table[last]) - table[first][0])
            except OSError as error:
                raise NoRoom(f"{shard.path} cannot grow by {nbytes} bytes: {error.strerror}.") from error

        async with context.allocation_lock:
            with self._transferring(shard) as (fd, stop):
                await run_until_stopped(context.workers.urgent, lambda: reserve(fd), stop)

    async def _transfer(
        self, shard: _PartialShard, select: ChunkSelector, on_progress: Callable[[], None] = lambda: None
    ) -> None:
        """Fetch the selected chunks from the first source that works. The caller holds the shard's lock."""
        failures: list[BadShard] = []
        for source in tuple(shard.sources):
            try:
                with self._transferring(shard) as (fd, stop):
                    target = FileRange(fd, IMAGE_OFFSET, shard.metadata.image_length)
                    shard.table, shard.digests = await fetch_into(
                        self._job, source, target, lambda done: on_progress(), select=select, stop=stop
                    )
            except NoRoom:
                raise
            except (BaftError, OSError) as error:
                self._check_open()
                shard.sources.remove(source)
                shard.sources.append(source)  # it may recover, but later requests should not wait for it first
                failures.append(describe_bad_shard(source.shard.rank, source.source, error))
                await self._on_source_failure(shard.metadata, source.source, error)
            else:
                wanted = select(shard.table)
                shard.present.update(number for number in range(len(shard.table)) if number in wanted)
                return
        raise _NoSource(self._job.name, shard.metadata, failures)

    @contextmanager
    def _transferring(self, shard: _PartialShard) -> Iterator[tuple[int, threading.Event]]:
        """Yield a descriptor of the file that stays valid after `close`, and an event that `close` sets."""
        self._check_open()
        fd, stop = os.dup(shard.fd), threading.Event()
        self._transfers.add(stop)
        try:
            yield fd, stop
        finally:
            self._transfers.discard(stop)
            os.close(fd)

    async def _on_source_failure(self, shard: ShardMetadata, source: ShardAddress, error: Exception) -> None:
        """Log a failed source, and quarantine it if its data is corrupt."""
        job, reason = self._job, str(error)[:4000]
        job.log.warning("source_failed", rank=shard.rank, tier=source.tier, node=source.node, why=reason)
        if is_damage(error):
            job.counters.add("quarantined")
            bad = BadSource(shard.checkpoint, shard.rank, source.tier, source.node, reason)
            await self._context.coordinator.source_failed(job.name, self._token, bad)
