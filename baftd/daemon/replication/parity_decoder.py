"""Reconstruction of lost nodes' shards from parity.

Each surviving group member reconstructs the part that its own parity covers, and the node that needs the shard fetches
these parts. No link then carries more than the lost node's shards, once in each direction. If the destination did all
the XOR work, its link would carry the shards of the whole group.

Shards are processed in batches: the next is reconstructed while one is fetched, which needs little memory.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.recovery.parity_sources import ParityRebuild
from baftd.checkpoint.redundancy.parity import ChunkRun, ParityBlock
from baftd.checkpoint.serialization.shard import DIGEST_BYTES, root_digest
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.receiver import LONG_POLL_TIMEOUT
from baftd.daemon.replication.replicator import poll_until_done
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.fanout import gather_all
from baftd.daemon.slots.fetch import (
    ChunkCollector,
    FetchedChunks,
    ShardTransfer,
    client_tls_context,
    run_until_stopped,
    wait_for_loop,
)
from baftd.daemon.slots.parity_store import ScratchBuffer
from baftd.errors import BaftError, Degraded, Unreachable, VerificationFailed
from baftd.peers.fetch import ChunkSink, Peer, fetch
from baftd.peers.file_range import FileRange
from baftd.peers.missing import MissingChunks
from baftd.wire.messages.nodes.replication import ReplicateReply
from baftd.wire.messages.nodes.transfer import RebuildOffer, RebuildRequest

__all__ = ["ParityDecoder", "PartUnavailable", "fetch_from_parity"]

RESULT_TTL = 60.0
"""Seconds after which a reconstructed batch that was not collected is dropped."""
_Key: TypeAlias = tuple[str, str, tuple[str, ...], int, tuple[tuple[int, str], ...], bytes, int]
"""(job, requesting node, group, epoch that encoded the parity, nodes of the other shards, digest of the lost shard,
first chunk)
"""
EMPTY_PORTION = RebuildOffer(address="", ticket=bytes(32), chunk=0, start=0, lengths=[], digests=b"")


class PartUnavailable(Exception):
    """A node could not provide its part of a shard."""

    def __init__(self, node: str, error: BaftError) -> None:
        super().__init__(str(error))
        self.node = node
        self.error = error


# ---------------------------------------------------------------------------------------------- surviving member


@dataclass
class _DecodeTask:
    """A batch being reconstructed. `done` maps each other rank to the bytes received of its shard."""

    task: asyncio.Task[RebuildOffer] | None = None
    done: dict[int, int] = field(default_factory=dict)


class ParityDecoder:
    """Reconstructs parts of lost shards for nodes that are restoring."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._tasks: dict[_Key, _DecodeTask] = {}

    async def decode(self, job: LocalJob, message: RebuildRequest) -> ReplicateReply | RebuildOffer:
        """Reconstruct the requested batch, or report progress if it is not ready. Errors go to the requesting node."""
        group, others = tuple(message.group), tuple(message.others)
        key = (job.name, message.node, group, message.start, others, message.root, message.chunk)
        work = self._tasks.get(key)
        if work is None:
            work = self._tasks[key] = _DecodeTask()
            work.task = start_optional_task(self._decode(job, message, work))
            work.task.add_done_callback(lambda task: task.get_loop().call_later(RESULT_TTL, self._forget, key, work))
        assert work.task is not None
        await asyncio.wait({work.task}, timeout=LONG_POLL_TIMEOUT)
        if not work.task.done():
            return ReplicateReply(fetched=sum(work.done.values()))
        self._tasks.pop(key, None)
        try:
            return work.task.result()
        except PartUnavailable as failed:
            return ReplicateReply(away=failed.node, why=str(failed.error)[:4000])

    def _forget(self, key: _Key, work: _DecodeTask) -> None:
        if self._tasks.get(key) is work:
            del self._tasks[key]  # the requester never collected it

    async def _decode(self, job: LocalJob, message: RebuildRequest, work: _DecodeTask) -> RebuildOffer:
        context, rank, store = self._context, message.rank, job.parity
        checkpoint = CheckpointId(message.epoch, message.step)
        found = store.find(tuple(message.group), checkpoint, message.start, rank, message.root)
        if found is None or context.bulk is None:
            raise Degraded(f"node {context.node} no longer has parity for rank {rank}, step {message.step}.")
        index, parity = found
        if parity.rebuildable_run(rank, message.chunk) is None:
            return EMPTY_PORTION
        stop = threading.Event()

        def run() -> tuple[ScratchBuffer, ChunkRun]:
            scratch = store.acquire_scratch(parity, context.streams.count)
            part = parity.rebuildable_run(rank, message.chunk, scratch.fold.capacity)
            assert part is not None
            with job.spans.span("rebuild", rank=rank, step=message.step, bytes=part.length):
                try:
                    scratch.fold.clear(view[part.piece_offset : part.piece_offset + part.length])
                    for runs in parity.overlapping_runs(part).values():
                        covered = runs[-1].piece_offset + runs[-1].length - part.piece_offset if runs else 0
                        scratch.fold.begin(min(part.length, covered))
                        for one in runs:
                            self._xor_out(job, parity, dict(message.others), part, one, scratch, stop, work)
                    scratch.fold.end()
                except BaseException:
                    context.call_in_loop(store.release_scratch, scratch)
                    raise
                return scratch, part

        try:
            with store.reading(index, parity) as view:
                scratch, part = await allocate(
                    context, job, lambda: run_until_stopped(context.workers.fetch, run, stop)
                )
        except OSError as error:
            raise Degraded(f"node {context.node} cannot rebuild rank {rank}: {error.strerror}.") from error
        try:
            ticket = context.bulk.offer(
                FileRange(scratch.fd, 0, part.length),
                lambda why: context.call_in_loop(store.release_scratch, scratch),
                to=message.node,
                certificate=message.certificate,
            )
        except BaseException:
            store.release_scratch(scratch)
            raise
        lost = parity.find(rank)
        assert lost is not None
        return RebuildOffer(
            address=context.bulk.address,
            ticket=ticket,
            chunk=part.first,
            start=part.start,
            lengths=list(lost[1].lengths[part.first : part.end]),
            digests=lost[1].shard.digests[DIGEST_BYTES * part.first : DIGEST_BYTES * part.end],
            more=parity.rebuildable_run(rank, part.end) is not None,
            certificate=context.bulk.public,
        )

    def _xor_out(
        self,
        job: LocalJob,
        parity: ParityBlock,
        nodes: Mapping[int, str],
        part: ChunkRun,
        run: ChunkRun,
        scratch: ScratchBuffer,
        stop: threading.Event,
        work: _DecodeTask,
    ) -> None:
        """Fetch chunks of another member's shard and XOR them out of the parity."""
        found = parity.find(run.rank)
        assert found is not None
        shift, node = run.piece_offset - run.start - part.piece_offset, nodes.get(run.rank, found[0])

        def take(chunk: memoryview, start: int) -> None:
            first = start + shift
            low, high = max(0, first), min(part.length, first + len(chunk))
            scratch.fold.add(chunk[low - first : high - first], low)

        transfer = ShardTransfer(self._context, job.name, node, found[1].shard, stop=stop)
        try:
            transfer.receive(
                transfer.request_offer(), take, range(run.first, run.end),
                progress=lambda done: work.done.update({run.rank: done}),
            )  # fmt: skip
        except (Degraded, Unreachable) as error:
            raise PartUnavailable(node, error) from error


