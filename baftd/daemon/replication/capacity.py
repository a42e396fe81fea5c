"""Measure the memory that a node has for replicas or parity, and admit only those that fit beside its slots."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.node.pool import MIN_SLOTS
from baftd.checkpoint.redundancy.memory_estimate import with_metadata
from baftd.checkpoint.redundancy.memory_policy import slot_counts
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.slots.fetch import ShardTransfer, run_transfers, run_until_stopped
from baftd.errors import FormatError, NoRoom
from baftd.memory.copy_files import ChunkKey, list_chunks
from baftd.memory.slot_file import file_size
from baftd.text.display import format_bytes
from baftd.wire.messages.nodes.replication import ReplicateRequest

REFUSAL_DELAY = 1.0
"""Seconds by which a refusal is delayed if fewer slots would make it unnecessary. It aborts the round, and the other
nodes in that position must get their requests first, or only a few of them would give up slots in each round.
"""


async def measure_capacity(job: LocalJob, checkpoint: CheckpointId) -> tuple[int, int]:
    """Return the bytes of this node's shards, and the bytes per step of other nodes that fit beside its slots."""
    context = job.context
    shards = _own_shards(job, checkpoint)
    buffers = NUM_BUFFERS
    slots = sum(_kept_bytes(job, shard, unregistered=context.required_slots) for shard in shards)
    if context.settings.redundancy != "parity" and not all(job.is_registered(shard.rank) for shard in shards):
        buffers = 1  # A rank may yet get a slot less. The second buffer is not needed before that is known.
    try:
        available = await context.workers.urgent(partial(_read_available, job, optional=False))
    except OSError as error:
        job.log.debug("memory", why=str(error))
        available = 0
    is_paused = context.clock() < job.machine.leftovers.budget.paused_until
    return sum(shard.image_length for shard in shards), 0 if is_paused else max(0, available - slots) // buffers


async def admit(
    job: LocalJob, message: ReplicateRequest, shards: Sequence[ShardMetadata], known: Container[ChunkKey]
) -> None:
    """Record the claim of a request, and raise `NoRoom` if it does not fit. `known` are the chunks in local slots."""
    checkpoint = shards[0].checkpoint
    if message.priority and message.expected_bytes:
        await _admit_optional(job, message, checkpoint)
    elif all(len(job.replicas.buffer_sizes(shard.rank)) == NUM_BUFFERS for shard in shards):
        job.machine.leftovers.budget.claim(message.node, message.expected_bytes, message.priority, checkpoint)
    else:
        await _admit_required(job, message, shards, known)


async def admit_parity(job: LocalJob, checkpoint: CheckpointId, nbytes: int) -> None:
    """Raise `NoRoom` unless parity blocks of `nbytes` have their buffers already, or fit."""
    if len(list(job.parity.idle_buffers())) == NUM_BUFFERS:
        return
    slots, buffers = _required_slot_bytes(job, checkpoint), NUM_BUFFERS * nbytes
    available = await _make_available(job, slots + buffers)
    if available < slots + buffers:
        text = await _refuse(job, checkpoint, available, buffers, "parity")
        raise NoRoom(f"on node {job.context.node}, {text}", missing=slots + buffers - available)


async def third_slot_shortfall(job: LocalJob) -> int:
    """Return the bytes that are missing for three slots per rank beside the replicas that this node has accepted."""
    slots = sum(_slot_size(job, rank) for rank in job.machine.allocator.registered_ranks())
    claimed = job.machine.leftovers.budget.required(job.view.peer if job.view else None)
    stored = sum(max(job.replicas.buffer_sizes(rank), default=0) for rank in job.replicas.requested_in)
    buffers = max(NUM_BUFFERS * max(claimed, stored), job.replicas.placement.promised_bytes)
    needed = job.context.required_slots * slots + buffers
    return max(0, needed - await _make_available(job, needed))


