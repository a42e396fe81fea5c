"""The receiving side of peer replication: handles `ReplicaProbeRequest` and `ReplicateRequest`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import replicated_from_record
from baftd.checkpoint.node.leftovers import Purpose
from baftd.checkpoint.redundancy.job_placement import make_sketch
from baftd.checkpoint.redundancy.replica_buffers import AUX_BUFFERS
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.capacity import admit, measure_capacity
from baftd.daemon.replication.patches import PatchFetcher
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.throttle import TransferThrottle
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.slots.fetch import ShardTransfer, run_transfers, run_until_stopped
from baftd.daemon.slots.replica_reuse import ReusableChunks
from baftd.daemon.slots.replica_store import MAX_AUX_BYTES, ChunkLocation
from baftd.errors import BaftError, Degraded, Fenced, NoRoom, ProtocolError, TryAgain
from baftd.memory.copy_files import ChunkKey, StoredReplica, consecutive_runs, list_chunks
from baftd.peers.file_range import FileRange
from baftd.wire.messages.nodes.replication import (
    EncodeParityRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)
from baftd.wire.messages.nodes.transfer import FetchOffer
from baftd.wire.records import read_shards

__all__ = ["ReplicaReceiver", "cancel_if_abandoned", "validate_shards"]

LONG_POLL_TIMEOUT = 2.0
"""Seconds for which the reply to `ReplicateRequest` is delayed while data is being received."""


@dataclass
class _ReceiveTask:
    """The replicas being received from one node."""

    checkpoint: CheckpointId
    ranks: frozenset[int]
    done: dict[int, int] = field(default_factory=dict)
    """Rank -> bytes received."""
    reused: dict[int, int] = field(default_factory=dict)
    """Rank -> bytes taken from earlier replicas."""
    task: asyncio.Task[None] | None = None


class ReplicaReceiver:
    """Fetches and stores replicas of other nodes' shards."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._tasks: dict[tuple[str, str, bool], _ReceiveTask] = {}
        """Keyed by (job, source node, auxiliary state only)."""

    async def probe(self, job: LocalJob, message: ReplicaProbeRequest) -> ReplicaProbeReply:
        """Report whether ranks of the attempt train on this node and, if asked, its sketch and its capacity."""
        takes_part = job.machine.participates_in(read_token(message.token))
        reply = ReplicaProbeReply(takes_part=takes_part)
        head, placement = job.machine.history.head, job.replicas.placement
        if not reply.takes_part or head is None:
            return reply
        checkpoint = head.checkpoint_at(message.step)
        reply.sent = placement.sent.get(checkpoint)
        reply.left_out_for = max(0.0, placement.left_out_until - self._context.clock())
        if message.stride:
            own = job.replicas.local_shards(checkpoint)
            reply.has_step = bool(own)
            reply.ranks = sum(local.shard.token == head.token for local in own)
            try:
                reply.sketch = make_sketch(
                    await self._context.workers.urgent(job.replicas.large_chunks, own), message.stride
                )
            except OSError as error:
                raise Degraded(f"node {self._context.node} cannot read its own slots: {error.strerror}.") from error
        if message.measure:
            if placement.measured is None or placement.measured[0] != checkpoint:
                placement.measured = checkpoint, start_optional_task(measure_capacity(job, checkpoint))
            reply.shard_bytes, reply.capacity = await asyncio.shield(placement.measured[1])
        return reply

    async def receive(self, job: LocalJob, message: ReplicateRequest) -> ReplicateReply:
        """Fetch the requested shards and report the progress. Errors go to the requesting node."""
        shards = await validate_shards(self._context, job, message)
        aux = message.light
        key, checkpoint = (job.name, message.node, aux), shards[0].checkpoint
        if message.cancel:
            if (work := self._tasks.get(key)) is not None and work.checkpoint == checkpoint:
                await self._stop(key, work)
            return ReplicateReply()
        if not aux:
            job.replicas.requested_in.update((shard.rank, message.token.epoch) for shard in shards)
        if all(job.replicas.find(shard.rank, shard.checkpoint, shard.root_digest, aux=aux) for shard in shards):
            return ReplicateReply(complete=True)
        ranks = frozenset(shard.rank for shard in shards)
        for other, running in list(self._tasks.items()):
            if other[0] == job.name and other[1] != message.node and running.ranks & ranks:
                # These ranks have moved to another node. A transfer from their previous node, which may be lost, would
                # occupy their buffers until it timed out.
                await self._stop(other, running)
        while (work := self._tasks.get(key)) is not None and (work.checkpoint, work.ranks) != (checkpoint, ranks):
            await self._stop(key, work)  # it belongs to an aborted step or an older attempt
        if work is None:
            work = self._tasks[key] = _ReceiveTask(checkpoint, ranks)
            work.task = start_optional_task(self._fetch_all(job, message, shards, work))
            cancel_if_abandoned(job, checkpoint, work.task)
        assert work.task is not None
        await asyncio.wait({work.task}, timeout=LONG_POLL_TIMEOUT)
        if work.task.done():
            self._forget(key, work)
            if work.task.cancelled():
                raise TryAgain(f"node {self._context.node} was asked for another step of node {message.node}.")
            work.task.result()
        return ReplicateReply(
            complete=work.task.done(), fetched=sum(work.done.values()), reused=sum(work.reused.values())
        )

    async def _stop(self, key: tuple[str, str, bool], work: _ReceiveTask) -> None:
        """Cancel a transfer and wait until it has stopped."""
        if work.task is not None:
            work.task.cancel()
            await asyncio.wait({work.task})
        self._forget(key, work)

    def _forget(self, key: tuple[str, str, bool], work: _ReceiveTask) -> None:
        if self._tasks.get(key) is work:
            del self._tasks[key]

    async def _fetch_all(
        self, job: LocalJob, message: ReplicateRequest, shards: list[ShardMetadata], work: _ReceiveTask
    ) -> None:
        own = [] if message.whole else job.replicas.local_shards(work.checkpoint)
        own = [one for one in own if not job.machine.leftovers.is_duplicate(one.shard)]  # Those may be evicted.
        try:
            known = await self._context.workers.replicate(job.replicas.chunks, own) if own else {}
        except OSError as error:
            raise Degraded(f"node {self._context.node} cannot read its own slots: {error.strerror}.") from error
        if not message.light:
            await admit(job, message, shards, known)

        async def store(shard: ShardMetadata) -> None:
            if job.replicas.find(shard.rank, shard.checkpoint, shard.root_digest, aux=message.light) is None:
                fetch = partial(self._fetch, job, message, shard, known, work)
                held = [] if message.light else [one.shard for one in job.replicas if one.buffer not in AUX_BUFFERS]
                purpose = job.machine.leftovers.replica_purpose(held, self._context.settings.copies * len(shards))
                await allocate(self._context, job, fetch, Purpose.REPLICA if message.priority else purpose)

        try:
            await run_transfers(self._context, [partial(store, shard) for shard in shards])
        except NoRoom:
            # Until its first commit, an attempt shares the memory with the leftovers of the previous one.
            if message.expected_bytes and work.checkpoint.epoch == message.token.epoch:
                job.machine.leftovers.budget.on_allocation_failed(self._context.clock())
            raise

    async def _fetch(
        self,
        job: LocalJob,
        message: ReplicateRequest,
        shard: ShardMetadata,
        known: Mapping[ChunkKey, ChunkLocation],
        work: _ReceiveTask,
    ) -> None:
        """Store one shard in a replica buffer, fetching only the chunks that this node does not have."""
        context, replicas, rank = self._context, job.replicas, shard.rank
        index, old = replicas.reserve_buffer(shard, aux=message.light)
        has_readers = replicas.has_readers(rank, index)
        begun: CheckpointId | None = None
        others, path = replicas.of_rank(rank), job.arena.replica_path(rank, index)
        transfer = ShardTransfer(context, job.name, message.node, shard, background=True)
        local_throttle = TransferThrottle(context.workers.priorities, context.clock)

        def receive(offer: FetchOffer, target: FileRange, numbers: set[int]) -> None:
            before = work.done.get(rank, 0)
            work.done[rank] = before + transfer.receive(
                offer,
                target,
                numbers,
                progress=lambda done: work.done.update({rank: before + done}),
                limiter=context.transfer_throttle(),
            )

        def on_chunk(received: int, reused: int) -> None:
            transfer.check_stopped()
            work.done[rank] = work.done.get(rank, 0) + received
            work.reused[rank] = work.reused.get(rank, 0) + reused
            local_throttle(reused)

        def run() -> StoredReplica:
            nonlocal begun
            with job.spans.span("keep", rank=rank, step=shard.step):
                offer = transfer.request_offer()
                try:
                    offered = list_chunks(offer.lengths, offer.digests)
                    shared = {number: known[chunk].rank for number, (chunk, _) in enumerate(offered) if chunk in known}
                    wanted = [number for number in range(len(offer.lengths)) if number not in shared]
                    stored = consecutive_runs(wanted)
                    if message.light and _nbytes(offer.lengths, stored) > MAX_AUX_BYTES:
                        raise Degraded(f"node {context.node} does not hold the same tensors as rank {rank}.")
                    # Overwrite the old pages, which is faster than new ones, unless some would be left unused.
                    # The last chunk is auxiliary state, whose length varies.
                    layout = (stored, tuple(offer.lengths[:-1]))
                    reuse = old is not None and (old.stored_runs, old.lengths[:-1]) == layout
                    reuse |= not shared and not has_readers
                    context.memory.reserve(job.name, path, [path], _nbytes(offer.lengths, stored), replica=True)
                    reusable = ReusableChunks(offer.lengths, offer.digests, wanted, old if reuse else None, others)
                    fd = replicas.files.buffer(rank, index).begin(shard.image_length, reuse=reuse)
                except (BaftError, OSError):
                    transfer.decline(offer)  # otherwise the sender holds its slot until the ticket expires
                    raise
                begun = None if message.light else shard.checkpoint
                try:
                    target = FileRange(fd, 0, shard.image_length)
                    needed = set(wanted) - reusable.numbers
                    patcher = PatchFetcher(offer, needed, others)
                    # Use the offer before any local work, so that its ticket does not expire.
                    receive(offer, target, needed.difference(patcher.candidates))
                    missing = set(patcher.candidates)
                    if missing:
                        missing -= patcher.fetch(transfer, replicas.files, fd, context.transfer_throttle(), on_chunk)
                    missing |= reusable.fill(
                        replicas.files,
                        fd,
                        partial(on_chunk, 0),
                        threads=context.workers.background_threads,
                        pace=local_throttle,
                    )
                    if missing:
                        receive(transfer.request_offer(), target, missing)
                finally:
                    os.close(fd)
                base_ranks = tuple(sorted(set(shared.values())))
                replica = StoredReplica(
                    replace(shard, digests=offer.digests), tuple(offer.lengths), stored, index, base_ranks
                )
                replicas.files.finish(replica)
                return replica

        replica: StoredReplica | None = None
        try:
            replica = await run_until_stopped(context.workers.replicate, run, transfer.stop)
        except OSError as error:
            raise Degraded(f"node {context.node} cannot store a replica of rank {rank}: {error.strerror}.") from error
        finally:
            context.memory.cancel(job.name, path)
            if not job.closed:
                replicas.release_buffer(rank, index, replica, begun=begun)
                job.counters.add("copy_bytes_kept", work.done.get(rank, 0))


