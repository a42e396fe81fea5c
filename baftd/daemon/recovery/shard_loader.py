"""Bringing shards into slots of this node, verified: from its own slots, from other nodes, from the durable tier.

What fails verification is named, with the place it came from, and nothing else is lost by it: whoever planned the
restore plans again without that place.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from baftd.checkpoint.model.history import BadSource
from baftd.checkpoint.model.ids import Token
from baftd.checkpoint.model.metadata import Held, ShardFacts, Source, Tier
from baftd.checkpoint.node.commands import ReceiveSlot, RefuseGrant
from baftd.checkpoint.recovery.parity_sources import Rebuilding
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.checkpoint.serialization.shard import small_room_for
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.parity_decoder import PartFailed, fetch_rebuilt
from baftd.daemon.runtime.context import Context
from baftd.daemon.slots.fetch import fetch_shard
from baftd.errors import BaftError, Degraded, NoRoom, Unreachable, UsageError, VerificationFailed
from baftd.memory import preflight
from baftd.memory.slot_file import IMAGE_OFFSET, file_size
from baftd.storage.base.interface import FileSink
from baftd.wire.messages import RankImage, SlotImage
from baftd.wire.messages.nodes import BadShard

__all__ = ["Bringer", "Brought", "Told"]

Told = Callable[[str, int, int], None]
"""(what is being done, bytes done, bytes in all)"""

_FARTHEST_FIRST: tuple[Tier, ...] = ("durable", "peer", "memory")


@dataclass(frozen=True)
class Brought:
    """What a start on this node resumes from: the images of a restore plan that lie verified in slots."""

    token: Token
    plan: RestorePlan
    images: dict[int, SlotImage] = field(default_factory=dict)
    """By rank, of the ranks that saved and are needed here; empty when the job begins afresh."""
    reshard: bool = False
    """The start may have another world or layout."""

    @property
    def together(self) -> bool:
        """Whether every rank is given all images."""
        return self.reshard or self.plan.divided

    def shards(self) -> list[RankImage]:
        """What every rank is given beside its own image."""
        return [RankImage(rank, image) for rank, image in sorted(self.images.items())] if self.together else []

    def tier(self, rank: int) -> Tier | None:
        """Where a rank's state comes from: from the durable tier if any part of it does."""
        held = self.plan.sources.values() if self.together else filter(None, [self.plan.sources.get(rank)])
        tiers = {one.source.tier for one in held}
        return next((tier for tier in _FARTHEST_FIRST if tier in tiers), None)


def _capacity(held: Held) -> int:
    """Of a slot for a shard that is fetched: in slots images have more room for small state than in files."""
    return held.shard.image_length + small_room_for(1 << 19)


