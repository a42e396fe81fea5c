"""Reconstruction of lost nodes' shards from parity.

Each surviving group member reconstructs the part that its own parity covers, and the node that needs the shard fetches
these parts. No link then carries more than the lost node's shards, once in each direction. If the destination did all
the XOR work, its link would carry the shards of the whole group.

Shards are processed in batches: the next is reconstructed while one is fetched, which needs little memory.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TypeAlias

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.metadata import Held, ShardFacts
from baftd.checkpoint.node.commands import ReceiveSlot
from baftd.checkpoint.recovery.parity_sources import Rebuilding
from baftd.checkpoint.redundancy.parity import Parity, Run
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.parity_encoder import without
from baftd.daemon.replication.receiver import ANSWER_AFTER
from baftd.daemon.replication.replicator import ask_until_done
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.slots.fetch import Transfer, encryption, run_to_end
from baftd.daemon.slots.parity_store import PORTION, Scratch
from baftd.errors import BaftError, Degraded, Unreachable, VerificationFailed
from baftd.memory.slot_file import IMAGE_OFFSET
from baftd.peers.fetch import Peer, fetch
from baftd.peers.missing import Missing
from baftd.peers.part import Part
from baftd.wire.messages.nodes import Kept, Portion, Rebuild

__all__ = ["PartFailed", "Rebuilder", "fetch_rebuilt"]

UNWANTED = 60.0
"""Seconds after which a reconstructed batch that was not collected is dropped."""
_Key: TypeAlias = tuple[str, str, tuple[str, ...], int, tuple[tuple[int, str], ...], bytes, int]
"""(job, requesting node, group, epoch that encoded the parity, nodes of the other shards, digest of the lost shard,
first chunk)
"""
NOTHING = Portion(address="", ticket=bytes(32), chunk=0, start=0, lengths=[], digests=b"")


class PartFailed(Exception):
    """A node could not provide its part of a shard."""

    def __init__(self, node: str, error: BaftError) -> None:
        super().__init__(str(error))
        self.node = node
        self.error = error


# ---------------------------------------------------------------------------------------------- surviving member


@dataclass
class _Work:
    """A batch being reconstructed. `done` maps each other rank to the bytes received of its shard."""

    task: asyncio.Task[Portion] | None = None
    done: dict[int, int] = field(default_factory=dict)


class Rebuilder:
    """Reconstructs parts of lost shards for nodes that are restoring."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._works: dict[_Key, _Work] = {}

    async def rebuild(self, job: JobOnNode, message: Rebuild) -> Kept | Portion:
        """Reconstruct the requested batch, or report progress if it is not ready. Errors go to the requesting node."""
        group, others = tuple(message.group), tuple(message.others)
        key = (job.name, message.node, group, message.start, others, message.root, message.chunk)
        work = self._works.get(key)
        if work is None:
            work = self._works[key] = _Work()
            work.task = may_go_unheard(self._rebuild(job, message, work))
            work.task.add_done_callback(lambda task: task.get_loop().call_later(UNWANTED, self._forget, key, work))
        assert work.task is not None
        await asyncio.wait({work.task}, timeout=ANSWER_AFTER)
        if not work.task.done():
            return Kept(fetched=sum(work.done.values()))
        self._works.pop(key, None)
        try:
            return work.task.result()
        except PartFailed as failed:
            return Kept(away=failed.node, why=str(failed.error)[:4000])

    def _forget(self, key: _Key, work: _Work) -> None:
        if self._works.get(key) is work:
            del self._works[key]  # the requester never collected it

    async def _rebuild(self, job: JobOnNode, message: Rebuild, work: _Work) -> Portion:
        context, rank, store = self._context, message.rank, job.parity
        checkpoint = CheckpointId(message.epoch, message.step)
        found = store.find(tuple(message.group), checkpoint, message.start, rank, message.root)
        if found is None or context.bulk is None:
            raise Degraded(f"node {context.node} no longer has parity for rank {rank}, step {message.step}.")
        index, parity = found
        part = parity.part(rank, message.chunk, PORTION)
        if part is None:
            return NOTHING
        stop = threading.Event()

        def run() -> Scratch:
            with job.spans.span("rebuild", rank=rank, step=message.step, bytes=part.length):
                scratch = store.scratch()
                try:
                    scratch.fold.clear(view[part.at : part.at + part.length])
                    for runs in parity.beside(part).values():
                        covered = runs[-1].at + runs[-1].length - part.at if runs else 0
                        scratch.fold.begin(min(part.length, covered))
                        for one in runs:
                            self._take_out(job, parity, dict(message.others), part, one, scratch, stop, work)
                    scratch.fold.end()
                except BaseException:
                    context.loop_call(store.give_back, scratch)
                    raise
                return scratch

        try:
            view = store.read(index, parity)
            try:
                scratch = await allocate(context, job, lambda: run_to_end(context.workers.urgent, run, stop))
            finally:
                store.was_read(index)
        except OSError as error:
            raise Degraded(f"node {context.node} cannot rebuild rank {rank}: {error.strerror}.") from error
        try:
            ticket = context.bulk.offer(
                Part(scratch.fd, 0, part.length),
                lambda why: context.loop_call(store.give_back, scratch),
                to=message.node,
                certificate=message.certificate,
            )
        except BaseException:
            store.give_back(scratch)
            raise
        lost = parity.find(rank)
        assert lost is not None
        return Portion(
            address=context.bulk.address,
            ticket=ticket,
            chunk=part.first,
            start=part.start,
            lengths=list(lost[1].lengths[part.first : part.end]),
            digests=lost[1].shard.digests[DIGEST_BYTES * part.first : DIGEST_BYTES * part.end],
            more=parity.part(rank, part.end, PORTION) is not None,
            certificate=context.bulk.public,
        )

    def _take_out(
        self, job: JobOnNode, parity: Parity, nodes: Mapping[int, str], part: Run, run: Run, scratch: Scratch,
        stop: threading.Event, work: _Work,
    ) -> None:  # fmt: skip
        """Fetch chunks of another member's shard and XOR them out of the parity."""
        found = parity.find(run.rank)
        assert found is not None
        shift, node = run.at - run.start - part.at, nodes.get(run.rank, found[0])

        def take(chunk: memoryview, start: int) -> None:
            first = start + shift
            low, high = max(0, first), min(part.length, first + len(chunk))
            scratch.fold.add(chunk[low - first : high - first], low)

        transfer = Transfer(self._context, job.name, node, found[1].shard)
        transfer.stop = stop
        try:
            transfer.bring(
                transfer.ask(), take, here=without(run.first, run.end, found[1]),
                progress=lambda done: work.done.update({run.rank: done}),
            )  # fmt: skip
        except (Degraded, Unreachable) as error:
            raise PartFailed(node, error) from error