def cancel_if_abandoned(job: LocalJob, checkpoint: CheckpointId, transfer: asyncio.Task[None]) -> None:
    """Keep watching a transfer, and end it once a restart has abandoned its step. The restore may need the link."""
    if transfer.done():
        return
    if job.machine.history.is_abandoned(checkpoint):
        transfer.cancel()
    else:
        job.context.loop.call_later(LONG_POLL_TIMEOUT, cancel_if_abandoned, job, checkpoint, transfer)


def _nbytes(lengths: Sequence[int], runs: Sequence[tuple[int, int]]) -> int:
    """Return the total size of the chunks in `runs`."""
    return sum(sum(lengths[first:end]) for first, end in runs)


async def validate_shards(
    context: DaemonContext, job: LocalJob, message: ReplicateRequest | EncodeParityRequest
) -> list[ShardMetadata]:
    """Validate a replication request and return its shards, sorted by rank.

    Raises `Fenced` for an older attempt, `TryAgain` for an older step or while a restore is being planned, and
    `ProtocolError`.
    """
    token = read_token(message.token)
    if token.epoch > job.machine.history.epoch:
        job.apply(job.machine.apply_view(await context.coordinator.view(job.name)))
    if token != job.token:
        raise Fenced(
            f"fencing epoch {token.epoch} of job {job.name} is no longer replicated: another run has taken over."
        )
    if job.machine.is_planning_restore:
        raise TryAgain(f"node {context.node} cannot overwrite data of job {job.name} while a restore is being planned.")
    job.apply(job.machine.learn_replicated(replicated_from_record(message.safe)))
    shards = read_shards(message.shards)
    history = job.machine.history
    epoch = (
        history.find(history.head.checkpoint_at(shards[0].step).epoch) if shards and history.head is not None else None
    )
    if epoch is None or any((shard.token, shard.step) != (epoch.token, shards[0].step) for shard in shards):
        raise ProtocolError(
            "expected shards of one step, from the requesting attempt or its restored checkpoint", field="shards"
        )
    is_aux = isinstance(message, ReplicateRequest) and message.light
    if not is_aux and job.machine.is_late_replica(shards[0].checkpoint):
        raise TryAgain(f"step {shards[0].step} of job {job.name} is no longer being replicated.")
    return sorted(shards, key=lambda shard: shard.rank)
