"""Serving this node's shards to other nodes: answers a `FetchRequest` and holds the slot until the transfer ends.

Blocking work here does not use the worker pools, whose threads may all be waiting for such an answer from another node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from baftd.checkpoint.model.ids import CheckpointId
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.patches import offer_patches
from baftd.daemon.replication.receiver import offer_replica
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.peer_links import resolve_listen_address
from baftd.daemon.runtime.throttle import TransferThrottle
from baftd.errors import Degraded, UsageError
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.file_range import FileRange, GeneratedRange
from baftd.peers.server import BulkServer
from baftd.peers.tls import make_certificate
from baftd.settings import Settings
from baftd.telemetry.counters import Counters
from baftd.wire.messages.nodes import FetchOffer, FetchRequest

__all__ = ["BULK_PORT", "offer_shard", "open_bulk"]

BULK_PORT = 7412


async def open_bulk(
    settings: Settings, counters: Counters, *, keys: bool, allowed: Callable[[str], bool] = lambda node: True
) -> BulkServer:
    """Start the bulk transfer server. Its `address` goes into `NodeInfo.bulk`.

    `keys` is whether this node has keys. `allowed` is passed to `BulkServer`.

    Raises:
        Degraded: The address cannot be bound.
        Unreachable: The listen address cannot be resolved.
        UsageError: The configured encryption is not available.
    """
    if settings.bulk_tls and not keys:
        hint = "Run `baftd keygen` on every node: certificates are exchanged over the channel that the keys protect."
        raise UsageError("bulk_tls is on, but this daemon has no keys.", hint=hint)
    server = BulkServer(
        await resolve_listen_address(settings.bulk_listen, BULK_PORT, settings.redis, keys=keys),
        counters=counters,
        certificate=await asyncio.to_thread(make_certificate) if settings.bulk_tls else None,
        allowed=allowed,
    )
    server.start()
    return server


async def offer_shard(context: DaemonContext, job: LocalJob, request: FetchRequest) -> FetchOffer:
    """Hold a verified shard and offer it to the requesting node. Raises `Degraded` if it is gone.

    The shard comes from a slot if possible, else from a replica, else from the durable directory. Tiers that are
    nearer than the requested one are skipped, so that a damaged slot is not blamed on an intact file.
    """
    rank, checkpoint = request.rank, CheckpointId(request.epoch, request.step)
    bulk = context.bulk
    if bulk is None:
        raise Degraded(f"node {context.node} does not serve shards to other nodes.")
    if request.patches is not None:
        return await offer_patches(context, bulk, job, request)
    slot = job.machine.send(rank, checkpoint, preemptible=request.yields) if request.tier == "memory" else None
    if slot is None or slot.shard is None:
        replica = job.replicas.find(rank, checkpoint, request.root)
        if replica is not None and request.tier != "durable":
            return await offer_replica(context, bulk, job, request, replica)
        return await asyncio.to_thread(_offer_durable, context, bulk, job, request)
    index, generation, shard = slot.index, slot.generation, slot.shard

    def release(why: str) -> None:
        if why:
            job.log.warning("not_sent", rank=rank, step=request.step, to=request.node, why=f"{request.node} {why}")
        job.apply(job.machine.sent(rank, index, generation, preemptible=request.yields))

    try:
        if shard.root_digest != request.root:
            raise Degraded(
                f"node {context.node} holds a different shard of rank {rank}, step {request.step}, than node "
                f"{request.node} requested."
            )
        layout = await asyncio.to_thread(job.files.layout_of, rank, index, shard.tree_digest)
        part = FileRange(job.files.get(rank, index).fd, IMAGE_OFFSET, shard.image_length)
        ticket = bulk.offer(
            part,
            lambda why: context.call_in_loop(release, why),
            to=request.node,
            certificate=request.certificate,
            pace=TransferThrottle(context.workers.priorities, context.clock) if request.yields else lambda nbytes: None,
        )
    except BaseException as error:
        release(f"got no reply: {str(error) or 'the request was canceled'}")
        if isinstance(error, OSError):
            raise Degraded(f"node {context.node} cannot send the shard of rank {rank}: {error.strerror}.") from error
        raise
    return FetchOffer(
        address=bulk.address,
        ticket=ticket,
        lengths=[chunk.length for chunk in layout.chunks(shard.small_length)],
        digests=shard.digests,
        certificate=bulk.public,
    )


def _offer_durable(context: DaemonContext, bulk: BulkServer, job: LocalJob, request: FetchRequest) -> FetchOffer:
    """Offer a shard from this node's durable directory. Blocks."""
    what = f"a verified shard of rank {request.rank}, step {request.step}"
    checkpoint = CheckpointId(request.epoch, request.step)
    found = context.tier.describe(job.name, checkpoint) if context.tier is not None else None
    known = {part.rank: part.root_digest for part in found.parts} if found is not None else {}
    if found is not None and found.state == "unavailable" and request.rank not in known:
        raise Degraded(f"node {context.node} cannot read step {request.step}: {found.reason}")
    if context.tier is None or known.get(request.rank) != request.root:
        raise Degraded(f"node {context.node} no longer holds {what}.")

    opened = contextlib.ExitStack()

    def on_done(why: str) -> None:
        opened.close()
        if why:
            job.log.warning(
                "not_sent", rank=request.rank, step=request.step, to=request.node, why=f"{request.node} {why}"
            )

    shard = opened.enter_context(context.tier.open_shard(job.name, checkpoint, request.rank))
    source, length = shard.source, shard.record.nbytes
    part = FileRange(source, 0, length) if isinstance(source, int) else GeneratedRange(source, length)
    try:
        ticket = bulk.offer([part], on_done, to=request.node, certificate=request.certificate)
    except BaseException:
        opened.close()
        raise
    return FetchOffer(
        address=bulk.address,
        ticket=ticket,
        lengths=list(shard.lengths),
        digests=shard.digests,
        certificate=bulk.public,
    )