# ---------------------------------------------------------------------------------------------- restoring node


async def fetch_from_parity(
    job: LocalJob,
    shard: ShardMetadata,
    decode_plan: ParityRebuild,
    target: FileRange,
    progress: Callable[[int], None],
    stop: threading.Event,
) -> FetchedChunks:
    """Have a lost shard reconstructed, and fetch its parts into `target`.

    Raises `PartUnavailable`, or `VerificationFailed` if the parts do not add up to the expected shard.
    """
    context = job.context
    done: dict[str, int] = {}
    portions: dict[int, RebuildOffer] = {}

    def fetch_portion(node: str, portion: RebuildOffer) -> None:
        before = done.get(node, 0)

        def on_progress(count: int) -> None:
            done[node] = before + count
            progress(sum(list(done.values())))

        part = FileRange(target.fd, target.offset + portion.start, target.length - portion.start)
        _fetch_portion(job, shard, node, portion, part, stop, on_progress)

    async def fetch_part(node: str) -> None:
        next_portion = start_optional_task(_request_portion(context, job, shard, decode_plan, node, 0))
        try:
            while True:
                portion = await next_portion
                if not portion.lengths:
                    return
                end = portion.chunk + len(portion.lengths)
                if portion.more:
                    next_portion = start_optional_task(_request_portion(context, job, shard, decode_plan, node, end))
                try:
                    await run_until_stopped(context.workers.fetch, partial(fetch_portion, node, portion), stop)
                except Unreachable:  # the ticket may have expired while this fetch was queued
                    portion = await _request_portion(context, job, shard, decode_plan, node, portion.chunk)
                    await run_until_stopped(context.workers.fetch, partial(fetch_portion, node, portion), stop)
                portions[portion.chunk] = portion
                if not portion.more:
                    return
        except BaftError as error:
            raise PartUnavailable(node, error) from error
        finally:
            next_portion.cancel()

    async def fetch_part_limited(node: str) -> None:
        async with context.fetch_limit:
            await fetch_part(node)

    await gather_all(map(fetch_part_limited, decode_plan.holders))
    try:
        chunks = _join_chunks([portion for _, portion in sorted(portions.items())])
        if root_digest(chunks.digests, shard.image_length) != shard.root_digest:
            raise VerificationFailed("digest mismatch.")
    except VerificationFailed as error:
        raise VerificationFailed(
            f"the parity on {', '.join(decode_plan.holders)} decodes to a different shard: {error}"
        ) from error
    return chunks