async def _admit_required(
    job: LocalJob, message: ReplicateRequest, shards: Sequence[ShardMetadata], known: Container[ChunkKey]
) -> None:
    """Admit replicas that have nowhere better to go. Their sender's estimate is too coarse to refuse them."""
    budget = job.machine.leftovers.budget
    checkpoint = shards[0].checkpoint
    slots = _required_slot_bytes(job, checkpoint)

    def buffers(nbytes: int) -> int:
        if not message.expected_bytes and not job.machine.allocator.capped_ranks():
            return nbytes  # A stand-in may be needed for this step only.
        replicated = job.copy_watch.dependable_step(job.view) if job.view else None
        return NUM_BUFFERS * (nbytes + budget.required(replicated or checkpoint, without=message.node))

    nbytes = sum(shard.image_length for shard in shards)
    available = await _available(job)
    if available < slots + buffers(nbytes):
        if known:
            nbytes = await _unknown_bytes(job, message.node, shards, known)
        available = await _make_available(job, slots + buffers(nbytes))
    # Nothing is awaited between the check and the claim, so that two senders cannot both get the same memory.
    missing = slots + buffers(nbytes) - available
    budget.claim(message.node, 0 if missing > 0 else min(nbytes, message.expected_bytes), message.priority, checkpoint)
    if missing > 0:
        raise NoRoom(await _refuse(job, checkpoint, available, buffers(nbytes), "replicas"), missing=missing)


async def _admit_optional(job: LocalJob, message: ReplicateRequest, checkpoint: CheckpointId) -> None:
    """Admit replicas beyond this node's balanced share."""
    context, budget = job.context, job.machine.leftovers.budget
    budget.claim(message.node, message.expected_bytes, message.priority, checkpoint)

    async def shortfall() -> int:
        _, capacity = await measure_capacity(job, checkpoint)
        demand = budget.demand(message.priority, job.view.peer if job.view else None, context.clock())
        return NUM_BUFFERS * max(0, demand - capacity)

    if (missing := await shortfall()) and context.reclaim is not None and context.clock() >= budget.paused_until:
        await context.reclaim(job.name, missing)
        missing = await shortfall()
    if missing:
        budget.refuse(message.node, context.clock())
        raise NoRoom(f"up to {format_bytes(missing, rounding='up')} more memory is needed.", missing=missing)


async def _unknown_bytes(job: LocalJob, node: str, shards: Sequence[ShardMetadata], known: Container[ChunkKey]) -> int:
    """Return the bytes of another node's shards that are not `known`. Fetches only their chunk lists."""
    context, stop = job.context, threading.Event()

    def measure(shard: ShardMetadata) -> int:
        transfer = ShardTransfer(context, job.name, node, shard, background=True, stop=stop)
        offer = transfer.request_offer()
        transfer.decline(offer)
        chunks = list_chunks(offer.lengths, offer.digests)
        return sum(length for (digest, length), _ in chunks if (digest, length) not in known)

    calls: list[Callable[[], Awaitable[int]]] = [
        partial(run_until_stopped, context.workers.replicate, partial(measure, shard), stop) for shard in shards
    ]
    return sum(await run_transfers(context, calls))


async def _available(job: LocalJob) -> int:
    """Return the bytes for slots and buffers. Replication must not resume in the memory of the trainers' peaks."""
    return await job.context.workers.urgent(partial(_read_available, job, optional=job.copy_watch.lacks_memory))


def _read_available(job: LocalJob, *, optional: bool) -> int:
    """Return the bytes that the job may hold besides its metadata. Blocks briefly."""
    return max(0, job.context.memory.available(job.name, optional=optional) - job.arena.metadata_usage())


async def _make_available(job: LocalJob, needed: int) -> int:
    """Free other jobs' memory if this one cannot have `needed` bytes in total, and return how many it can have."""
    context = job.context
    while True:
        available = await _available(job)
        if available >= needed or context.reclaim is None or set(context.root.jobs()) <= {job.name}:
            return available
        freed, _ = await context.reclaim(job.name, needed - available)
        if not freed:  # A concurrent call may have freed some.
            return await _available(job)


