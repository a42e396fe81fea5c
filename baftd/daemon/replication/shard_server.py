"""Serving this node's shards to other nodes: answers a `FetchRequest` and holds the slot until the transfer ends.

Blocking work here does not use the worker pools, whose threads may all be waiting for such an answer from another node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from ipaddress import ip_network

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.patches import held_slot, offer_patches
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.peer_links import resolve_listen_address
from baftd.daemon.runtime.throttle import TransferThrottle
from baftd.daemon.slots.replica_store import LocalShard
from baftd.errors import Degraded
from baftd.memory.copy_files import StoredReplica
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.certificate import make_certificate
from baftd.peers.file_range import FileRange, GeneratedRange
from baftd.peers.server import BulkServer
from baftd.settings import Settings
from baftd.settings.addresses import join_address
from baftd.settings.network import BULK_PORT, parse_network
from baftd.system.interfaces import list_interfaces
from baftd.telemetry.counters import Counters
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest

__all__ = ["offer_shard", "open_bulk", "resolve_bulk_address"]

_Send = Callable[..., FetchOffer]
"""`_offer`, with the arguments before `parts` bound."""


async def open_bulk(
    settings: Settings, counters: Counters, *, keys: bool, allowed: Callable[[str], bool] = lambda node: True
) -> BulkServer:
    """Start the bulk transfer server. Its `address` goes into `NodeInfo.bulk`.

    `keys` is whether this node has keys. Without them, it talks only to daemons on its own host, and does not encrypt.
    `allowed` is passed to `BulkServer`.

    Raises:
        Degraded: The address cannot be bound.
        Unreachable: The listen address cannot be resolved.
    """
    encrypts = keys and settings.bulk_tls
    server = BulkServer(
        await resolve_bulk_address(settings.bulk_listen, settings.redis, keys=keys),
        counters=counters,
        certificate=await asyncio.to_thread(make_certificate) if encrypts else None,
        allowed=allowed,
    )
    server.start()
    return server


async def resolve_bulk_address(setting: str, redis: str, *, keys: bool) -> str:
    """Resolve `bulk_listen` to host:port. An interface takes precedence over a host of the same name.

    Raises `Degraded` if this node is not on that network, otherwise as `resolve_listen_address`.
    """
    if setting != "auto":
        network, port = parse_network(setting)
        setting = join_address(await _find_host(network), port)
    return await resolve_listen_address(setting, BULK_PORT, redis, keys=keys)


async def _find_host(network: str) -> str:
    try:
        interfaces = list_interfaces()
        known = ", ".join(f"{one.name} ({one.addresses[0]})" for one in interfaces if one.addresses)
        hint = f"Configure that network, or choose one of this node's interfaces: {known}."
    except OSError as error:  # addresses and host names still work
        interfaces = []
        hint = f"The interfaces cannot be listed ({error.strerror}): allow AF_NETLINK sockets, or give an address."
    if "/" in network:
        found = [address for one in interfaces for address in one.addresses if address in ip_network(network)]
        problem = f"this node has no address in {network}"
    elif named := [one for one in interfaces if one.name == network]:
        found, problem = list(named[0].addresses), f"interface {network} is down or has no routable address"
    else:
        try:
            await asyncio.get_running_loop().getaddrinfo(network, None)
        except (OSError, UnicodeError):
            found, problem = [], f"{network} is neither an interface of this node nor a known host name"
        else:
            return network
    if not found:
        raise Degraded(f"cannot use bulk_listen: {problem}.", hint=hint)
    return str(found[0])


async def offer_shard(context: DaemonContext, job: LocalJob, request: FetchRequest) -> FetchOffer:
    """Hold a verified shard and offer it to the requesting node. Raises `Degraded` if it is gone.

    The shard comes from a slot if possible, else from a replica, else from the durable directory. Tiers that are
    nearer than the requested one are skipped, so that a damaged slot is not blamed on an intact file.
    """
    bulk = context.bulk
    if bulk is None:
        raise Degraded(f"node {context.node} does not serve shards to other nodes.")
    if request.patches is not None:
        return await offer_patches(context, bulk, job, request)
    rank, checkpoint, holds = request.rank, CheckpointId(request.epoch, request.step), contextlib.ExitStack()
    send = partial(_offer, bulk, job, request, lambda: context.call_in_loop(holds.close))
    try:
        if request.tier == "memory" and (
            slot := holds.enter_context(held_slot(job, rank, checkpoint, preemptible=request.yields))
        ):
            return await _offer_slot(job, request, *slot, send)
        if request.tier != "durable" and (replica := job.replicas.find(rank, checkpoint, request.root)):
            return await _offer_replica(job, replica, holds, send)
    except BaseException as error:
        holds.close()
        _log_not_sent(job, request, f"got no reply: {str(error) or 'the request was canceled'}")
        if isinstance(error, OSError):
            raise Degraded(f"node {context.node} cannot send the shard of rank {rank}: {error.strerror}.") from error
        raise
    return await asyncio.to_thread(_offer_durable, context, bulk, job, request)


async def _offer_slot(
    job: LocalJob, request: FetchRequest, index: int, shard: ShardMetadata, send: _Send
) -> FetchOffer:
    context = job.context
    if shard.root_digest != request.root:
        raise Degraded(
            f"node {context.node} holds a different shard of rank {shard.rank}, step {request.step}, than node "
            f"{request.node} requested."
        )
    layout = await asyncio.to_thread(job.files.layout_of, shard.rank, index, shard.tree_digest)
    part = FileRange(job.files.get(shard.rank, index).fd, IMAGE_OFFSET, shard.image_length)
    pace = TransferThrottle(context.workers.priorities, context.clock) if request.yields else lambda nbytes: None
    return send([part], [chunk.length for chunk in layout.chunks(shard.small_length)], shard.digests, pace)


def hold_replica(job: LocalJob, replica: StoredReplica, holds: contextlib.ExitStack) -> list[LocalShard]:
    """Add a replica and the slots that it may depend on to `holds`, and return the shards in those slots."""
    own = job.replicas.local_shards(replica.shard.checkpoint)
    for local in own:
        holds.enter_context(held_slot(job, local.shard.rank, local.shard.checkpoint, preemptible=False))
    holds.enter_context(job.replicas.reading(replica))
    return own


async def _offer_replica(job: LocalJob, replica: StoredReplica, holds: contextlib.ExitStack, send: _Send) -> FetchOffer:
    """Offer a replica as if it were a slot."""
    replicas = job.replicas
    own = hold_replica(job, replica, holds)

    def offer() -> FetchOffer:
        with replicas.files.open(replica) as fd:
            return send(replicas.parts(replica, fd, replicas.chunks(own)), replica.lengths, replica.shard.digests)

    return await asyncio.to_thread(offer)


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
    opened = contextlib.ExitStack()  # closing it may block too, so that is not left to the event loop
    shard = opened.enter_context(context.tier.open_shard(job.name, checkpoint, request.rank))
    source, length = shard.source, shard.record.nbytes
    part = FileRange(source, 0, length) if isinstance(source, int) else GeneratedRange(source, length)
    try:
        return _offer(bulk, job, request, opened.close, [part], shard.lengths, shard.digests)
    except BaseException:
        opened.close()
        raise


def _offer(
    bulk: BulkServer,
    job: LocalJob,
    request: FetchRequest,
    release: Callable[[], None],
    parts: Sequence[FileRange | GeneratedRange],
    lengths: Sequence[int],
    digests: bytes,
    pace: Callable[[int], object] = lambda nbytes: None,
) -> FetchOffer:
    """Offer `parts` to the requesting node. A server thread calls `release` when the transfer has ended."""

    def on_end(why: str) -> None:
        release()
        if why:
            _log_not_sent(job, request, why)

    ticket = bulk.offer(parts, on_end, to=request.node, certificate=request.certificate, pace=pace)
    return FetchOffer(
        address=bulk.address, ticket=ticket, lengths=list(lengths), digests=digests, certificate=bulk.public
    )


def _log_not_sent(job: LocalJob, request: FetchRequest, why: str) -> None:
    job.log.warning("not_sent", rank=request.rank, step=request.step, to=request.node, why=f"{request.node} {why}")
