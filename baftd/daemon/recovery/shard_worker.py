"""One node's part of a `ShardOperation`: verifying shards, or writing them to the durable tier, from where they are.

Neither takes a slot or changes the job. An operation ends, with its work, when its leader stops renewing it.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field, replace
from functools import partial

import msgpack

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard
from baftd.daemon.job.durable.write import DurableWriter, describe_slot_write, describe_write
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.shard_loader import describe_bad_shard
from baftd.daemon.recovery.shard_stream import StreamedShard, open_stream
from baftd.daemon.recovery.sources import is_locally_readable, read_durable_shard
from baftd.daemon.replication.patches import held_slot
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.slots.fetch import run_until_stopped
from baftd.errors import BaftError, Degraded, VerificationFailed
from baftd.storage.base.interface import ShardRecord, ShardWrite
from baftd.wire.messages.nodes.restore import OperationReply, OperationRequest, ShardWorkReply, ShardWorkRequest
from baftd.wire.records import read_plan

OPERATION_LEASE = 60.0
"""Seconds after its last request at which an operation ends by itself."""


class _NullSink:
    """A `Sink` for a shard that is only verified."""

    capacity = sys.maxsize

    def write(self, offset: int, data: memoryview) -> None:
        """Discard the bytes."""


@dataclass
class _Operation:
    stops: list[threading.Event] = field(default_factory=list)
    done: dict[int, int] = field(default_factory=dict)
    """Rank -> the bytes that the running request has processed."""
    writer: DurableWriter | None = None
    timer: asyncio.TimerHandle | None = None


class ShardWorker:
    """Handles `OperationRequest` and `ShardWorkRequest`. Their `job` is None if this node does not have it open."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._operations: dict[str, _Operation] = {}

    def update(self, job: LocalJob | None, request: OperationRequest) -> OperationReply:
        """Begin, renew or end an operation, and return its progress."""
        if request.has_ended:
            self._end(request.operation)
            return OperationReply()
        operation = self._renew(job, request.operation)
        if job is not None and request.pauses_retention:
            job.durable.retention.pauses.add(request.operation)
        return OperationReply(done=sum(list(operation.done.values())))

    def _renew(self, job: LocalJob | None, name: str) -> _Operation:
        operation = self._operations.setdefault(name, _Operation())
        if operation.timer is not None:
            operation.timer.cancel()
        operation.timer = self._context.loop.call_later(OPERATION_LEASE, self._end, name)
        if job is not None:
            operation.writer = job.durable
        return operation

    def _end(self, name: str) -> None:
        operation = self._operations.pop(name, _Operation())
        for stop in operation.stops:
            stop.set()
        if operation.timer is not None:
            operation.timer.cancel()
        if operation.writer is not None:
            operation.writer.end_operation(name)

    async def work(self, job: LocalJob | None, request: ShardWorkRequest) -> ShardWorkReply:
        """Verify or write the requested shards concurrently. One failure does not affect the other shards."""
        operation = self._renew(job, request.operation)
        sources = read_plan(request.plan).sources
        stop = self._context.workers.create_cancel_event()
        operation.stops.append(stop)
        process: Callable[[StoredShard, Callable[[int], None]], Awaitable[ShardRecord | None]]
        if request.write_as is None:
            process = partial(self._verify, request.job, job, stop)
        else:
            job = self._require(job, request.job)
            job.durable.writing_operations.add(request.operation)
            await job.durable.refresh_view()
            process = partial(write_from_memory, job, read_token(request.write_as), stop)
        results = await asyncio.gather(
            *(process(held, partial(operation.done.__setitem__, rank)) for rank, held in sources.items()),
            return_exceptions=True,
        )
        operation.done = {}
        bad = []
        written = []
        for (rank, held), result in zip(sources.items(), results, strict=True):
            if isinstance(result, ShardRecord):
                written.append(result.to_fields())
            elif isinstance(result, BaftError | OSError):
                bad.append(describe_bad_shard(rank, held.source, result))
                is_local_slot = (held.source.tier, held.source.node) == ("memory", self._context.node)
                if job is not None and is_local_slot and not bad[-1].absent:
                    job.apply(job.machine.damaged(rank, held.shard.checkpoint, str(result)))
            elif result is not None:
                raise result
        return ShardWorkReply(bad=bad, parts=msgpack.packb(written))

    def _require(self, job: LocalJob | None, name: str) -> LocalJob:
        if job is None or job.closed:
            raise Degraded(f"node {self._context.node} has no data of job {name} in memory.")
        return job

    async def _verify(
        self, name: str, job: LocalJob | None, stop: threading.Event, held: StoredShard, progress: Callable[[int], None]
    ) -> None:
        shard = held.shard
        workers = self._context.workers
        progress = workers.progress.recording(name, "transfer", progress)
        if held.source.tier == "durable" and await is_locally_readable(self._context, held):
            await read_durable_shard(self._context, name, shard, _NullSink(), progress, stop=stop)
            return
        job = self._require(job, name)
        with ExitStack() as holds:
            slot = _hold_slot(job, held, holds)
            if slot is None:
                stream = open_stream(job, held, stop, holds)
                # A rebuild waits for work in the fetch pool, so it must not occupy that pool.
                await run_until_stopped(workers.replicate, partial(stream.verify, progress), stop)
                return
            index, _ = slot
            with workers.progress.memory_pass(name, shard.image_length):
                found = await run_until_stopped(
                    workers.urgent, partial(job.files.verify, shard.rank, index, stop), stop
                )
        if (found.root_digest, found.tree_digest) != (shard.root_digest, shard.tree_digest):
            path = job.arena.slot_path(shard.rank, index)
            raise VerificationFailed(f"{path} no longer holds the data that was verified when it was sealed.")
        progress(shard.image_length)


async def write_from_memory(
    job: LocalJob,
    token: FencingToken,
    stop: threading.Event,
    held: StoredShard,
    progress: Callable[[int], None],
) -> ShardRecord:
    """Write a shard to the durable tier from a slot, a replica or parity. Raises as `Tier.write_shard`."""
    with ExitStack() as holds:
        slot = _hold_slot(job, held, holds)
        if slot is None:
            source = partial(_streamed_write, job, open_stream(job, held, stop, holds))
        else:
            source = partial(_slot_write, job, *slot)
        return await job.durable.write_in_place(held.shard, source, token, stop, progress)


def _hold_slot(job: LocalJob, held: StoredShard, holds: ExitStack) -> tuple[int, ShardMetadata] | None:
    """Hold the slot that is the source, and return its index and shard. Return None for any other source."""
    if (held.source.tier, held.source.node) != ("memory", job.context.node):
        return None
    shard = held.shard
    slot = holds.enter_context(held_slot(job, shard.rank, shard.checkpoint, preemptible=False))
    if slot is None:
        raise Degraded(f"node {job.context.node} no longer holds rank {shard.rank} of step {shard.step}.")
    return slot


@contextmanager
def _slot_write(job: LocalJob, index: int, shard: ShardMetadata) -> Iterator[ShardWrite]:
    yield describe_slot_write(job, shard, index)


@contextmanager
def _streamed_write(job: LocalJob, stream: StreamedShard) -> Iterator[ShardWrite]:
    chunks = stream.known or stream.verify(lambda done: job.context.workers.progress.record(job.name, "write"))
    with stream.reader() as blocks:
        yield replace(describe_write(job, stream.shard, *chunks), stream=blocks)