def _own_shards(job: LocalJob, checkpoint: CheckpointId) -> list[ShardMetadata]:
    shards = (local.shard for local in job.replicas.local_shards(checkpoint))
    return [shard for shard in shards if not job.machine.leftovers.is_duplicate(shard)]


def _fewest_slots(job: LocalJob) -> int:
    settings = job.context.settings
    configured = settings.slots if isinstance(settings.slots, int) else None
    return slot_counts(settings.redundancy, nodes=2, durable=False, configured=configured).minimum


def _required_slot_bytes(job: LocalJob, checkpoint: CheckpointId) -> int:
    """Return the memory that this node's ranks keep for as long as they stay registered."""
    return sum(_kept_bytes(job, shard, unregistered=_fewest_slots(job)) for shard in _own_shards(job, checkpoint))


def _kept_bytes(job: LocalJob, shard: ShardMetadata, *, unregistered: int) -> int:
    """Return the size of the slots that the rank of `shard` keeps. Until it registers, assume `unregistered` slots."""
    context, rank = job.context, shard.rank
    if not job.is_registered(rank):
        return unregistered * file_size(shard.image_length)
    count = min(context.required_slots, len(job.layouts[rank]["slots"]))
    if context.settings.redundancy == "parity":
        count = context.required_slots
    elif rank in job.machine.allocator.capped_ranks():
        count = MIN_SLOTS
    count = max(count, int(job.layouts[rank].get("minimum", 0)))
    if job.may_pin_slots(rank):  # such slots are never released
        count = max(count, sum(slot.is_backed and not slot.retired for slot in job.machine.tables[rank]))
    return count * _slot_size(job, rank)


def _slot_size(job: LocalJob, rank: int) -> int:
    """Return the size of a registered rank's slots. A reused file can be larger than its layout needs."""
    layout = job.layouts[rank]
    try:
        return job.files.get(rank, layout["slots"][0]).size  # It stays open, so this does no I/O.
    except (FormatError, OSError):  # The slot has been removed or damaged.
        return file_size(int(layout["capacity"]))


async def _refuse(job: LocalJob, checkpoint: CheckpointId, available: int, buffers: int, contents: str) -> str:
    """Return why `buffers` bytes do not fit, and record them if they would fit beside fewer slots."""
    slots, remedy = _required_slot_bytes(job, checkpoint), ""
    ranks = [shard.rank for shard in _own_shards(job, checkpoint)]
    is_strict = any(client.strict for client in job.clients.of_job(job.name) if client.token == job.token)
    if checkpoint.epoch == job.machine.history.epoch and all(map(job.is_registered, ranks)) and not is_strict:
        fewest = _fewest_slots(job) * sum(_slot_size(job, rank) for rank in ranks)
        if fewest + buffers <= available:
            job.replicas.placement.refused_bytes = buffers
            remedy = " Its ranks give up slots if no other node has the memory."
            if job.copy_watch.lacks_memory:
                await asyncio.sleep(REFUSAL_DELAY)
        else:
            slots = fewest
    return await job.context.workers.urgent(_describe_need, job, len(ranks), slots, buffers, contents) + remedy


def _describe_need(job: LocalJob, ranks: int, slots: int, buffers: int, contents: str) -> str:
    """Name the memory with which replication resumes. That includes the peaks even before the fallback has begun."""
    memory = job.context.memory
    needed = with_metadata(slots + buffers, ranks)
    margin = memory.peak_margin(job.name, needed)
    size = partial(format_bytes, rounding="up")
    peaks = f" + the trainers' peaks {size(margin)}" if margin else ""
    return (
        f"own slots {size(slots)} + {contents} {size(buffers)} + metadata{peaks} need {size(needed + margin)} "
        f"of shared memory, but the job can have {format_bytes(memory.available(job.name), rounding='down')}."
    )