def stream_from_parity(
    job: LocalJob, shard: ShardMetadata, decode_plan: ParityRebuild, stop: threading.Event
) -> Generator[bytes, None, None]:
    """Have a lost shard reconstructed one batch at a time, and yield its chunks in order. Blocks.

    The caller must check that they add up to the shard. Raises `BaftError`.
    """
    context = job.context

    def check_stopped() -> None:
        if stop.is_set():
            raise Degraded(f"rebuilding rank {shard.rank} of step {shard.step} was canceled.")

    chunk = 0
    for node in decode_plan.holders:  # They cover the shard in this order.
        has_more = True
        while has_more:
            try:
                request = _request_portion(context, job, shard, decode_plan, node, chunk)
                portion = wait_for_loop(context, request, check_stopped)
            except PartUnavailable as failed:
                raise failed.error from failed
            received = ChunkCollector()
            if portion.lengths:
                _fetch_portion(job, shard, node, portion, received, stop)
            yield from received.in_order()
            chunk += len(portion.lengths)
            has_more = portion.more


def _fetch_portion(
    job: LocalJob,
    shard: ShardMetadata,
    node: str,
    portion: RebuildOffer,
    target: FileRange | ChunkSink,
    stop: threading.Event,
    progress: Callable[[int], None] = lambda done: None,
) -> None:
    """Fetch and verify a batch that `node` has reconstructed. Blocks."""
    context = job.context
    description = f"rank {shard.rank}, step {shard.step}, of {job.name}, rebuilt from parity"
    tls = client_tls_context(context, node, portion.certificate)
    fetch(
        Peer(node, portion.address, portion.ticket, description, tls),
        MissingChunks(portion.lengths, portion.digests),
        target,
        streams=context.streams,
        cancel=lambda: stop.is_set() or context.workers.cancel.is_set(),
        progress=progress,
    )


def _join_chunks(portions: Sequence[RebuildOffer]) -> FetchedChunks:
    """Concatenate the chunk lists of all batches.

    Raises `VerificationFailed` if the batches are not contiguous: each chunk would verify, but the shard would be
    wrong.
    """
    chunk = start = 0
    for portion in portions:
        if (portion.chunk, portion.start) != (chunk, start):
            raise VerificationFailed(f"chunk {portion.chunk}: expected offset {start}, got {portion.start}.")
        chunk += len(portion.lengths)
        start += sum(portion.lengths)
    lengths = [length for portion in portions for length in portion.lengths]
    return FetchedChunks.from_lengths(lengths, b"".join(portion.digests for portion in portions))


async def _request_portion(
    context: DaemonContext, job: LocalJob, shard: ShardMetadata, decode_plan: ParityRebuild, node: str, chunk: int
) -> RebuildOffer:
    """Request the batch that starts at `chunk` and wait until `node` has reconstructed it.

    Raises `PartUnavailable` if `node` cannot reach another member, otherwise as `poll_until_done`.
    """
    message = RebuildRequest(
        node=context.node,
        job=job.name,
        rank=shard.rank,
        epoch=shard.token.epoch,
        step=shard.step,
        root=shard.root_digest,
        group=list(decode_plan.group),
        start=decode_plan.attempt_epoch,
        others=list(decode_plan.others),
        certificate=context.bulk.public if context.bulk is not None else b"",
        chunk=chunk,
    )
    reply = await poll_until_done(context, node, message)
    if isinstance(reply, ReplicateReply):
        raise PartUnavailable(reply.away or node, Unreachable(reply.why))
    return reply
