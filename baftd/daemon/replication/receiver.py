"""Keeping copies of other nodes' shards: the answers to `KeeperRequest` and `Keep`, and copies for those who
restore."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardFacts, copied_from
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.slots.fetch import Transfer, run_to_end
from baftd.daemon.slots.replica_store import LIGHT, ChunkPlace, OwnShard
from baftd.errors import BaftError, Degraded, Fenced, ProtocolError, TryAgain
from baftd.memory import preflight
from baftd.memory.copy_files import Copy, runs_of
from baftd.peers.part import Part
from baftd.peers.server import BulkServer
from baftd.wire.messages.nodes import Encode, FetchOffer, FetchRequest, Keep, KeeperReply, KeeperRequest, Kept
from baftd.wire.records import read_shards

__all__ = ["Keeper", "offer_copy", "wanted_shards"]

ANSWER_AFTER = 2.0
"""Seconds for which the answer to `Keep` is held back while bytes come in."""


@dataclass
class _Work:
    """Copies that come in from one node."""

    checkpoint: CheckpointId
    ranks: frozenset[int]
    done: dict[int, int] = field(default_factory=dict)
    task: asyncio.Task[None] | None = None


class Keeper:
    """Takes copies in."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._works: dict[tuple[str, str, bool], _Work] = {}
        """Of (job, node, whether only small state)."""

    def reply(self, job: JobOnNode, message: KeeperRequest) -> KeeperReply:
        """Whether ranks of that start train here, and which of these chunks their slots hold."""
        token = read_token(message.token)
        if not job.core.takes_part(token):
            return KeeperReply()
        head = job.core.history.head
        alike = job.copies.alike(head.at(message.step), message.chunks) if head is not None else 0
        return KeeperReply(takes_part=True, alike=alike)

    async def keep(self, job: JobOnNode, message: Keep) -> Kept:
        """Have the shards fetched, and say how far that is. Raises what went wrong, to the asking node."""
        shards = await wanted_shards(self._context, job, message)
        light = message.light
        if all(job.copies.find(shard.rank, shard.checkpoint, shard.root_digest, light=light) for shard in shards):
            return Kept(complete=True)
        key, checkpoint = (job.name, message.node, light), shards[0].checkpoint
        ranks = frozenset(shard.rank for shard in shards)
        for other, coming in list(self._works.items()):
            if other[0] == job.name and other[1] != message.node and coming.ranks & ranks:
                # These ranks are on another node now. What still comes in from the one before, which may be lost, would
                # keep their places until its silence is noticed.
                await self._stop(other, coming)
        while (work := self._works.get(key)) is not None and (work.checkpoint, work.ranks) != (checkpoint, ranks):
            await self._stop(key, work)  # of a step that was given up, or of an older start
        if work is None:
            work = self._works[key] = _Work(checkpoint, ranks)
            work.task = may_go_unheard(self._fetch_all(job, message, shards, work))
        assert work.task is not None
        await asyncio.wait({work.task}, timeout=ANSWER_AFTER)
        if work.task.done():
            self._forget(key, work)
            if work.task.cancelled():
                raise TryAgain(f"node {self._context.node} was asked for another step of node {message.node}.")
            work.task.result()
        return Kept(complete=work.task.done(), fetched=sum(work.done.values()))

    async def _stop(self, key: tuple[str, str, bool], work: _Work) -> None:
        """Return when nothing of it comes in any more."""
        if work.task is not None:
            work.task.cancel()
            await asyncio.wait({work.task})
        self._forget(key, work)

    def _forget(self, key: tuple[str, str, bool], work: _Work) -> None:
        if self._works.get(key) is work:
            del self._works[key]

    async def _fetch_all(self, job: JobOnNode, message: Keep, shards: list[ShardFacts], work: _Work) -> None:
        own = [] if message.whole else job.copies.own(work.checkpoint)
        for shard in shards:
            if job.copies.find(shard.rank, shard.checkpoint, shard.root_digest, light=message.light) is None:
                await allocate(self._context, job, partial(self._fetch, job, message, shard, own, work), replica=True)

    async def _fetch(self, job: JobOnNode, message: Keep, shard: ShardFacts, own: list[OwnShard], work: _Work) -> None:
        """One shard into its place."""
        context, copies, rank = self._context, job.copies, shard.rank
        place, old = copies.begin(shard, light=message.light)
        transfer = Transfer(context, job.name, message.node, shard, yields=True)

        def run() -> Copy:
            with job.spans.span("keep", rank=rank, step=shard.step):
                offer = transfer.ask()
                try:
                    here = self._known_chunks(copies.chunks(own), offer)
                    kept = runs_of([number for number in range(len(offer.lengths)) if number not in here])
                    if message.light and _nbytes(offer.lengths, kept) > LIGHT:
                        raise Degraded(f"node {context.node} does not hold the same tensors as rank {rank}.")
                    # The same chunks as before: their memory is written again, which is faster than new pages.
                    reuse = old is not None and (old.kept, old.lengths) == (kept, tuple(offer.lengths))
                    if not reuse:
                        freed = _nbytes(old.lengths, old.kept) if old is not None else 0
                        self._check_room(_nbytes(offer.lengths, kept) - freed)
                    fd = copies.files.begin(rank, place, shard.image_length, reuse=reuse)
                except (BaftError, OSError):
                    transfer.decline(offer)  # else the other node keeps its slot until the ticket has run out
                    raise
                try:
                    target = Part(fd, 0, shard.image_length)
                    transfer.bring(
                        offer,
                        target,
                        here=here,
                        progress=lambda done: work.done.update({rank: done}),
                        limiter=context.yielding(),
                    )
                finally:
                    os.close(fd)
                rests = tuple(sorted(set(here.values())))
                copy = Copy(replace(shard, digests=offer.digests), tuple(offer.lengths), kept, place, rests)
                copies.files.finish(copy)
                return copy

        copy: Copy | None = None
        try:
            copy = await run_to_end(context.workers.copying, run, transfer.stop)
        except OSError as error:
            raise Degraded(f"node {context.node} cannot keep a copy of rank {rank}: {error.strerror}.") from error
        finally:
            if not job.closed:
                copies.end(rank, place, copy)
                job.counters.add("copy_bytes_kept", work.done.get(rank, 0))

    @staticmethod
    def _known_chunks(known: Mapping[tuple[bytes, int], ChunkPlace], offer: FetchOffer) -> dict[int, int]:
        """Numbers of the chunks that slots of this node hold too, and of which rank."""
        places = (
            known.get((offer.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)], length))
            for number, length in enumerate(offer.lengths)
        )
        return {number: place.rank for number, place in enumerate(places) if place is not None}

    def _check_room(self, need: int) -> None:
        if need <= 0:
            return
        settings = self._context.settings
        preflight.check(settings.shm_dir, own=0, others=need, reserve=settings.memory_reserve)


