"""Carry out `baftd fork --partial`. Each survivor writes its own shards, and this node rebuilds the lost ones."""

from __future__ import annotations

import os
import secrets
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing
from functools import partial
from itertools import accumulate

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.checkpoint.recovery.parity_sources import resolve_parity
from baftd.checkpoint.serialization.header import header_length
from baftd.checkpoint.serialization.shard import CHUNK, TensorPlacement
from baftd.convert.importer import ForeignShard, ShardStream
from baftd.convert.partial import PartialPlan, RebuiltRank, SavedRank, select_steps
from baftd.convert.shard_files import ProgressCounter, ShardFile, ShardLocation, read_at
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.management.catalog import read_catalog
from baftd.daemon.management.fork import commit_fork, removing_on_error
from baftd.daemon.recovery.sources import fetch_into
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.replication.patches import held_slot
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.data_movement import WRITES
from baftd.daemon.runtime.fanout import ask_node, gather_all
from baftd.daemon.runtime.wire_convert import read_token
from baftd.errors import Degraded, TryAgain, UsageError
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.file_range import FileRange
from baftd.storage.base.interface import ChunkTable, FileSink, ShardRecord
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.tags import inexact_tag
from baftd.wire.messages import PartialForkReply, PartialForkRequest, WireToken
from baftd.wire.messages.nodes.management import CopyShard, ShardCopied, WireTag
from baftd.wire.records import read_parts


async def fork_partial(job: LocalJob, survey: JobSurvey, request: PartialForkRequest) -> PartialForkReply:
    """Plan the recovery and, unless it is a dry run, write it. The caller holds both jobs' restore leases."""
    context = job.context
    if context.tier is None:
        raise UsageError("a fork needs a durable tier.", hint="Set durable_dir or durable_url and restart the daemon.")
    if survey.durable_problems:
        raise Degraded(f"the durable tier cannot be read: {survey.durable_problems[0]}")
    if survey.live_attempt:
        raise TryAgain(f"job {job.name} is running: {next(iter(survey.live_attempt))}.", hint="Stop it first.")
    shards = (held for inventory in resolve_parity(survey.inventories) for held in inventory.shards)
    older, newer = select_steps(job.name, shards, await context.coordinator.history(job.name))
    old = {rank: await _describe(job, held) for rank, held in older.items()}
    new = {rank: await _describe(job, held) for rank, held in newer.items()}
    plan = await context.workers.urgent(PartialPlan, old, new)
    newest = next(iter(newer.values())).shard
    reply = PartialForkReply(
        job=job.name, step=newest.step, epoch=newest.token.epoch, new_job=request.new_job, world=newest.world,
        lost_ranks=list(plan.lost), rows=plan.rows, stale_rows=plan.stale_rows,
        stale_steps=newest.step - old[0].header.step, notes=plan.notes, dry_run=request.dry_run,
    )  # fmt: skip
    if not request.dry_run:
        await _write_job(job, list(newer.values()), plan, reply)
        context.log.info("forked", job=job.name, step=reply.step, epoch=reply.epoch, new_job=reply.new_job)
    return reply


async def _write_job(job: LocalJob, kept: Sequence[StoredShard], plan: PartialPlan, reply: PartialForkReply) -> None:
    context, new_job, newest = job.context, reply.new_job, kept[0].shard
    token = WireToken(1, secrets.token_hex(16))
    write = partial(_write, context, new_job, token, newest)
    slots = [held for held in kept if held.source.tier == "memory"]
    records: list[ShardRecord] = []

    async def copy_on(node: str) -> None:
        for rank in (held.shard.rank for held in slots if held.source.node == node):
            checkpoint, timeout = (reply.epoch, reply.step), 2 * context.settings.durable_timeout
            request = CopyShard(job.name, checkpoint, rank, new_job, token, from_slot=True, node=context.node)
            copied = await ask_node(context, node, request, ShardCopied, timeout, follow=WRITES)
            records.extend(map(ShardRecord.from_fields, read_parts(copied.parts)))

    stores = (await read_catalog(context, job.name)).stores
    async with removing_on_error(context, stores, new_job, token):
        await gather_all(map(copy_on, {held.source.node for held in slots}))
        for held in (held for held in kept if held.source.tier != "memory"):
            async with _scratch_file(context, held.shard.rank, held.shard.image_length) as file:
                await _fetch(job, held, file, [(0, file.length)])
                records.append(await write(held.shard.rank, partial(_read_whole, held.shard, file)))
        for rank, rebuilt in plan.lost.items():
            async with _scratch_file(context, rank, sum(entry.nbytes for entry in rebuilt.sources)) as file:
                await _collect_tensors(job, rebuilt, file)
                records.append(await write(rank, partial(_read_rebuilt, rebuilt, file)))
        tag = inexact_tag(
            f"{reply.stale_rows:,} of {reply.rows:,} table rows were from step {reply.step - reply.stale_steps} at "
            f"step {reply.step} of job {job.name}"
        )
        mark = WireTag(tag.kind, tag.name, (tag.checkpoint.epoch, tag.checkpoint.step), tag.detail)
        writers = list({record.store: record.node for record in records}.values())
        await commit_fork(context, writers, new_job, token, records, [mark], step=newest.step, updates=newest.updates)


