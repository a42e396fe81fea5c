"""Partial shards: the chunks of other ranks' shards that this node's ranks read during a restore.

A partial shard is a sparse file with the offsets of a slot. It starts with the shard's header and auxiliary state, and
further chunks are fetched and verified when a rank leases them. `ChunkCache` decides when they are freed again.

The file has no slot header and the state machine does not know it, so it is never reported, served or recovered. The
full shard stays at its sources, which keep the checkpoint until the attempt commits a step.

When the attempt fails or the daemon restarts, the files are unlinked but not emptied. A rank's last lease therefore
stays intact, and its next request fails.

A node may have thousands of these files, so each is open only while it is worked on.

A rank that reads some columns of a saved matrix touches all of its chunks, so each node may have to read the entire
checkpoint.
"""

from __future__ import annotations

import asyncio
import mmap
import os
import threading
from array import array
from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import accumulate

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata, StoredShard
from baftd.checkpoint.recovery.chunk_cache import ChunkCache
from baftd.checkpoint.serialization.header import PREFIX_BYTES, header_length, read_aux_length
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.retry import RetryWindow
from baftd.daemon.recovery.shard_loader import describe_bad_shard
from baftd.daemon.recovery.sources import fetch_into
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import gather_all
from baftd.daemon.slots.fetch import FetchedChunks, run_until_stopped
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, UsageError
from baftd.memory.slot_file import IMAGE_OFFSET, file_size, release_range
from baftd.peers.file_range import FileRange
from baftd.storage.base.damage import is_damage
from baftd.storage.base.interface import ChunkSelector, ChunkTable
from baftd.wire.messages import SlotShard
from baftd.wire.messages.chunk_lease import Chunk, ChunkRun, LeaseChunks, by_rank, to_runs
from baftd.wire.messages.nodes.restore import BadShard

__all__ = ["PartialShards"]

MAX_TRANSFERS = 32
"""How many shards are fetched from at a time."""


class _CompactTable:
    """A `ChunkTable` in 8 bytes per chunk, instead of more than 100."""

    def __init__(self, table: ChunkTable = ()) -> None:
        self._bounds = array("q", accumulate((length for _, length in table), initial=0))

    def __len__(self) -> int:
        return len(self._bounds) - 1

    def __getitem__(self, number: int) -> tuple[int, int]:
        start = self._bounds[number]
        return start, self._bounds[number + 1] - start

    def count_before(self, offset: int) -> int:
        """Return the number of chunks that begin before `offset`."""
        return bisect_left(self._bounds, offset, hi=len(self))


@dataclass
class _PartialShard:
    """One sparse file and the chunks that it holds."""

    metadata: ShardMetadata
    path: str
    sources: list[StoredShard]
    """The sources of its chunks, best first."""
    table: _CompactTable = field(default_factory=_CompactTable)
    digests: bytes = b""
    present: set[int] = field(default_factory=set)
    """The chunks that have been written and verified."""
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