# ---------------------------------------------------------------------------------------------- restoring node


async def fetch_rebuilt(
    context: Context,
    job: JobOnNode,
    order: ReceiveSlot,
    held: Held,
    way: Rebuilding,
    progress: Callable[[int, int], None],
) -> ShardFacts:
    """Have a lost shard reconstructed, and fetch its parts into the slot of `command`, like `fetch_shard`.

    Raises `PartUnavailable`, or `VerificationFailed` if the parts do not add up to the expected shard.
    """
    shard, stop = held.shard, threading.Event()
    target = job.files.get(order.rank, order.slot)
    done: dict[str, int] = {}
    portions: dict[int, Portion] = {}

    def fetch_portion(node: str, portion: Portion) -> None:
        description = f"rank {shard.rank}, step {shard.step}, of {job.name}, rebuilt from parity"
        before = done.get(node, 0)

        def on_progress(count: int) -> None:
            done[node] = before + count
            progress(order.rank, sum(list(done.values())))

        fetch(
            Peer(node, portion.address, portion.ticket, description, encryption(context, node, portion.certificate)),
            Missing(portion.lengths, portion.digests),
            Part(target.fd, IMAGE_OFFSET + portion.start, min(target.capacity - portion.start, sum(portion.lengths))),
            cancel=lambda: stop.is_set() or context.workers.cancel.is_set(),
            progress=on_progress,
        )

    async def fetch_part(node: str) -> None:
        next_portion = may_go_unheard(_ask(context, job, shard, way, node, 0))
        try:
            while True:
                portion = await next_portion
                if not portion.lengths:
                    return
                end = portion.chunk + len(portion.lengths)
                if portion.more:
                    next_portion = may_go_unheard(_ask(context, job, shard, way, node, end))
                try:
                    await run_to_end(context.workers.urgent, partial(fetch_portion, node, portion), stop)
                except Unreachable:  # the ticket may have expired while this fetch was queued
                    portion = await _ask(context, job, shard, way, node, portion.chunk)
                    await run_to_end(context.workers.urgent, partial(fetch_portion, node, portion), stop)
                portions[portion.chunk] = portion
                if not portion.more:
                    return
        except BaftError as error:
            raise PartFailed(node, error) from error
        finally:
            next_portion.cancel()

    async def fetch_part_limited(node: str) -> None:
        async with job.parity.turns:
            await fetch_part(node)

    with job.spans.span("fetch", rank=order.rank, step=shard.step, bytes=shard.image_length):
        results = await asyncio.gather(*map(fetch_part_limited, way.keepers), return_exceptions=True)
    for result in results:
        if result is not None:
            raise result
    try:
        digests = _in_order([portion for _, portion in sorted(portions.items())])
        return await context.workers.urgent(job.files.take_fetched, order.slot, order.generation, shard, digests)
    except VerificationFailed as error:
        raise VerificationFailed(
            f"the parity on {', '.join(way.keepers)} decodes to a different shard: {error}"
        ) from error


def _in_order(portions: Sequence[Portion]) -> bytes:
    """Concatenate the chunk digests of all batches.

    Raises `VerificationFailed` if the batches are not contiguous: each chunk would verify, but the shard would be
    wrong.
    """
    chunk = start = 0
    for portion in portions:
        if (portion.chunk, portion.start) != (chunk, start):
            raise VerificationFailed(f"chunk {portion.chunk}: expected offset {start}, got {portion.start}.")
        chunk += len(portion.lengths)
        start += sum(portion.lengths)
    return b"".join(portion.digests for portion in portions)


async def _ask(context: Context, job: JobOnNode, shard: ShardFacts, way: Rebuilding, node: str, chunk: int) -> Portion:
    """Request the batch that starts at `chunk` and wait until `node` has reconstructed it.

    Raises `PartUnavailable` if `node` cannot reach another member, otherwise as `poll_until_done`.
    """
    message = Rebuild(
        node=context.node,
        job=job.name,
        rank=shard.rank,
        epoch=shard.token.epoch,
        step=shard.step,
        root=shard.root_digest,
        group=list(way.group),
        start=way.start,
        others=list(way.others),
        certificate=context.bulk.public if context.bulk is not None else b"",
        chunk=chunk,
    )
    reply = await ask_until_done(context, node, message)
    if isinstance(reply, Kept):
        raise PartFailed(reply.away or node, Unreachable(reply.why))
    return reply
