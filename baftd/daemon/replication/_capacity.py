"""Measure the memory that a node has for replicas or parity, and admit those beyond its balanced share."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.job.local_job import LocalJob
from baftd.display import format_bytes
from baftd.errors import NoRoom
from baftd.memory.slot_file import file_size
from baftd.wire.messages.nodes import ReplicateRequest


async def measure_capacity(job: LocalJob, checkpoint: CheckpointId) -> tuple[int, int]:
    """Return the bytes of this node's shards, and the bytes per step of other nodes that fit beside its slots."""
    context, slots, buffers = job.context, 0, NUM_BUFFERS
    shards = [one.shard for one in job.replicas.local_shards(checkpoint)]
    shards = [shard for shard in shards if not job.machine.leftovers.is_duplicate(shard)]
    for shard in shards:
        rank, count, size = shard.rank, context.required_slots, shard.image_length
        if job.is_registered(rank):
            indices = job.layouts[rank]["slots"]
            count, size = min(count, len(indices)), job.files.find(rank).get(indices[0], size)
            if job.may_pin_slots(rank):  # such slots are never released
                count = max(count, sum(slot.is_backed and not slot.retired for slot in job.machine.tables[rank]))
        elif context.settings.redundancy != "parity":
            buffers = 1  # The rank may yet get a slot less. The second buffer is not needed before that is known.
        slots += count * file_size(size)
    try:
        available = await context.workers.urgent(context.available_memory, job.name)
    except OSError as error:
        job.log.debug("memory", why=str(error))
        available = 0
    is_paused = context.clock() < job.machine.leftovers.budget.paused_until
    return sum(shard.image_length for shard in shards), 0 if is_paused else max(0, available - slots) // buffers


async def admit(job: LocalJob, message: ReplicateRequest, checkpoint: CheckpointId) -> None:
    """Record the claim of a request. Raise `NoRoom` if it is optional and does not fit."""
    context, budget = job.context, job.machine.leftovers.budget
    budget.claim(message.node, message.expected_bytes, message.priority, checkpoint)
    if not message.priority or not message.expected_bytes:
        return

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
