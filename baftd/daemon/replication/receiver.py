"""The receiving side of peer replication: handles `KeeperRequest` and `Keep`, and serves replicas for restores."""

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
"""Seconds for which the reply to `Keep` is delayed while data is being received."""


@dataclass
class _Work:
    """The replicas being received from one node."""

    checkpoint: CheckpointId
    ranks: frozenset[int]
    done: dict[int, int] = field(default_factory=dict)
    task: asyncio.Task[None] | None = None


class Keeper:
    """Fetches and stores replicas of other nodes' shards."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._works: dict[tuple[str, str, bool], _Work] = {}
        """Keyed by (job, source node, auxiliary state only)."""

    def reply(self, job: JobOnNode, message: KeeperRequest) -> KeeperReply:
        """Report whether ranks of the attempt train on this node, and how many of the sampled chunks its slots hold."""
        token = read_token(message.token)
        if not job.core.takes_part(token):
            return KeeperReply()
        head = job.core.history.head
        shared = job.copies.alike(head.at(message.step), message.chunks) if head is not None else 0
        return KeeperReply(takes_part=True, alike=shared)

    async def keep(self, job: JobOnNode, message: Keep) -> Kept:
        """Fetch the requested shards and report the progress. Errors go to the requesting node."""
        shards = await wanted_shards(self._context, job, message)
        aux = message.light
        if all(job.copies.find(shard.rank, shard.checkpoint, shard.root_digest, light=aux) for shard in shards):
            return Kept(complete=True)
        key, checkpoint = (job.name, message.node, aux), shards[0].checkpoint
        ranks = frozenset(shard.rank for shard in shards)
        for other, running in list(self._works.items()):
            if other[0] == job.name and other[1] != message.node and running.ranks & ranks:
                # These ranks have moved to another node. A transfer from their previous node, which may be lost, would
                # occupy their buffers until it timed out.
                await self._stop(other, running)
        while (work := self._works.get(key)) is not None and (work.checkpoint, work.ranks) != (checkpoint, ranks):
            await self._stop(key, work)  # it belongs to an aborted step or an older attempt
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
        """Cancel a transfer and wait until it has stopped."""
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
        """Fetch one shard into a replica buffer."""
        context, replicas, rank = self._context, job.copies, shard.rank
        index, old = replicas.begin(shard, light=message.light)
        transfer = Transfer(context, job.name, message.node, shard, yields=True)

        def run() -> Copy:
            with job.spans.span("keep", rank=rank, step=shard.step):
                offer = transfer.ask()
                try:
                    shared = self._known_chunks(replicas.chunks(own), offer)
                    stored = runs_of([number for number in range(len(offer.lengths)) if number not in shared])
                    if message.light and _nbytes(offer.lengths, stored) > LIGHT:
                        raise Degraded(f"node {context.node} does not hold the same tensors as rank {rank}.")
                    # If the chunk layout is unchanged, overwrite the old pages, which is faster than new ones.
                    reuse = old is not None and (old.kept, old.lengths) == (stored, tuple(offer.lengths))
                    if not reuse:
                        freed = _nbytes(old.lengths, old.kept) if old is not None else 0
                        self._check_room(_nbytes(offer.lengths, stored) - freed)
                    fd = replicas.files.begin(rank, index, shard.image_length, reuse=reuse)
                except (BaftError, OSError):
                    transfer.decline(offer)  # otherwise the sender holds its slot until the ticket expires
                    raise
                try:
                    target = Part(fd, 0, shard.image_length)
                    transfer.bring(
                        offer,
                        target,
                        here=shared,
                        progress=lambda done: work.done.update({rank: done}),
                        limiter=context.yielding(),
                    )
                finally:
                    os.close(fd)
                base_ranks = tuple(sorted(set(shared.values())))
                replica = Copy(replace(shard, digests=offer.digests), tuple(offer.lengths), stored, index, base_ranks)
                replicas.files.finish(replica)
                return replica

        replica: Copy | None = None
        try:
            replica = await run_to_end(context.workers.copying, run, transfer.stop)
        except OSError as error:
            raise Degraded(f"node {context.node} cannot store a replica of rank {rank}: {error.strerror}.") from error
        finally:
            if not job.closed:
                replicas.end(rank, index, replica)
                job.counters.add("copy_bytes_kept", work.done.get(rank, 0))

    @staticmethod
    def _known_chunks(known: Mapping[tuple[bytes, int], ChunkPlace], offer: FetchOffer) -> dict[int, int]:
        """Return chunk number -> rank for the offered chunks that local slots also hold."""
        locations = (
            known.get((offer.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)], length))
            for number, length in enumerate(offer.lengths)
        )
        return {number: location.rank for number, location in enumerate(locations) if location is not None}

    def _check_room(self, need: int) -> None:
        if need <= 0:
            return
        settings = self._context.settings
        preflight.check(settings.shm_dir, own=0, others=need, reserve=settings.memory_reserve)


def _nbytes(lengths: Sequence[int], kept: Sequence[tuple[int, int]]) -> int:
    """Return the total size of the chunks in `runs`."""
    return sum(sum(lengths[first:end]) for first, end in kept)


async def wanted_shards(context: Context, job: JobOnNode, message: Keep | Encode) -> list[ShardFacts]:
    """Validate a replication request and return its shards, sorted by rank.

    Raises `Fenced` for an older attempt, `TryAgain` while a restore is being planned, and `ProtocolError`.
    """
    token = read_token(message.token)
    if token.epoch > job.core.history.epoch:
        job.apply(job.core.take_view(await context.coordinator.view(job.name)))
    if token != job.token:
        raise Fenced(f"epoch {token.epoch} of job {job.name} is no longer replicated: another run has taken over.")
    if job.core.planning:
        raise TryAgain(f"node {context.node} cannot overwrite data of job {job.name} while a restore is being planned.")
    job.apply(job.core.hear_copied(copied_from(message.safe)))
    shards = read_shards(message.shards)
    history = job.core.history
    epoch = history.find(history.head.at(shards[0].step).epoch) if shards and history.head is not None else None
    if epoch is None or any((shard.token, shard.step) != (epoch.token, shards[0].step) for shard in shards):
        raise ProtocolError(
            "expected shards of one step, from the requesting attempt or its restored checkpoint", field="shards"
        )
    return sorted(shards, key=lambda shard: shard.rank)


async def offer_copy(
    context: Context, bulk: BulkServer, job: JobOnNode, request: FetchRequest, copy: Copy
) -> FetchOffer:
    """Offer a replica to any node, including this one, as if it were a slot. Raises `Degraded` if it is incomplete."""
    replicas, machine = job.copies, job.core
    own = replicas.own(copy.shard.checkpoint)
    in_use = [(one.shard.rank, machine.send(one.shard.rank, one.shard.checkpoint)) for one in own]
    generations = [(rank, slot.index, slot.generation) for rank, slot in in_use if slot is not None]
    replicas.lend(copy)
    is_held = True

    def release(why: str) -> None:
        nonlocal is_held
        if not is_held:  # the request was cancelled, and this is the expiry of a ticket that nobody received
            return
        is_held = False
        if why:
            job.log.warning("not_sent", rank=request.rank, step=request.step, to=request.node, why=why)
        replicas.returned(copy)
        for rank, slot, generation in generations:
            job.apply(machine.sent(rank, slot, generation))

    def offer() -> bytes:
        fd = replicas.files.open(copy)
        try:
            parts = replicas.parts(copy, fd, replicas.chunks(own))
            return bulk.offer(
                parts,
                lambda why: context.loop_call(release, why and f"{request.node} {why}"),
                to=request.node,
                certificate=request.certificate,
            )
        finally:
            os.close(fd)

    try:
        ticket = await asyncio.to_thread(offer)  # not `urgent`: see `baftd.daemon.replication.shard_server`
    except BaseException as error:
        release(f"no reply was sent: {str(error) or 'the request was cancelled'}")
        if isinstance(error, OSError):
            what = f"the replica of rank {request.rank}"
            raise Degraded(f"node {context.node} cannot send {what}: {error.strerror}.") from error
        raise
    return FetchOffer(
        address=bulk.address,
        ticket=ticket,
        lengths=list(copy.lengths),
        digests=copy.shard.digests,
        certificate=bulk.public,
    )
