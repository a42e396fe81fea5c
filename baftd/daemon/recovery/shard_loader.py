"""Loading verified shards into this node's slots, from its own slots, other nodes or the durable tier.

A source that fails is reported as damaged or as unavailable (`baftd.storage.base.damage`), and nothing else is
discarded. The restore's leader then plans again without that source.

A node stops its part of a restore if its transfers would exceed the leader's limit. See `slow_sources.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import TypeVar

from baftd.checkpoint.model.dedup_groups import shards_to_load
from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardMetadata, StoredShard, TierName
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import ReceiveSlot, RefuseGrant
from baftd.checkpoint.node.slots import DAEMON
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.redundancy.transfer_pace import Transfer, exceeds_limit
from baftd.coordination.cancellation import cancel_and_wait
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.early_verification import EarlyVerifier
from baftd.daemon.recovery.prefetch import PrefetchedShard, Prefetcher
from baftd.daemon.recovery.sources import fetch_into, slot_capacity
from baftd.daemon.recovery.spare import Spare
from baftd.daemon.replication.parity_decoder import PartUnavailable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.daemon.slots.verify_slot import verify_slot
from baftd.errors import BaftError, NoRoom, Unreachable, UsageError, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET, file_size
from baftd.peers.file_range import FileRange
from baftd.storage.base.damage import is_damage, using_destination
from baftd.wire.messages import RankShard, SlotShard
from baftd.wire.messages.nodes.restore import BadShard

__all__ = ["LoadResult", "ShardLoader", "describe_bad_shard", "fill_slot"]

MAX_RECYCLED_SIZE = 1.25
"""Maximum size of another rank's slot that is reused for a shard, relative to a new slot."""

_FARTHEST_FIRST: tuple[TierName, ...] = ("durable", "peer", "memory")

TRANSFER_POLL_INTERVAL = 1.0

T = TypeVar("T")


@dataclass(frozen=True)
class LoadResult:
    """The shards of a restore plan that are verified on this node, ready for an attempt to resume from."""

    token: FencingToken
    plan: RestorePlan
    images: dict[int, SlotShard] = field(default_factory=dict)
    """Saved rank -> shard location, for the shards needed on this node. Empty if the job starts from scratch."""
    reshard: bool = False
    """Whether the attempt may have a different world size or layout."""
    leader: str | None = None
    """Set if `plan` has only some of the shards. That node knows where the others are."""
    is_restart: bool = False
    """See `ResumePlan.is_restart`."""
    opening: asyncio.Lock = field(default_factory=asyncio.Lock, compare=False, repr=False)
    """Held while the others are added to `images`."""

    @property
    def needs_all_shards(self) -> bool:
        """Return True if a rank may read from other shards than its own."""
        return self.reshard or self.plan.is_deduplicated

    @property
    def is_complete(self) -> bool:
        """Return True if `images` has the shards of all saving ranks."""
        return self.plan.checkpoint is None or len(self.images) >= self.plan.world

    @property
    def has_partial_shards(self) -> bool:
        """Return True if some of `images` are not slots."""
        return any(image.partial for image in self.images.values())

    def shards_of(self, rank: int) -> list[RankShard]:
        """Return the shards with the state that `rank` saved: its own, and those that were deduplicated with it."""
        plans = {member: stored.shard.plan for member, stored in self.plan.sources.items()}
        return [RankShard(member, self.images[member]) for member in shards_to_load(plans, [rank])]

    def tier(self, rank: int) -> TierName | None:
        """Return the most distant tier that any part of the rank's state came from."""
        held = self.plan.sources.values() if self.needs_all_shards else filter(None, [self.plan.sources.get(rank)])
        tiers = {one.source.tier for one in held}
        return next((tier for tier in _FARTHEST_FIRST if tier in tiers), None)