async def copy_slot(job: LocalJob, request: CopyShard) -> ShardRecord:
    """Write a shard in this node's memory to the new job."""
    context, checkpoint, rank = job.context, CheckpointId(*request.checkpoint), request.rank
    with held_slot(job, rank, checkpoint, preemptible=False) as slot:
        if slot is None:
            raise Degraded(f"node {context.node} no longer holds step {checkpoint.step} of rank {rank}.")
        index, shard = slot
        file = FileRange(job.files.get(rank, index).fd, IMAGE_OFFSET, shard.image_length)
        return await _write(context, request.new_job, request.token, shard, rank, partial(_read_whole, shard, file))


async def _write(
    context: DaemonContext, job: str, token: WireToken, like: ShardMetadata, rank: int, read: Callable[[], ForeignShard]
) -> ShardRecord:
    """Write the result of `read`, which may block, as a shard with the step and the world size of `like`."""
    if (tier := context.tier) is None:
        raise UsageError(f"node {context.node} has no durable tier.")

    def run() -> ShardRecord:
        shard = read()
        with context.workers.write_progress.track(job, sum(entry.nbytes for entry in shard.entries)) as progress:
            stream = ShardStream(shard, job, read_token(token), like.step, like.updates, rank, like.world)
            stream.digest(lambda nbytes: progress(0))  # Nothing is written yet, but the timeouts start again.
            return stream.write(tier, context.workers.cancel, progress)

    return await context.workers.urgent(run)


def _open(shard: ShardMetadata, file: FileRange) -> ShardFile:
    where = ShardLocation(shard.rank, f"step {shard.step}", file.offset, file.length, shard.root_digest)
    return ShardFile(where, partial(read_at, file.fd, where))


def _read_whole(shard: ShardMetadata, file: FileRange) -> ForeignShard:
    source = _open(shard, file)
    source.verify(ProgressCounter(None, file.length))
    header = source.image

    def fill(index: int, offset: int, buffer: memoryview) -> None:
        source.read_into(buffer, header.placements[index].offset + offset)

    aux_state = bytes(source.read(header.aux_offset, header.aux_length))
    return ForeignShard(header.entries, fill, aux_state, header.plan, header.held)


def _packed_offsets(rebuilt: RebuiltRank) -> list[int]:
    return list(accumulate((entry.nbytes for entry in rebuilt.sources), initial=0))[:-1]


async def _collect_tensors(job: LocalJob, rebuilt: RebuiltRank, packed: FileRange) -> None:
    """Write a lost rank's tensors to `packed`. They may come from many ranks, so only one is staged at a time."""
    by_source: dict[SavedRank, dict[TensorPlacement, int]] = {}
    for (entry, saved), offset in zip(rebuilt.sources.items(), _packed_offsets(rebuilt), strict=True):
        by_source.setdefault(saved, {})[saved.placements[entry]] = offset
    for saved, targets in by_source.items():
        async with _scratch_file(job.context, saved.header.rank, saved.header.length) as file:
            spans = [(0, saved.header.data_offset), *((tensor.offset, tensor.nbytes) for tensor in targets)]
            await _fetch(job, saved.held, file, spans)
            with closing(FileSink(packed.fd, 0, packed.length)) as sink:
                await job.context.workers.urgent(_copy_tensors, saved.held.shard, file, targets, sink)


def _copy_tensors(shard: ShardMetadata, file: FileRange, targets: dict[TensorPlacement, int], sink: FileSink) -> None:
    source = _open(shard, file)
    for tensor, target in targets.items():
        for start in range(0, tensor.nbytes, CHUNK):
            data = source.read(tensor.offset + start, min(CHUNK, tensor.nbytes - start))
            sink.write(target + start, memoryview(data))


def _read_rebuilt(rebuilt: RebuiltRank, packed: FileRange) -> ForeignShard:
    offsets = _packed_offsets(rebuilt)

    def fill(index: int, offset: int, buffer: memoryview) -> None:
        buffer[:] = os.pread(packed.fd, len(buffer), offsets[index] + offset)

    return ForeignShard(list(rebuilt.sources), fill, rebuilt.aux_state)


async def _describe(job: LocalJob, held: StoredShard) -> SavedRank:
    """Fetch a shard's header and auxiliary state."""
    run = job.context.workers.urgent
    async with _scratch_file(job.context, held.shard.rank, held.shard.image_length) as file:
        await _fetch(job, held, file, [(0, 8)])
        await _fetch(job, held, file, [(0, header_length(await run(os.pread, file.fd, 8, 0)))])
        source = await run(_open, held.shard, file)
        digests = await _fetch(job, held, file, [(source.image.aux_offset, source.image.aux_length)])
        return SavedRank(held, source.image, await run(source.aux_state), digests)


async def _fetch(job: LocalJob, held: StoredShard, file: FileRange, spans: Sequence[tuple[int, int]]) -> bytes:
    """Fetch and verify the chunks that begin in these (offset, length) spans. Return the digests of all chunks."""

    def select(table: ChunkTable) -> set[int]:
        return {i for i, (at, _) in enumerate(table) if any(0 <= at - start < length for start, length in spans)}

    return (await fetch_into(job, held, file, lambda done: None, select=select)).digests


@asynccontextmanager
async def _scratch_file(context: DaemonContext, rank: int, length: int) -> AsyncIterator[FileRange]:
    """Yield an unnamed, sparse file of `length` bytes for the shard of `rank`."""
    settings, workers = context.settings, context.workers
    directory = str(settings.state_dir if settings.durable_url else settings.durable_place)
    with translating_os_errors(f"staging the shard of rank {rank}", directory):
        file = await workers.query_storage(partial(tempfile.TemporaryFile, dir=directory))
        try:
            await workers.query_storage(file.truncate, length)
            yield FileRange(file.fileno(), 0, length)
        finally:
            await workers.urgent(file.close)
