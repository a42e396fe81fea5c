"""Shards that lie on other nodes: their bytes into a file here, verified."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Awaitable, Callable, Container
from concurrent.futures import wait
from typing import Protocol, TypeVar

from baftd.checkpoint.model.metadata import Held, ShardFacts
from baftd.checkpoint.node.commands import ReceiveSlot
from baftd.checkpoint.serialization.shard import root_digest
from baftd.daemon.runtime.context import Context
from baftd.daemon.slots.files import SlotFiles
from baftd.errors import Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.fetch import Peer, Take, fetch
from baftd.peers.missing import Missing
from baftd.peers.part import Part
from baftd.peers.tls import context as tls_context
from baftd.telemetry.spans import Spans
from baftd.wire.messages.nodes import FetchOffer, FetchRequest

__all__ = ["FetchingJob", "Transfer", "encryption", "fetch_chunks", "fetch_shard", "run_to_end"]

T = TypeVar("T")

ASK_WITHIN = 15.0
"""Seconds for the other daemon to answer a `FetchRequest`."""
TICK = 0.25
"""Seconds after which a thread that waits for it looks whether it shall stop."""


class FetchingJob(Protocol):
    """The job whose slots receive a fetched shard."""

    name: str
    files: SlotFiles
    spans: Spans


async def fetch_shard(
    context: Context, job: FetchingJob, order: ReceiveSlot, held: Held, progress: Callable[[int, int], None]
) -> ShardFacts:
    """Bring `held`, which lies in the memory of another node, into the slot of `order`; its header then says VERIFIED.

    `progress` is told (rank, bytes that are there), by worker threads. When this returns or raises, nobody writes to
    the slot any more; the caller says `received` or `receive_failed`. Raises as `Transfer`.
    """
    shard, rank = held.shard, order.rank
    transfer = Transfer(context, job.name, held.source.node, shard)

    def run() -> ShardFacts:
        with job.spans.span("fetch", rank=rank, step=shard.step, bytes=shard.image_length):
            file = job.files.get(rank, order.slot)
            target = Part(file.fd, IMAGE_OFFSET, file.capacity)
            digests = transfer.bring(transfer.ask(), target, progress=lambda done: progress(rank, done)).digests
            return job.files.take_fetched(order.slot, order.generation, shard, digests)

    return await run_to_end(context.workers.urgent, run, transfer.stop)


async def fetch_chunks(
    context: Context, job: FetchingJob, order: ReceiveSlot, held: Held, wanted: Container[int]
) -> bytes:
    """Bring the chunks `wanted` of `held` into the slot of `order`, of which all else stays as it is. Returns the
    digests of all chunks of `held`. Raises as `fetch_shard`."""
    transfer = Transfer(context, job.name, held.source.node, held.shard)

    def run() -> bytes:
        file, offer = job.files.get(order.rank, order.slot), transfer.ask()
        here = [number for number in range(len(offer.lengths)) if number not in wanted]
        return transfer.bring(offer, Part(file.fd, IMAGE_OFFSET, file.capacity), here=frozenset(here)).digests

    return await run_to_end(context.workers.urgent, run, transfer.stop)


async def run_to_end(pool: Callable[[Callable[[], T]], Awaitable[T]], run: Callable[[], T], stop: threading.Event) -> T:
    """`run()` in a thread of `pool`. Who is cancelled meanwhile sets `stop` and waits for the thread: it writes to
    memory that might else be granted to somebody."""
    task = asyncio.ensure_future(pool(run))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        stop.set()
        await asyncio.wait({task})
        if not task.cancelled():
            task.exception()  # what it is does not matter any more
        raise


def encryption(context: Context, node: str, certificate: bytes) -> ssl.SSLContext | None:
    """What takes connections to the daemon of `node`, which has said this certificate, and to no other. None: nothing
    is encrypted. Raises `ProtocolError`."""
    bulk = context.bulk
    if bulk is None or bulk.certificate is None:
        return None
    try:
        return tls_context(bulk.certificate, [certificate], server=False)
    except ssl.SSLError as error:
        why = f"the certificate that node {node} says is none: {error.reason}."
        raise ProtocolError(why, field="certificate") from error


class Transfer:
    """One shard on its way from `node`. `ask` and `bring` block, in a worker thread. The other node is asked from
    there, so that no ticket has to wait until a thread is free.

    Both raise `Unreachable` (the other node is gone, silent or slow), `Degraded` (it has the shard no more; `stop` was
    set; this daemon ends), `VerificationFailed` (what it sends is not that shard): each names the node, its address,
    rank and step.
    """

    def __init__(self, context: Context, job: str, node: str, shard: ShardFacts, *, yields: bool = False) -> None:
        """`yields`: nobody waits for it, so the other node sends at the lowest priority."""
        self.stop = threading.Event()
        self._context = context
        self._job = job
        self._node = node
        self._shard = shard
        self._yields = yields

    def _stopped(self) -> bool:
        return self.stop.is_set() or self._context.workers.cancel.is_set()

    def ask(self) -> FetchOffer:
        """Have the other node pin the shard. What it says of it must be what was asked for."""
        context, shard, node = self._context, self._shard, self._node
        request = FetchRequest(
            node=context.node,
            job=self._job,
            rank=shard.rank,
            epoch=shard.token.epoch,
            step=shard.step,
            root=shard.root_digest,
            yields=self._yields,
            certificate=context.bulk.public if context.bulk is not None else b"",
        )
        asked = asyncio.run_coroutine_threadsafe(context.ask(node, request, timeout=ASK_WITHIN), context.loop)
        while not wait({asked}, timeout=TICK).done:
            if self._stopped():  # the loop may wait for this very thread
                asked.cancel()
                raise Degraded(
                    f"asking node {node} for the shard of rank {shard.rank}, step {shard.step}, was stopped."
                )
        offer = asked.result()
        if not isinstance(offer, FetchOffer):
            raise ProtocolError(f"node {node} answered a FetchRequest with {type(offer).__name__}.", field="type")
        if bool(offer.certificate) != bool(request.certificate):
            one, other = (context.node, node) if request.certificate else (node, context.node)
            raise Degraded(
                f"node {one} encrypts the bytes of shards and node {other} does not.",
                hint="Set bulk_tls alike on all nodes.",
            )
        length = sum(offer.lengths)
        if length != shard.image_length or root_digest(offer.digests, length) != shard.root_digest:
            raise VerificationFailed(
                f"node {node} offers other bytes than those of rank {shard.rank}, step {shard.step}."
            )
        return offer

    def decline(self, offer: FetchOffer) -> None:
        """Nothing of it is wanted: the other node need not keep the shard for it until the ticket has run out."""
        self.bring(offer, lambda chunk, at: None, here=range(len(offer.lengths)))

    def bring(
        self,
        offer: FetchOffer,
        target: Part | Take,
        *,
        here: Container[int] = (),
        progress: Callable[[int], None] = lambda done: None,
        limiter: Callable[[int], float] | None = None,
    ) -> Missing:
        """Its bytes into `target`, but for the chunks whose numbers are in `here`. One that breaks goes on where it
        stopped, under a new ticket, for as long as each attempt brings something. What has come."""
        shard = self._shard
        what = f"the shard of rank {shard.rank}, step {shard.step}, of {self._job}"
        missing = Missing(offer.lengths, offer.digests, here)
        while True:
            before = missing.done
            tls = encryption(self._context, self._node, offer.certificate)
            try:
                fetch(
                    Peer(self._node, offer.address, offer.ticket, what, tls),
                    missing,
                    target,
                    cancel=self._stopped,
                    progress=progress,
                    limiter=limiter,
                )
            except Unreachable as error:
                if missing.done == before:
                    raise
                said = {"job": self._job, "done": missing.done, "of": missing.wanted, "why": str(error)}
                self._context.log.warning("fetch_goes_on", rank=shard.rank, **said)
                offer = self.ask()
            else:
                return missing
            finally:
                self._context.counters.add("bulk_fetched", missing.done - before)