class _SharedLock:
    """Holds a lock while any of its users needs it, so that the shards of one restore allocate concurrently."""

    def __init__(self, lock: asyncio.Lock) -> None:
        self._lock = lock
        self._entering = asyncio.Lock()
        self._users = 0

    async def __aenter__(self) -> None:
        async with self._entering:
            if not self._users:
                await self._lock.acquire()
            self._users += 1

    async def __aexit__(self, *exception: object) -> None:
        self._users -= 1
        if not self._users:
            self._lock.release()


def _create_slot(job: LocalJob, rank: int, slot: int, capacity: int) -> None:
    """Allocate a slot, once the memory of deleted files is free. Blocks. Raises `NoRoom`."""
    with job.context.memory.allocating(job.name, job.arena.slot_path(rank, slot), own=file_size(capacity)):
        job.files.create(rank, slot, capacity)


def _recycle_slot(job: LocalJob, rank: int, index: int, held: StoredShard) -> bool:
    """Turn a free slot of a rank that has left this node into slot `index` of `rank`. Return False if none fits.

    Allocating new pages costs several times as much as fetching the shard into them.
    """
    live = {client.rank for client in job.clients.of_job(job.name) if client.alive}
    if rank not in live or job.orphans:  # it is not known yet which ranks run here
        return False
    largest = MAX_RECYCLED_SIZE * slot_capacity(held)
    for owner in sorted(job.machine.tables.keys() - live):
        active = [slot for slot in job.machine.tables[owner] if not slot.retired]
        capacities = job.files.find(owner)
        for slot in active:
            is_unused = slot.state is SlotState.FREE and slot.is_backed and slot.reserved_for is None
            if is_unused and held.shard.image_length <= capacities.get(slot.index, 0) <= largest:
                job.files.forget(owner, slot.index)
                os.rename(job.arena.slot_path(owner, slot.index), job.arena.slot_path(rank, index))
                job.apply(
                    job.machine.allocator.shrink_slots(owner, DAEMON, [one.index for one in active if one is not slot])
                )
                job.files.free(rank, index, 0)
                return True
    return False


def describe_bad_shard(rank: int, source: ShardAddress, error: BaftError | OSError, sender: str = "") -> BadShard:
    """Describe a failed source. It is `absent` unless its bytes were read and are wrong.

    `sender` is the node that has failed, if that is not the source's own.
    """
    return BadShard(
        rank=rank,
        tier=source.tier,
        node=source.node,
        reason=str(error)[:4000],
        absent=not is_damage(error),
        unreachable=(sender or source.node) if isinstance(error, Unreachable) else "",
    )


async def fill_slot(
    job: LocalJob, command: ReceiveSlot, held: StoredShard, progress: Callable[[int], None]
) -> ShardMetadata:
    """Fetch a shard into the slot of `command`, and mark the slot VERIFIED. Raises as `fetch_into`."""
    with using_destination():
        file = job.files.get(command.rank, command.slot)
    with job.spans.span("fetch", rank=command.rank, step=held.shard.step, bytes=held.shard.image_length):
        fetched = await fetch_into(job, held, FileRange(file.fd, IMAGE_OFFSET, file.capacity), progress)
    return await _mark_verified(job, command, held.shard, fetched.digests)


async def _mark_verified(job: LocalJob, command: ReceiveSlot, shard: ShardMetadata, digests: bytes) -> ShardMetadata:
    finish = partial(job.files.finish_fetch, command.slot, command.generation, shard, digests)
    with using_destination():
        return await run_until_stopped(job.context.workers.urgent, finish, threading.Event())


