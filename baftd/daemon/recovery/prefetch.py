"""Fetch the shards that an empty node is about to need, while its trainers are still starting.

A prefetch is a guess, and decides nothing. It opens no epoch, quarantines nothing and frees no memory, and the state
machine never sees its files. A restore takes one over as a slot only if it is exactly the shard that was planned.

Under `--nnodes`, it starts when a member becomes unresponsive. A drain or a rebuild from parity waits for the end of
the attempt. Without `--nnodes`, it starts with the command, and only if one node is lost and no rebuild is needed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from itertools import compress

from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.early_verification import MAX_AGE, slot_version
from baftd.daemon.recovery.oversized import find_oversized
from baftd.daemon.recovery.sources import fetch_into, slot_capacity
from baftd.daemon.recovery.survey import JobSurvey, Surveyor
from baftd.daemon.replication.parity_decoder import PartUnavailable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.fanout import gather_all, has_memory_shards, live_peers, sample_peers
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.daemon.slots.verify_slot import read_image_header
from baftd.errors import BaftError, NothingRestorable
from baftd.memory import freeing
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile, file_size
from baftd.peers.file_range import FileRange

__all__ = ["PrefetchedShard", "Prefetcher", "guess_local_shards"]

RETENTION = 600.0
"""Seconds for which prefetched shards wait for a restore."""
SAMPLED_NODES = 8
"""In a job that may have more nodes, a node first asks this many. If all are empty, each would otherwise query all."""


@dataclass
class PrefetchedShard:
    """A shard in a file that has the size and format of a free slot."""

    source: StoredShard
    path: str
    is_borrowed: bool = False
    """Whether the file is one of the `SpareSlots`, which outlasts a wrong guess."""
    digests: bytes = b""
    """The chunk digests, once all chunks have arrived intact."""
    version: tuple[int, ...] = ()
    expires_at: float = 0.0
    """Until then, the fetch counts as an early verification of that version of the file."""
    finished: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when the fetch has succeeded, failed or been canceled."""

    def serves(self, planned: StoredShard | None) -> bool:
        """Return whether this is the planned shard. A restore does not wait for a source that it has not chosen."""
        if planned is None or planned.shard.root_digest != self.source.shard.root_digest:
            return False
        ours, theirs = self.source.source, planned.source
        return self.finished.is_set() or (ours.tier, ours.node) == (theirs.tier, theirs.node)


@dataclass
class _Prefetch:
    """The prefetch of one job. Its task removes the files that are left when it ends."""

    task: asyncio.Task[None] | None = None
    shards: dict[int, PrefetchedShard] = field(default_factory=dict)
    on_progress: Callable[[int, int], None] = lambda rank, done: None
    is_canceled: bool = False

    def cancel(self) -> None:
        """Cancel the task, only once: it must finish waiting for the threads that write to its files."""
        if self.task is not None and not self.is_canceled:
            self.is_canceled = True
            self.task.cancel()


def guess_local_shards(plan: RestorePlan, *, is_only_node: bool) -> dict[int, StoredShard]:
    """Return the sources of the ranks that an empty node will probably run: those that are in no node's slots.

    If they are more than one node has run, several nodes are new and it is unknown which ranks come here.
    """
    per_node = Counter(held.source.node for held in plan.sources.values() if held.source.tier == "memory")
    lost = {rank: held for rank, held in plan.sources.items() if held.source.tier != "memory"}
    if not is_only_node and len(lost) > max(per_node.values(), default=1):
        return {}
    # Rebuilding from parity would occupy the other nodes, for a guess.
    return {rank: held for rank, held in lost.items() if ParityRebuild.from_source(held.source) is None}