@dataclass
class _Requests:
    """The lease requests of one local rank, which are handled one at a time."""

    sequence: int = 0
    """That of the newest request."""
    granted: int | None = None
    """The answer to it, once there is one."""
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
        self._readers: dict[int, _Requests] = {}
        self._cache = ChunkCache(lambda chunk: self._shards[chunk[0]].table[chunk[1]][1])
        self._memory_lock = asyncio.Lock()
        """Held while chunks get or lose their memory, so that none is fetched again while it is being freed."""
        self._fetched_bytes = 0
        self._context = context
        self._job = job
        self._token = token
        self._shards: dict[int, _PartialShard] = {}
        self._transfers: set[threading.Event] = set()
        """The stop signals of running transfers."""
        self._transfer_limit = asyncio.Semaphore(MAX_TRANSFERS)
        self._closed = False

    @property
    def readers(self) -> Collection[int]:
        """The local ranks that were given these files and may still read them."""
        return self._readers.keys()

    def add_reader(self, rank: int) -> None:
        """Record that a local rank is given these files."""
        self._readers.setdefault(rank, _Requests())
        self._cache.add_reader(rank)

    def remove_reader(self, rank: int) -> None:
        """Record that a rank has closed the files or died. Chunks that are being fetched for it stay leased."""
        requests = self._readers.pop(rank, None)
        if requests is not None and not requests.lock.locked():
            self._cache.remove_reader(rank)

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

    async def open_or_raise(self, sources: Mapping[int, Sequence[StoredShard]]) -> dict[int, SlotShard]:
        """Like `open`, when it is too late to choose another checkpoint. Raises like `lease`."""
        retry: RetryWindow | None = None
        while True:
            images, bad = await self.open(sources)
            if not bad:
                return images
            failures = [failure for failure in bad if failure.rank == bad[0].rank]
            retry = retry or RetryWindow(self._context)
            if not any(failure.absent for failure in failures) or not await retry.wait():
                raise _NoSource(self._job.name, sources[bad[0].rank][0].shard, failures)

    async def lease(self, message: LeaseChunks, on_progress: Callable[[], None]) -> int:
        """Replace a reader's lease, and return how many of the wanted chunks it may read.

        Worker threads call `on_progress`.

        Raises:
            UsageError: A shard or chunk does not exist.
            NoRoom: Not even one chunk fits in memory.
            Degraded: All sources of a shard have failed.
            TryAgain: The attempt has ended.
        """
        rank = message.rank
        requests = self._readers[rank]
        async with requests.lock:
            self._check_open()
            if message.sequence < requests.sequence or self._readers.get(rank) is not requests:
                raise TryAgain(f"job {self._job.name}: rank {rank} no longer waits for these chunks.")
            if message.sequence == requests.sequence and requests.granted is not None:
                return requests.granted
            requests.sequence = message.sequence
            requests.granted = None
            wanted = self._expand(message.wanted)
            planned = None if message.planned is None else self._expand(message.planned)
            self._cache.update_plan(rank, planned, self._expand(message.finished))
            granted = await allocate(self._context, self._job, lambda: self._grant(rank, wanted))
            await self._fetch_all(granted, on_progress)
            requests.granted = len(granted)
            return requests.granted

    def close(self) -> None:
        """Stop all transfers and remove the files."""
        self._job.log.info("partial_shards_removed", shards=len(self._shards), fetched=self._fetched_bytes)
        self._closed = True
        for stop in self._transfers:
            stop.set()
        self._shards.clear()
        self._job.arena.remove_partial_shards()

    def _check_open(self) -> None:
        if self._closed:
            raise TryAgain(f"job {self._job.name}: the restore was aborted.", hint="Restart the job.")

    def _expand(self, runs: Iterable[ChunkRun]) -> list[Chunk]:
        """Return the chunks of a request. Raises `UsageError` unless they all exist."""
        chunks: list[Chunk] = []
        for rank, start, stop in runs:
            if rank not in self._shards or stop > len(self._shards[rank].table):
                raise UsageError(f"job {self._job.name}: no partial shard of rank {rank} has the requested chunks.")
            chunks += ((rank, number) for number in range(start, stop))
        return chunks

    # ------------------------------------------------------------------ opening

    async def _open(self, sources: Sequence[StoredShard]) -> SlotShard:
        self._check_open()
        metadata = sources[0].shard
        shard = self._shards.get(metadata.rank) or self._create(metadata)
        async with shard.lock:
            shard.sources = list(sources)
            if not shard.present:  # usually these two chunks are the entire header and auxiliary state
                await self._transfer(shard, lambda table: {0, len(table) - 1})
                self._cache.pin((metadata.rank, number) for number in shard.present)
        with self._opened(shard.path) as fd:
            prefix = os.pread(fd, PREFIX_BYTES, IMAGE_OFFSET)
        header_chunks = range(shard.table.count_before(header_length(prefix)))
        aux_offset = metadata.image_length - read_aux_length(prefix)
        aux_chunks = range(shard.table.count_before(aux_offset), len(shard.table))
        await self._fetch_pinned(shard, [*header_chunks, *aux_chunks])
        return SlotShard(
            shard.path, IMAGE_OFFSET, metadata.image_length, metadata.root_digest, shard.digests, partial=True
        )

    def _create(self, metadata: ShardMetadata) -> _PartialShard:
        path = self._job.arena.partial_path(metadata.rank)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            shard = self._shards[metadata.rank] = _PartialShard(metadata, path, [])
            os.ftruncate(fd, file_size(metadata.image_length))
        finally:
            os.close(fd)
        self._job.arena.grant_access(path)
        return shard

    @contextmanager
    def _opened(self, path: str) -> Iterator[int]:
        """Yield a descriptor of a partial shard, which stays valid after `close`. Any thread."""
        try:
            fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError:
            self._check_open()
            raise
        try:
            self._check_open()  # After `close`, the path may lead to the file of a later attempt.
            yield fd
        finally:
            os.close(fd)

    async def _fetch_pinned(self, shard: _PartialShard, numbers: Sequence[int]) -> None:
        await self._pin([(shard.metadata.rank, number) for number in numbers])
        await self._fetch_missing(shard, numbers)

    # ------------------------------------------------------------------ memory

    async def _grant(self, rank: int, wanted: Sequence[Chunk]) -> Sequence[Chunk]:
        """Lease a prefix of `wanted` to a rank, and back it with memory. Raises `NoRoom`."""
        async with self._memory_lock:
            available = await self._context.workers.urgent(self._context.memory.available)
            try:
                return await self._grant_within(rank, wanted, self._cache.capacity(available))
            except NoRoom:  # Try with a single chunk before any checkpoint is evicted.
                return await self._grant_within(rank, wanted, 0)

    async def _grant_within(self, rank: int, wanted: Sequence[Chunk], capacity: int) -> Sequence[Chunk]:
        self._check_open()
        total = sum(shard.metadata.image_length for shard in self._shards.values())
        granted = self._cache.lease(rank, wanted, capacity, total)
        await self._evict(capacity - self._cache.missing_bytes(granted))
        await self._reserve(granted)
        self._cache.add(granted)
        return granted

    async def _pin(self, chunks: Sequence[Chunk]) -> None:
        """Back chunks with memory until `close`. Raises `NoRoom`."""

        async def attempt() -> None:
            async with self._memory_lock:
                try:
                    await self._reserve(chunks)
                except NoRoom:
                    await self._evict(0)
                    await self._reserve(chunks)
                self._cache.pin(chunks)

        await allocate(self._context, self._job, attempt)

    async def _evict(self, capacity: int) -> None:
        """Free the chunks that the cache gives up to stay within `capacity`."""
        self._check_open()
        holes: dict[int, list[tuple[int, int]]] = {}
        for rank, start, stop in to_runs(sorted(self._cache.evict(capacity))):
            self._shards[rank].present.difference_update(range(start, stop))
            holes.setdefault(rank, []).append(self._hole(rank, start, stop))
        paths = {rank: self._shards[rank].path for rank in holes}

        def release() -> None:
            for rank, path in paths.items():
                with self._opened(path) as fd:
                    for low, high in holes[rank]:
                        release_range(fd, path, low, high)

        if not holes:
            return
        try:
            await self._run_in_thread(release)
        except OSError as error:  # The memory budget still counts them, and the load may fit anyway.
            self._job.log.warning("chunks_not_freed", why=str(error))

    def _hole(self, rank: int, start: int, stop: int) -> tuple[int, int]:
        """Return the file range to free for evicted chunks. It includes the pages that they share with absent ones."""
        table = self._shards[rank].table
        low = table[start][0] - mmap.PAGESIZE
        high = sum(table[stop - 1]) + mmap.PAGESIZE
        # The first and the last chunk of a shard are pinned, which ends these loops.
        while table[start][0] > low and (rank, start - 1) not in self._cache:
            start -= 1
        while sum(table[stop - 1]) < high and (rank, stop) not in self._cache:
            stop += 1
        return IMAGE_OFFSET + table[start][0], IMAGE_OFFSET + sum(table[stop - 1])

    async def _reserve(self, chunks: Iterable[Chunk]) -> None:
        """Allocate memory for those of the chunks that have none. Raises `NoRoom`."""
        self._check_open()
        missing = sorted(chunk for chunk in chunks if chunk not in self._cache)
        if not missing:
            return
        nbytes = self._cache.missing_bytes(missing)
        spans: dict[str, list[tuple[int, int]]] = {}
        for rank, start, stop in to_runs(missing):
            shard = self._shards[rank]
            offset = shard.table[start][0]
            spans.setdefault(shard.path, []).append((IMAGE_OFFSET + offset, sum(shard.table[stop - 1]) - offset))

        def reserve() -> None:
            try:
                # One reservation covers all files, since each check lists them all.
                with self._context.memory.allocating(self._job.name, next(iter(spans)), fetched=nbytes):
                    for path, file_spans in spans.items():
                        with self._opened(path) as fd:
                            for offset, length in file_spans:
                                os.posix_fallocate(fd, offset, length)
            except OSError as error:
                raise NoRoom(f"{self._job.arena.path} cannot grow by {nbytes} bytes: {error.strerror}.") from error

        async with self._context.allocation_lock:
            await self._run_in_thread(reserve)

    async def _run_in_thread(self, work: Callable[[], None]) -> None:
        self._check_open()
        await run_until_stopped(self._context.workers.urgent, work, threading.Event())
        self._check_open()

    # ------------------------------------------------------------------ fetching

    async def _fetch_all(self, chunks: Iterable[Chunk], on_progress: Callable[[], None]) -> None:
        """Fill chunks that are leased or pinned."""
        self._check_open()
        requests = by_rank(chunks).items()
        await gather_all(self._fetch_with_retry(self._shards[rank], numbers, on_progress) for rank, numbers in requests)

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
        self, shard: _PartialShard, numbers: Collection[int], on_progress: Callable[[], None] = lambda: None
    ) -> None:
        if shard.present.issuperset(numbers):  # do not wait for the transfer of a rank that is further ahead
            return
        async with shard.lock:
            if missing := set(numbers) - shard.present:
                await self._transfer(shard, lambda table: missing, on_progress)

    async def _transfer(
        self,
        shard: _PartialShard,
        select: Callable[[ChunkTable], set[int]],
        on_progress: Callable[[], None] = lambda: None,
    ) -> None:
        """Fetch the selected chunks from the first source that works. The caller holds the shard's lock."""
        failures: list[BadShard] = []
        for source in tuple(shard.sources):
            try:
                table, shard.digests = await self._transfer_from(source, shard, select, on_progress)
            except NoRoom:
                raise
            except (BaftError, OSError) as error:
                self._check_open()
                shard.sources.remove(source)
                shard.sources.append(source)  # it may recover, but later requests should not wait for it first
                failures.append(describe_bad_shard(source.shard.rank, source.source, error))
                await self._on_source_failure(shard.metadata, source.source, error)
            else:
                shard.table = _CompactTable(table)
                fetched = select(table)
                shard.present |= fetched
                self._fetched_bytes += sum(shard.table[number][1] for number in fetched)
                return
        raise _NoSource(self._job.name, shard.metadata, failures)

    async def _transfer_from(
        self, source: StoredShard, shard: _PartialShard, select: ChunkSelector, on_progress: Callable[[], None]
    ) -> FetchedChunks:
        stop = threading.Event()
        async with self._transfer_limit:
            with self._opened(shard.path) as fd:
                target = FileRange(fd, IMAGE_OFFSET, shard.metadata.image_length)
                self._transfers.add(stop)
                try:
                    return await fetch_into(
                        self._job, source, target, lambda done: on_progress(), select=select, stop=stop
                    )
                finally:
                    self._transfers.discard(stop)

    async def _on_source_failure(self, shard: ShardMetadata, source: ShardAddress, error: Exception) -> None:
        """Log a failed source, and quarantine it if its data is corrupt."""
        job, reason = self._job, str(error)[:4000]
        job.log.warning("source_failed", rank=shard.rank, tier=source.tier, node=source.node, why=reason)
        if is_damage(error):
            job.counters.add("quarantined")
            bad = BadSource(shard.checkpoint, shard.rank, source.tier, source.node, reason)
            await self._context.coordinator.source_failed(job.name, self._token, bad)