class ShardLoader:
    """Executes this node's part of restore plans."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self.prefetcher = Prefetcher(context)
        self.spares: dict[str, Spare] = {}
        self.early_verifier = EarlyVerifier(context)

    async def reverify(self, job: LocalJob, result: LoadResult, rank: int) -> list[BadSource]:
        """Reread the shards that `rank` was given, and return the slots that are damaged.

        A slot that was fetched says nothing about its source, whose bytes were verified on arrival.
        """
        checkpoint = result.plan.checkpoint
        images = (
            result.images if result.needs_all_shards else {rank: result.images[rank]} if rank in result.images else {}
        )
        if checkpoint is None:
            return []
        workers = self._context.workers

        async def check(owner: int, image: SlotShard) -> BadSource | None:
            slot = int(image.path.rsplit("-", 1)[1])
            try:
                found = await workers.urgent(job.files.verify, owner, slot, workers.cancel)
                if found.root_digest != image.digest:
                    raise VerificationFailed(f"{image.path} no longer holds the data that was loaded into it.")
            except (BaftError, OSError) as error:
                if is_damage(error):
                    return BadSource(checkpoint, owner, "memory", self._context.node, str(error))
                job.log.warning("source_failed", rank=owner, tier="memory", node=self._context.node, why=str(error))
            return None

        found = await asyncio.gather(
            *(check(owner, image) for owner, image in sorted(images.items()) if not image.partial)
        )
        return [bad for bad in found if bad is not None]

    async def load(
        self, job: LocalJob, plan: RestorePlan, on_progress: Callable[[int, int], None], transfer_limit: float = 0.0
    ) -> tuple[dict[int, SlotShard], list[BadShard]]:
        """Load every source of the plan into a slot and verify it. Raises `NoRoom`.

        Return the loaded shards by rank, and the shards that failed. One failure does not affect the other shards.
        Worker threads call `on_progress` with the bytes done and the total. See `LoadShardsRequest` for the limit.
        """
        total = plan.nbytes
        done: dict[int, int] = {}

        def progress(rank: int, count: int) -> None:
            done[rank] = count
            on_progress(sum(done.values()), total)

        try:
            return await _stop_if_slow(
                self._context, self._load(job, plan, progress), plan.sources, done, transfer_limit
            )
        except _SlowTransfers as slow:
            self.prefetcher.cancel(job.name)
            return {}, slow.shards

    async def _load(
        self, job: LocalJob, plan: RestorePlan, progress: Callable[[int, int], None]
    ) -> tuple[dict[int, SlotShard], list[BadShard]]:
        images: dict[int, SlotShard] = {}
        absent = {
            rank: held for rank, held in plan.sources.items() if not job.machine.find_slot(rank, held.shard.checkpoint)
        }
        spare = self.spares.get(job.name)
        async with (
            spare.handing_over() if spare else contextlib.nullcontext() as slots,
            self.prefetcher.claim(job.name, absent, progress) as prefetched,
        ):
            for rank, shard in prefetched.items():
                try:
                    if slots is not None:
                        await slots.trim(shard.path, rank, shard.source.shard.image_length)
                    images[rank] = await self._adopt(job, plan.sources[rank], shard)
                    progress(rank, shard.source.shard.image_length)
                except (BaftError, OSError) as error:  # it is fetched as usual
                    job.log.warning("prefetch_not_used", rank=rank, why=str(error))
        ranks = sorted(plan.sources.keys() - images.keys())
        try:
            await allocate(self._context, job, lambda: self._check_free_space(job, plan))
        except OSError as error:
            return images, [describe_bad_shard(rank, plan.sources[rank].source, error) for rank in ranks]
        shared = _SharedLock(self._context.allocation_lock)
        results = await asyncio.gather(
            *(self._load_shard(job, rank, plan.sources[rank], progress, shared) for rank in ranks),
            return_exceptions=True,
        )
        bad: list[BadShard] = []
        for rank, result in zip(ranks, results, strict=True):
            if isinstance(result, SlotShard):
                images[rank] = result
            elif isinstance(result, PartUnavailable):
                bad.append(describe_bad_shard(rank, plan.sources[rank].source, result.error, result.node))
            elif isinstance(result, NoRoom) or not isinstance(result, BaftError | OSError):
                raise result
            else:
                bad.append(describe_bad_shard(rank, plan.sources[rank].source, result))
        return images, bad

    async def _check_free_space(self, job: LocalJob, plan: RestorePlan) -> None:
        """Raise `NoRoom` unless all shards that must be fetched fit in memory."""
        held = fetched = 0
        for rank, source in plan.sources.items():
            known = job.machine.find_slot(rank, source.shard.checkpoint)
            if known is not None and (capacity := job.files.find(rank).get(known.index)):
                held += file_size(capacity)
            elif not self._usable_slots(job, rank, source.shard.image_length):
                fetched += file_size(slot_capacity(source))
        if fetched:
            async with self._context.allocation_lock:
                await self._context.workers.urgent(partial(self._context.memory.check, held=held, fetched=fetched))

    def _usable_slots(self, job: LocalJob, rank: int, capacity: int) -> list[int]:
        """Return the rank's slots that can be overwritten and are large enough."""
        job.release_reservations()
        capacities, table = job.files.find(rank), job.machine.tables.get(rank)
        usable = {slot.index for slot in table or () if slot.is_backed and not slot.retired and not slot.reserved_for}
        usable -= job.machine.allocator.undo_slots(rank)
        return [slot for slot in sorted(usable) if capacities.get(slot, 0) >= capacity]

    async def _load_shard(
        self, job: LocalJob, rank: int, held: StoredShard, progress: Callable[[int, int], None], shared: _SharedLock
    ) -> SlotShard:
        if held.source.tier == "memory" and held.source.node == self._context.node:
            slot = int(held.source.place["slot"])
            found = await self.early_verifier.take(job, rank, slot) or await self._verify(job, rank, slot)
            if (found.root_digest, found.tree_digest) != (held.shard.root_digest, held.shard.tree_digest):
                raise VerificationFailed(
                    f"{job.arena.slot_path(rank, slot)} no longer holds the data that was verified when it was sealed."
                )
            progress(rank, found.image_length)
            return job.files.image(rank, slot, found)
        known = job.machine.find_slot(rank, held.shard.checkpoint)
        if known is not None and known.shard is not None and known.shard.root_digest == held.shard.root_digest:
            # An earlier try has already fetched it. If it fails, that says nothing about the plan's source.
            try:
                found = await self._verify(job, rank, known.index)
            except (BaftError, OSError) as error:
                if is_damage(error):
                    job.apply(job.machine.damaged(rank, held.shard.checkpoint, str(error)))
            else:
                if found.root_digest == held.shard.root_digest:
                    progress(rank, found.image_length)
                    return job.files.image(rank, known.index, found)
        return await self._fetch(job, rank, held, progress, shared)

    async def _verify(self, job: LocalJob, rank: int, slot: int) -> ShardMetadata:
        """Read a slot in full and check it against its header. The ranks are waiting, so use several threads."""
        workers, file = self._context.workers, job.files.get(rank, slot)
        return (
            await workers.urgent(lambda: verify_slot(file, cancel=workers.cancel, threads=workers.threads))
        ).metadata

    async def _fetch(
        self, job: LocalJob, rank: int, held: StoredShard, progress: Callable[[int, int], None], shared: _SharedLock
    ) -> SlotShard:
        """Fetch a shard from the durable tier or another node into a slot, verifying each chunk."""

        async def receive(lock: _SharedLock | asyncio.Lock) -> ReceiveSlot:
            async with lock:
                with using_destination():
                    return await self._reserve_slot(job, rank, held)

        try:
            command = await receive(shared)
        except NoRoom:  # concurrent allocations can count twice, so try alone before anything is evicted
            command = await allocate(self._context, job, partial(receive, self._context.allocation_lock))
        return await self._complete(job, command, fill_slot(job, command, held, partial(progress, rank)))

    async def _adopt(self, job: LocalJob, held: StoredShard, prefetched: PrefetchedShard) -> SlotShard:
        """Turn a prefetched shard into a verified slot."""
        rank = held.shard.rank
        async with self._context.allocation_lock:
            slot = job.files.next_index(rank)
            os.rename(prefetched.path, job.arena.slot_path(rank, slot))
            ready = job.machine.receive(rank, [slot], created=[slot])
            job.apply(ready)
        command = next((action for action in ready.actions if isinstance(action, ReceiveSlot)), None)
        if command is None:
            raise NoRoom(f"job {job.name}: the new slot of rank {rank} was not granted.")
        return await self._complete(job, command, _mark_verified(job, command, held.shard, prefetched.digests))

    async def _complete(self, job: LocalJob, command: ReceiveSlot, filling: Awaitable[ShardMetadata]) -> SlotShard:
        """Wait until a reserved slot is filled, and report the outcome to the state machine."""
        rank = command.rank
        try:
            shard = await filling
        except BaseException:
            job.apply(job.machine.receive_failed(rank, command.slot, command.generation))
            raise
        # A slot that holds the same step but could not be read has been kept until now.
        if job.machine.find_slot(rank, shard.checkpoint) is not None:
            job.apply(job.machine.damaged(rank, shard.checkpoint, "it was unreadable and has been fetched again"))
        job.apply(job.machine.received(rank, command.slot, command.generation, shard))
        if job.machine.find_slot(rank, shard.checkpoint) is None:
            raise UsageError(f"job {job.name}: another run took over while step {shard.step} was being fetched.")
        return job.files.image(rank, command.slot, shard)

    async def _reserve_slot(self, job: LocalJob, rank: int, held: StoredShard) -> ReceiveSlot:
        """Reserve a slot that the shard fits in, creating one if necessary."""
        capacity = slot_capacity(held)
        for attempt in range(2):
            usable = self._usable_slots(job, rank, held.shard.image_length)
            created: list[int] = []
            if attempt or not usable:
                slot = job.files.next_index(rank)
                if not _recycle_slot(job, rank, slot, held):
                    await self._context.workers.urgent(_create_slot, job, rank, slot, capacity)
                usable = created = [slot]
            ready = job.machine.receive(rank, usable, created=created)
            job.apply(ready)
            for command in ready.actions:
                if isinstance(command, ReceiveSlot):
                    return command
                if isinstance(command, RefuseGrant):
                    reason = command.reason
        raise NoRoom(f"job {job.name}: no slot for the shard of rank {rank}: {reason}.")