class Prefetcher:
    """Prefetches for all jobs."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._running: dict[str, _Prefetch] = {}

    def start(self, name: str, open_job: Callable[[str], Awaitable[LocalJob]]) -> None:
        """Start prefetching for a job that has no trainer on this node, unless it has slots here."""
        if name not in self._running and not self._context.root.job(name).slots():
            self._start(name, open_job, _Prefetch())

    def _start(self, name: str, open_job: Callable[[str], Awaitable[LocalJob]], prefetch: _Prefetch) -> None:
        self._running[name] = prefetch
        prefetch.task = self._context.tasks.start(self._run(name, open_job, prefetch), f"prefetch of {name}")
        prefetch.task.add_done_callback(lambda _: self._running.pop(name))

    async def replace(
        self, name: str, open_job: Callable[[str], Awaitable[LocalJob]], shards: dict[int, PrefetchedShard]
    ) -> None:
        """Prefetch exactly `shards`, unless they are already here or on their way."""
        if (old := self._running.get(name)) is not None and old.task is not None:
            alive = {rank: one for rank, one in old.shards.items() if one.digests or not one.finished.is_set()}
            if shards and all(rank in alive and alive[rank].serves(one.source) for rank, one in shards.items()):
                return
            old.cancel()
            await asyncio.wait({old.task})
        if shards:
            self._start(name, open_job, _Prefetch(shards=shards))

    def cancel(self, name: str) -> None:
        """Stop a job's prefetch and remove its files soon."""
        if (prefetch := self._running.get(name)) is not None:
            prefetch.cancel()

    def expire(self, name: str) -> None:
        """Have the restore read the job's prefetched shards again."""
        for shard in self._running[name].shards.values() if name in self._running else ():
            shard.version = ()

    @contextlib.asynccontextmanager
    async def claim(
        self, name: str, sources: Mapping[int, StoredShard], on_progress: Callable[[int, int], None]
    ) -> AsyncIterator[dict[int, PrefetchedShard]]:
        """Finish a job's prefetch, and yield those of `sources` that it has fetched. The block may move their files.

        All other files are removed first, so that a wrong guess takes no memory from the restore.
        """
        prefetch = self._running.get(name)
        if prefetch is None or prefetch.task is None:
            yield {}
            return
        usable: dict[int, PrefetchedShard] = {}
        try:
            wanted = {rank: shard for rank, shard in prefetch.shards.items() if shard.serves(sources.get(rank))}
            prefetch.on_progress = on_progress
            intact = compress(wanted, await asyncio.gather(*map(self._wait_until_usable, wanted.values())))
            # The task may have expired meanwhile, or a concurrent restore may have taken the files.
            usable = {rank: prefetch.shards.pop(rank) for rank in intact if rank in prefetch.shards}
            prefetch.cancel()
            await asyncio.wait({prefetch.task})
            yield usable
        finally:
            _remove(usable.values())

    async def _wait_until_usable(self, shard: PrefetchedShard) -> bool:
        was_idle = shard.finished.is_set()
        await shard.finished.wait()
        return bool(shard.digests) and (not was_idle or await self._context.workers.urgent(self._is_intact, shard))

    def _is_intact(self, shard: PrefetchedShard) -> bool:
        """Read a shard again, unless it is recent and unchanged. Blocks."""
        try:
            with SlotFile.open_ro(shard.path) as file:
                if self._context.clock() < shard.expires_at and slot_version(file) == shard.version:
                    return True
                chunks = read_image_header(file).all_chunks()
                workers = self._context.workers
                return file.digest_chunks(chunks, workers.cancel.is_set, threads=workers.threads) == shard.digests
        except (BaftError, OSError) as error:
            self._context.log.warning("prefetch_unreadable", path=shard.path, why=str(error))
            return False

    async def _run(self, name: str, open_job: Callable[[str], Awaitable[LocalJob]], prefetch: _Prefetch) -> None:
        try:
            if not prefetch.shards and (found := await self.plan(name)):
                sources = guess_local_shards(found[1], is_only_node=not await live_peers(self._context))
                arena = self._context.root.job(name)
                prefetch.shards = {
                    rank: PrefetchedShard(one, arena.partial_path(rank)) for rank, one in sources.items()
                }
            await self._drop_oversized(name, prefetch)
            if prefetch.shards:
                job = await open_job(name)
                # Unlike `gather`'s default, this also waits for all threads after a cancellation.
                fetches = [self._fetch(job, prefetch, shard) for shard in prefetch.shards.values()]
                await gather_all(fetches)
                while True:
                    await asyncio.sleep(RETENTION)
                    if self._context.roster(name) is None:  # Otherwise `Spare` cancels what the job will not need.
                        break
        except (BaftError, OSError) as error:  # the restore reports it, if it lasts
            self._context.log.info("not_prefetched", job=name, why=str(error))
        finally:
            left, prefetch.shards = prefetch.shards.values(), {}
            for shard in left:
                shard.finished.set()
            _remove(left)

    async def _drop_oversized(self, name: str, prefetch: _Prefetch) -> None:
        sources = {rank: shard.source for rank, shard in prefetch.shards.items() if not shard.is_borrowed}
        for rank in await find_oversized(self._context, name, sources):
            prefetch.shards.pop(rank).finished.set()
            self._context.log.info("not_prefetched", job=name, rank=rank, why="the shards are too large for this node")

    async def plan(self, name: str, suspects: Collection[str] = ()) -> tuple[JobSurvey, RestorePlan] | None:
        """Return what a restore would choose now, without waiting for `suspects` or other silent nodes."""
        context = self._context
        others = await live_peers(context)
        if others:
            head = (await context.coordinator.history(name)).head
            if head is None:
                return None
            if min(head.world, len(others)) > SAMPLED_NODES:
                sample = await sample_peers(context, name, SAMPLED_NODES)
                if not await has_memory_shards(context, sample, name):
                    return None

        async def skip_silent_nodes(survey: JobSurvey) -> bool:
            return True

        survey = await Surveyor(context).survey(
            name, hold=False, is_sufficient=skip_silent_nodes, suspects=suspects, newest_only=True
        )
        if not any(inventory.shards for inventory in survey.inventories):
            return None
        try:
            return survey, await context.coordinator.plan(name, survey.inventories, world=None)
        except NothingRestorable:
            return None

    async def _fetch(self, job: LocalJob, prefetch: _Prefetch, shard: PrefetchedShard) -> None:
        context, held, started = self._context, shard.source, self._context.clock()
        rank, step, capacity = held.shard.rank, held.shard.step, slot_capacity(held)
        try:
            with contextlib.ExitStack() as stack:
                if not shard.is_borrowed:
                    # A reservation blocks until the memory of deleted files is free.
                    memory = context.memory.allocating(job.name, shard.path, own=file_size(capacity))
                    await run_until_stopped(
                        context.workers.urgent, lambda: stack.enter_context(memory), threading.Event()
                    )
                    SlotFile.create(shard.path, capacity, sparse=True).close()
                    job.arena.grant_access(shard.path)
                file = stack.enter_context(SlotFile.open_rw(shard.path))
                target = FileRange(file.fd, IMAGE_OFFSET, file.capacity)
                _, digests = await fetch_into(job, held, target, lambda done: prefetch.on_progress(rank, done))
                if not shard.is_borrowed:  # A slot has memory for all its pages, also those behind the shard.
                    end = IMAGE_OFFSET + held.shard.image_length
                    os.posix_fallocate(file.fd, end, file.size - end)
                shard.version, shard.expires_at = slot_version(file), started + MAX_AGE
        except (BaftError, OSError, PartUnavailable) as error:
            job.log.info("not_prefetched", rank=rank, step=step, why=str(error))
            _remove([shard])
        else:
            shard.digests = digests
            seconds = round(context.clock() - started, 3)
            job.log.info("prefetched", rank=rank, step=step, tier=held.source.tier, seconds=seconds)
        finally:
            shard.finished.set()


def _remove(shards: Collection[PrefetchedShard]) -> None:
    for shard in (one for one in shards if not one.is_borrowed):
        with contextlib.suppress(FileNotFoundError):  # it has become a slot, or was never created
            freeing.unlink(shard.path)