class Bringer:
    """Carries out this node's part of restore plans."""

    def __init__(self, context: Context) -> None:
        self._context = context

    async def check_again(self, job: JobOnNode, brought: Brought, rank: int) -> list[BadSource]:
        """What of all that a rank was given is not, on reading it once more, what it was when it was brought."""
        checkpoint = brought.plan.checkpoint
        given = brought.images if brought.together else {rank: brought.images[rank]} if rank in brought.images else {}
        if checkpoint is None:
            return []
        workers = self._context.workers

        async def check(owner: int, image: SlotImage) -> BadSource | None:
            source = brought.plan.sources[owner].source
            slot = int(image.path.rsplit("-", 1)[1])
            try:
                found = await workers.urgent(job.files.verify, owner, slot, workers.cancel)
                if found.root_digest != image.digest:
                    raise VerificationFailed(f"{image.path} does not hold the bytes that were brought there.")
            except Degraded:  # the daemon ends: nothing was found out
                return None
            except (BaftError, OSError) as damage:
                return BadSource(checkpoint, owner, source.tier, source.node, str(damage))
            return None

        found = await asyncio.gather(*(check(owner, image) for owner, image in sorted(given.items())))
        return [bad for bad in found if bad is not None]

    async def bring(
        self, job: JobOnNode, plan: RestorePlan, told: Told = lambda *_: None
    ) -> tuple[dict[int, SlotImage], list[BadShard]]:
        """Bring every source of the plan into a slot, verified. Raises `NoRoom`.

        The images by rank, and what could not be had; of a source that is bad nothing else is given up."""
        if plan.checkpoint is None:
            return {}, []
        total = sum(held.shard.image_length for held in plan.sources.values())
        done: dict[int, int] = {}

        def progress(rank: int, count: int) -> None:
            done[rank] = count
            told(f"step {plan.step}", sum(done.values()), total)

        await allocate(self._context, job, lambda: self._check_room(job, plan))
        ranks = sorted(plan.sources)
        results = await asyncio.gather(
            *(self._bring_one(job, rank, plan.sources[rank], progress) for rank in ranks), return_exceptions=True
        )
        images: dict[int, SlotImage] = {}
        bad: list[BadShard] = []
        for rank, result in zip(ranks, results, strict=True):
            if isinstance(result, SlotImage):
                images[rank] = result
            elif isinstance(result, PartFailed):
                bad.append(self._bad(rank, plan.sources[rank].source, result.error, result.node))
            elif isinstance(result, NoRoom) or not isinstance(result, BaftError | OSError):
                raise result
            else:
                bad.append(self._bad(rank, plan.sources[rank].source, result))
        return images, bad

    def _bad(self, rank: int, source: Source, error: BaftError | OSError, node: str = "") -> BadShard:
        """A shard that could not be had. Of one that another node does not send nothing bad is known. `node`: which one
        it was, where several had parts of it."""
        away = isinstance(error, Unreachable | Degraded) and (node or source.node) not in ("", self._context.node)
        where = node if away and node else source.node
        return BadShard(rank=rank, tier=source.tier, node=where, reason=str(error)[:4000], absent=away)

    async def _check_room(self, job: JobOnNode, plan: RestorePlan) -> None:
        """Raise `NoRoom` unless all shards that must be fetched fit in memory."""
        held = fetched = 0
        for rank, source in plan.sources.items():
            known = job.core.holding(rank, source.shard.checkpoint)
            if known is not None:
                held += job.files.get(rank, known.index).size
            elif not self._fitting(job, rank, _capacity(source)):
                fetched += file_size(_capacity(source))
        if not fetched:
            return
        settings = self._context.settings

        def check() -> None:
            preflight.check(settings.shm_dir, own=0, held=held, fetched=fetched, reserve=settings.memory_reserve)

        async with self._context.provisioning:
            try:
                check()
                return
            except NoRoom:  # first what was left here of ranks that have moved
                job.apply(job.core.make_way(plan.sources))
            check()

    def _fitting(self, job: JobOnNode, rank: int, capacity: int) -> list[int]:
        """Slots of the rank that may be overwritten for a fetch and are large enough."""
        rooms, table = job.files.find(rank), job.core.tables.get(rank)
        usable = {slot.index for slot in table or () if not slot.retired} - job.core.undo_slots(rank)
        return [slot for slot in sorted(usable) if rooms.get(slot, 0) >= capacity]

    async def _bring_one(
        self, job: JobOnNode, rank: int, held: Held, progress: Callable[[int, int], None]
    ) -> SlotImage:
        workers = self._context.workers
        if held.source.tier == "memory" and held.source.node == self._context.node:
            slot = int(held.source.place["slot"])
            found = await workers.urgent(job.files.verify, rank, slot, workers.cancel)
            if (found.root_digest, found.tree_digest) != (held.shard.root_digest, held.shard.tree_digest):
                raise VerificationFailed(
                    f"{job.arena.slot_path(rank, slot)} does not hold the bytes that were verified at its seal."
                )
            progress(rank, found.image_length)
            return job.files.image(rank, slot, found)
        known = job.core.holding(rank, held.shard.checkpoint)
        if known is not None and known.shard is not None and known.shard.root_digest == held.shard.root_digest:
            # An earlier attempt has fetched it.
            found = await workers.urgent(job.files.verify, rank, known.index, workers.cancel)
            if found.root_digest == held.shard.root_digest:
                return job.files.image(rank, known.index, found)
        return await self._fetch(job, rank, held, progress)

    async def _is_here(self, held: Held) -> bool:
        """Whether a durable shard lies in a directory that this node reads."""
        tier, source = self._context.tier, held.source
        if source.node in ("", self._context.node):
            return True
        return tier is not None and source.place.get("store") == await self._context.workers.asking(tier.identity)

    async def _fetch(self, job: JobOnNode, rank: int, held: Held, progress: Callable[[int, int], None]) -> SlotImage:
        """A shard from a durable directory or another node into a slot, each chunk verified on the way."""
        workers, way = self._context.workers, Rebuilding.of(held.source)

        async def receive() -> ReceiveSlot:
            async with self._context.provisioning:
                return await self._receive(job, rank, _capacity(held))

        order = await allocate(self._context, job, receive)
        try:
            if held.source.tier == "durable" and await self._is_here(held):
                shard = await workers.urgent(self._fetch_into, job, order, held, progress)
            elif way is not None:
                shard = await fetch_rebuilt(self._context, job, order, held, way, progress)
            else:
                shard = await fetch_shard(self._context, job, order, held, progress)
        except BaseException:
            job.apply(job.core.receive_failed(rank, order.slot, order.generation))
            raise
        job.apply(job.core.received(rank, order.slot, order.generation, shard))
        if job.core.holding(rank, shard.checkpoint) is None:
            raise UsageError(f"job {job.name}: another start has taken over while step {shard.step} was fetched.")
        return job.files.image(rank, order.slot, shard)

    async def _receive(self, job: JobOnNode, rank: int, capacity: int) -> ReceiveSlot:
        """A slot that may be overwritten and is large enough; made if there is none."""
        for attempt in range(2):
            usable = self._fitting(job, rank, capacity)
            made: list[int] = []
            if attempt or not usable:
                slot = job.files.next_index(rank)
                settings = self._context.settings
                preflight.check(settings.shm_dir, own=file_size(capacity), reserve=settings.memory_reserve)
                await self._context.workers.urgent(job.files.create, rank, slot, capacity)
                usable = made = [slot]
            ready = job.core.receive(rank, usable, made=made)
            job.apply(ready)
            for order in ready.announce:
                if isinstance(order, ReceiveSlot):
                    return order
                if isinstance(order, RefuseGrant):
                    reason = order.reason
        raise NoRoom(f"job {job.name}: no slot for the shard of rank {rank}: {reason}.")

    def _fetch_into(
        self, job: JobOnNode, order: ReceiveSlot, held: Held, progress: Callable[[int, int], None]
    ) -> ShardFacts:
        tier = self._context.tier
        assert tier is not None
        file = job.files.get(order.rank, order.slot)
        fetched = tier.fetch(
            job.name,
            held.shard.checkpoint,
            order.rank,
            FileSink(file.fd, IMAGE_OFFSET, file.capacity),
            cancel=self._context.workers.cancel,
            progress=lambda count: progress(order.rank, count),
        )
        return job.files.take_fetched(order.slot, order.generation, held.shard, fetched.digests)