class _SlowTransfers(Exception):
    """The transfers of `shards` were stopped, because they would have exceeded their limit."""

    def __init__(self, shards: list[BadShard]) -> None:
        self.shards = shards


async def _stop_if_slow(
    context: DaemonContext,
    loading: Awaitable[T],
    sources: Mapping[int, StoredShard],
    done: Mapping[int, int],
    limit: float,
) -> T:
    """Await `loading`, which updates the bytes `done` by rank. Raises `_SlowTransfers`, unless `limit` is 0."""
    remote = {rank: held for rank, held in sources.items() if _is_in_other_memory(context, held)}
    if not limit or not remote:
        return await loading
    total = sum(held.shard.image_length for held in remote.values())
    first: tuple[float, int] | None = None
    task = asyncio.ensure_future(loading)
    try:
        while not (await asyncio.wait({task}, timeout=TRANSFER_POLL_INTERVAL))[0]:
            now, received = context.clock(), sum(done.get(rank, 0) for rank in remote)
            # Transfers begin once their slots are allocated, and an allocation cannot be canceled.
            if first is None or received <= first[1] or context.allocation_lock.locked():
                first = (now, received)
                continue
            observed = Transfer(received - first[1], now - first[0])
            if exceeds_limit(observed, total - received, limit):
                remaining = (total - received) * observed.seconds / observed.nbytes
                unfinished = [held for rank, held in remote.items() if done.get(rank, 0) < held.shard.image_length]
                raise _SlowTransfers([_describe_slow_shard(held, remaining) for held in unfinished])
        return task.result()
    finally:
        await cancel_and_wait(task)


def _is_in_other_memory(context: DaemonContext, held: StoredShard) -> bool:
    is_rebuilt = ParityRebuild.from_source(held.source) is not None
    return held.source.tier != "durable" and (is_rebuilt or held.source.node != context.node)


def _describe_slow_shard(held: StoredShard, remaining: float) -> BadShard:
    return BadShard(
        rank=held.shard.rank,
        tier=held.source.tier,
        node=held.source.node,
        reason=f"the transfer would take another {remaining:.0f} s",
        absent=True,
        remaining_seconds=remaining,
    )
