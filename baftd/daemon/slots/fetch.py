"""Fetching and verifying shards from other nodes' memory."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import ssl
import threading
from collections.abc import Awaitable, Callable, Container, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import wait
from itertools import accumulate
from typing import Any, NamedTuple, TypeVar

from baftd.checkpoint.model.metadata import ShardMetadata, StoredShard, TierName
from baftd.checkpoint.serialization.shard import CHUNK, root_digest
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.slots.replica_reuse import ReusableChunks
from baftd.daemon.slots.replica_store import ReplicaStore
from baftd.errors import Degraded, ProtocolError, Unreachable, VerificationFailed
from baftd.peers.fetch import ChunkSink, Peer, fetch
from baftd.peers.file_range import FileRange
from baftd.peers.missing import MissingChunks
from baftd.peers.tls import context as tls_context
from baftd.storage.base.interface import ChunkSelector, ChunkTable
from baftd.wire.messages.nodes.transfer import FetchOffer, FetchRequest, PatchRequest

__all__ = [
    "FetchedChunks",
    "ShardTransfer",
    "client_tls_context",
    "fetch_from_node",
    "run_transfers",
    "run_until_stopped",
]

T = TypeVar("T")

REQUEST_TIMEOUT = 15.0
"""Seconds for the other daemon to answer a `FetchRequest`."""
CANCEL_POLL_INTERVAL = 0.25
"""Seconds between cancellation checks while a thread waits for that answer."""
MIN_REUSE_BYTES = 4 * CHUNK
"""A shard up to this size is always transferred, which takes milliseconds."""


class FetchedChunks(NamedTuple):
    """The positions and digests of all chunks of a fetched shard, including those that were not selected."""

    table: ChunkTable
    digests: bytes

    @classmethod
    def from_lengths(cls, lengths: Sequence[int], digests: bytes) -> FetchedChunks:
        """Describe consecutive chunks of the given lengths."""
        return cls(list(zip(accumulate(lengths, initial=0), lengths, strict=False)), digests)


class ChunkCollector:
    """A `ChunkSink` that keeps a copy of each chunk."""

    def __init__(self) -> None:
        self._chunks: dict[int, bytes] = {}

    def __call__(self, chunk: memoryview, offset: int) -> None:
        self._chunks[offset] = bytes(chunk)

    def in_order(self) -> Iterator[bytes]:
        """Yield and release the chunks by offset."""
        for offset in sorted(self._chunks):
            yield self._chunks.pop(offset)


def wait_for_loop(context: DaemonContext, work: Coroutine[Any, Any, T], check_stopped: Callable[[], None]) -> T:
    """Run `work` on the event loop from a worker thread. Cancel it if `check_stopped` raises."""
    future = asyncio.run_coroutine_threadsafe(work, context.loop)
    try:
        while not wait({future}, timeout=CANCEL_POLL_INTERVAL).done:
            check_stopped()  # the event loop may be waiting for this thread
        return future.result()
    finally:
        future.cancel()


async def fetch_from_node(
    context: DaemonContext,
    job: str,
    held: StoredShard,
    target: FileRange,
    progress: Callable[[int], None] = lambda done: None,
    *,
    select: ChunkSelector | None = None,
    stop: threading.Event | None = None,
    replicas: ReplicaStore | None = None,
) -> FetchedChunks:
    """Fetch a shard from the node that holds it. See `baftd.daemon.recovery.sources.fetch_into` for the arguments.

    Chunks that are intact in this node's `replicas` of the rank are copied from there, which costs less CPU time.
    Raises as `ShardTransfer`.
    """
    shard = held.shard
    transfer = ShardTransfer(context, job, held.source.node, shard, tier=held.source.tier, stop=stop)
    local = [] if replicas is None or shard.image_length <= MIN_REUSE_BYTES else replicas.of_rank(shard.rank)
    copied = 0

    def on_chunk(nbytes: int) -> None:
        nonlocal copied
        transfer.check_stopped()
        copied += nbytes
        progress(copied)

    def run() -> FetchedChunks:
        nonlocal copied
        offer = transfer.request_offer()
        chunks = FetchedChunks.from_lengths(offer.lengths, offer.digests)
        if select is not None or replicas is None or not local:
            transfer.receive(offer, target, select(chunks.table) if select else None, progress=progress)
            return chunks
        numbers = set(range(len(offer.lengths)))
        reusable = ReusableChunks(offer.lengths, offer.digests, numbers, None, local)
        # Use the offer before any local work, so that its ticket does not expire.
        copied = transfer.receive(offer, target, numbers - reusable.numbers, progress=progress)
        try:
            failed = reusable.fill(replicas.files, target.fd, on_chunk, start=target.offset)
        except OSError as error:  # the transfer then shows whether the slot is at fault
            context.log.warning("replica_not_reused", job=job, rank=shard.rank, why=str(error))
            failed = set(reusable.numbers)
        if failed:
            transfer.receive(transfer.request_offer(), target, failed, progress=lambda done: progress(copied + done))
        return chunks

    async with context.fetch_limit:
        return await run_until_stopped(context.workers.fetch, run, transfer.stop)


async def run_transfers(context: DaemonContext, transfers: Iterable[Callable[[], Awaitable[T]]]) -> list[T]:
    """Run background transfers concurrently. The first error cancels the others, and none outlives this call."""
    limit = asyncio.Semaphore(context.streams.concurrency(context.settings.copies_rate))

    async def run(transfer: Callable[[], Awaitable[T]]) -> T:
        async with limit:
            return await transfer()

    tasks = [start_optional_task(run(transfer)) for transfer in transfers]
    try:
        return await asyncio.gather(*tasks)
    except BaseException:
        for task in tasks:
            task.cancel()
        await _wait_for_all(tasks)
        raise


async def _wait_for_all(tasks: Sequence[asyncio.Future[T]]) -> None:
    """Wait for tasks that are stopping, even if the caller, which is about to raise, is canceled again."""
    while not all(task.done() for task in tasks):
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.wait(tasks)


async def run_until_stopped(
    pool: Callable[[Callable[[], T]], Awaitable[T]], run: Callable[[], T], stop: threading.Event
) -> T:
    """Call `run` in a thread of `pool`. On cancellation, set `stop` and wait for the thread to finish.

    The thread must not outlive this call, because it writes to memory that could then be granted to a trainer.
    """
    task = asyncio.ensure_future(pool(run))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        stop.set()
        await _wait_for_all([task])
        if not task.cancelled():
            task.exception()  # mark it as retrieved
        raise


def client_tls_context(context: DaemonContext, node: str, certificate: bytes) -> ssl.SSLContext | None:
    """Return a TLS context that accepts only `certificate`, or None if encryption is off. Raises `ProtocolError`."""
    bulk = context.bulk
    if bulk is None or bulk.certificate is None:
        return None
    try:
        return tls_context(bulk.certificate, [certificate], server=False)
    except ssl.SSLError as error:
        message = f"node {node} sent an invalid certificate: {error.reason}."
        raise ProtocolError(message, field="certificate") from error


class ShardTransfer:
    """The transfer of one shard from `node`.

    `request_offer` and `receive` block and run in a worker thread. The offer is requested from that thread so that its
    ticket does not age while waiting for a free thread.

    Both raise `Unreachable` (the other node is down, unresponsive or slow), `Degraded` (it no longer has the shard,
    `stop` was set, or this daemon is shutting down) and `VerificationFailed` (it sent other data). The errors name the
    node, its address, the rank and the step.
    """

    def __init__(
        self,
        context: DaemonContext,
        job: str,
        node: str,
        shard: ShardMetadata,
        *,
        background: bool = False,
        tier: TierName = "memory",
        stop: threading.Event | None = None,
    ) -> None:
        """Create the transfer from `tier` or a more distant one. With `background`, it has the lowest priority."""
        self.stop = stop or threading.Event()
        self._context = context
        self._job = job
        self._node = node
        self._shard = shard
        self._background = background
        self._tier = tier
        self._patches: PatchRequest | None = None

    def for_patches(self, patches: PatchRequest) -> ShardTransfer:
        """Return a transfer of patches for the same shard, which stops when this one does."""
        transfer = copy.copy(self)
        transfer._patches = patches
        return transfer

    def is_stopped(self) -> bool:
        """Return whether the transfer was stopped or the daemon is shutting down."""
        return self.stop.is_set() or self._context.workers.cancel.is_set()

    def check_stopped(self) -> None:
        """Raise `Degraded` if `is_stopped`."""
        if self.is_stopped():
            what = f"the shard of rank {self._shard.rank}, step {self._shard.step},"
            raise Degraded(f"fetching {what} from node {self._node} was canceled.")

    def request_offer(self) -> FetchOffer:
        """Ask the other node to hold the shard for this transfer, and check that its offer matches the shard."""
        context, shard, node = self._context, self._shard, self._node
        request = FetchRequest(
            node=context.node,
            job=self._job,
            rank=shard.rank,
            epoch=shard.token.epoch,
            step=shard.step,
            root=shard.root_digest,
            yields=self._background,
            certificate=context.bulk.public if context.bulk is not None else b"",
            patches=self._patches,
            tier=self._tier,
        )
        offer = wait_for_loop(context, context.ask(node, request, timeout=REQUEST_TIMEOUT), self.check_stopped)
        if not isinstance(offer, FetchOffer):
            raise ProtocolError(
                f"unexpected reply to a FetchRequest from node {node}: {type(offer).__name__}.", field="type"
            )
        if bool(offer.certificate) != bool(request.certificate):
            one, other = (context.node, node) if request.certificate else (node, context.node)
            raise Degraded(
                f"node {one} encrypts shard transfers and node {other} does not.",
                hint="Set bulk_tls to the same value on all nodes.",
            )
        if self._patches is not None:
            return offer  # the patched chunks are verified instead
        length = sum(offer.lengths)
        if length != shard.image_length or root_digest(offer.digests, length) != shard.root_digest:
            raise VerificationFailed(
                f"node {node} offered data that does not match the shard of rank {shard.rank}, step {shard.step}."
            )
        return offer

    def decline(self, offer: FetchOffer) -> None:
        """Fetch nothing, so that the other node can release the shard before the ticket expires."""
        self.receive(offer, lambda chunk, at: None, wanted=())

    def receive(
        self,
        offer: FetchOffer,
        target: FileRange | ChunkSink,
        wanted: Container[int] | None = None,
        *,
        progress: Callable[[int], None] = lambda done: None,
        limiter: Callable[[int], float] | None = None,
    ) -> int:
        """Receive the shard, or only its `wanted` chunks, into `target`. Return the number of bytes received.

        An interrupted transfer resumes under a new ticket, as long as each try makes progress.
        """
        shard = self._shard
        description = f"the shard of rank {shard.rank}, step {shard.step}, of {self._job}"
        skipped = () if wanted is None else {number for number in range(len(offer.lengths)) if number not in wanted}
        missing = MissingChunks(offer.lengths, offer.digests, skipped)
        while True:
            before = missing.done
            tls = client_tls_context(self._context, self._node, offer.certificate)
            try:
                fetch(
                    Peer(self._node, offer.address, offer.ticket, description, tls),
                    missing,
                    target,
                    streams=self._context.streams,
                    cancel=self.is_stopped,
                    progress=progress,
                    limiter=limiter,
                )
            except Unreachable as error:
                if missing.done == before:
                    raise
                fields = {"job": self._job, "done": missing.done, "of": missing.wanted, "why": str(error)}
                self._context.log.warning("fetch_goes_on", rank=shard.rank, **fields)
                offer = self.request_offer()
            else:
                return missing.done
            finally:
                self._context.counters.add("bulk_fetched", missing.done - before)