def _nbytes(lengths: Sequence[int], kept: Sequence[tuple[int, int]]) -> int:
    """Of all chunks in these runs."""
    return sum(sum(lengths[first:end]) for first, end in kept)


async def wanted_shards(context: Context, job: JobOnNode, message: Keep | Encode) -> list[ShardFacts]:
    """The shards that a node wants to have protected, by rank. Raises `Fenced` for those of an older start, `TryAgain`
    while nothing may be overwritten, `ProtocolError`."""
    token = read_token(message.token)
    if token.epoch > job.core.history.epoch:
        job.apply(job.core.take_view(await context.coordinator.view(job.name)))
    if token != job.token:
        raise Fenced(f"epoch {token.epoch} of job {job.name} is protected no more: another start has taken over.")
    if job.core.planning:
        raise TryAgain(f"node {context.node} overwrites nothing of job {job.name} while a restore is planned.")
    job.apply(job.core.hear_copied(copied_from(message.safe)))
    shards = read_shards(message.shards)
    history = job.core.history
    begun = history.find(history.head.at(shards[0].step).epoch) if shards and history.head is not None else None
    if begun is None or any((shard.token, shard.step) != (begun.token, shards[0].step) for shard in shards):
        raise ProtocolError("shards of one step, of the start that asks or what it began from", field="shards")
    return sorted(shards, key=lambda shard: shard.rank)


async def offer_copy(
    context: Context, bulk: BulkServer, job: JobOnNode, request: FetchRequest, copy: Copy
) -> FetchOffer:
    """Let another node, or this one, fetch a copy as if it were a slot. Raises `Degraded` if a part of it is gone."""
    copies, core = job.copies, job.core
    own = copies.own(copy.shard.checkpoint)
    pinned = [(one.shard.rank, core.send(one.shard.rank, one.shard.checkpoint)) for one in own]
    generations = [(rank, slot.index, slot.generation) for rank, slot in pinned if slot is not None]
    copies.lend(copy)
    lent = True

    def ended(why: str) -> None:
        nonlocal lent
        if not lent:  # who asked has gone, and nobody knows the ticket that was made after that
            return
        lent = False
        if why:
            job.log.warning("not_sent", rank=request.rank, step=request.step, to=request.node, why=why)
        copies.returned(copy)
        for rank, slot, generation in generations:
            job.apply(core.sent(rank, slot, generation))

    def offer() -> bytes:
        fd = copies.files.open(copy)
        try:
            parts = copies.parts(copy, fd, copies.chunks(own))
            return bulk.offer(
                parts,
                lambda why: context.loop_call(ended, why and f"{request.node} {why}"),
                to=request.node,
                certificate=request.certificate,
            )
        finally:
            os.close(fd)

    try:
        ticket = await asyncio.to_thread(offer)  # not `urgent`: see `baftd.daemon.replication.shard_server`
    except BaseException as error:
        ended(f"it was not answered: {str(error) or 'nobody waits for it any more'}")
        if isinstance(error, OSError):
            what = f"the copy of rank {request.rank}"
            raise Degraded(f"node {context.node} cannot send {what}: {error.strerror}.") from error
        raise
    return FetchOffer(
        address=bulk.address,
        ticket=ticket,
        lengths=list(copy.lengths),
        digests=copy.shard.digests,
        certificate=bulk.public,
    )
