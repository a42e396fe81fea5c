"""Encoding of parity with the other members of a group, in response to `EncodeParityRequest`."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.redundancy.parity import ChunkedShard, ChunkRun, ParityBlock
from baftd.checkpoint.redundancy.transfer_pace import Transfer
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.replication.capacity import admit_parity
from baftd.daemon.replication.receiver import LONG_POLL_TIMEOUT, cancel_if_abandoned, validate_shards
from baftd.daemon.runtime.context import DaemonContext, start_optional_task
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.slots.fetch import ShardTransfer, run_transfers, run_until_stopped
from baftd.errors import Degraded, NoRoom, ProtocolError, TryAgain
from baftd.wire.messages.nodes.replication import EncodeParityRequest, ReplicateReply

__all__ = ["ParityEncoder"]

T = TypeVar("T")

AGREEMENT_TIMEOUT = 10.0
"""Seconds after the first member's request within which all members of the group must send theirs."""


@dataclass
class _MemberRequest:
    """The latest request of one group member."""

    group: tuple[str, ...]
    shards: Sequence[ShardMetadata]


@dataclass
class _EncodeTask:
    """The encoding of one step: the members' requests, and the task that starts once they agree."""

    token: FencingToken
    """Token of the requesting attempt."""
    checkpoint: CheckpointId
    created_at: float
    requests: dict[str, _MemberRequest] = field(default_factory=dict)
    agreed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    fetched: dict[int, int] = field(default_factory=dict)
    """Rank -> bytes received."""
    allocated: int = 0
    """Bytes of a new buffer. They are reported as `reused`, which every version counts as progress."""
    source: str = ""
    """The member whose piece is being received."""
    has_left: bool = False
    """This node has canceled the encoding to leave the group."""

    def check(self, node: str, group: tuple[str, ...]) -> None:
        """Raise `TryAgain` if a member of the group that `node` proposes has proposed a different group."""
        for other in group:
            if other in self.requests and self.requests[other].group != group:
                raise TryAgain(
                    f"parity group mismatch at step {self.checkpoint.step}: node {node} proposes {', '.join(group)}, "
                    f"node {other} proposes {', '.join(self.requests[other].group)}."
                )


class ParityEncoder:
    """Encodes this node's share of its group's parity."""

    def __init__(self, context: DaemonContext) -> None:
        self._context = context
        self._tasks: dict[str, _EncodeTask] = {}

    async def encode(self, job: LocalJob, message: EncodeParityRequest) -> ReplicateReply:
        """Record a member's request, encode once all members agree, and report the progress.

        Errors go to all members; `TryAgain` means that they proposed different groups.

        A node belongs to one group per step of an attempt, because that group's members rely on its parity. The
        restored checkpoint is encoded again, since nodes of the earlier attempt's groups may be gone and their ranks
        may have moved. The old parity stays valid until all groups have the new one, and the next step then overwrites
        it (`baftd.checkpoint.redundancy.parity.relevant_parity`).
        """
        context, node, group = self._context, message.node, tuple(message.group)
        shards = await validate_shards(context, job, message)
        checkpoint = shards[0].checkpoint
        if not {node, context.node} <= set(group) or len(set(group)) != len(group) or len(group) < 2:
            raise ProtocolError(
                f"invalid parity group for {node} and {context.node}: {', '.join(group)}", field="group"
            )
        if message.cancel:
            await self._cancel(job, checkpoint)
            return ReplicateReply()
        job.replicas.placement.is_expected_in_group |= node != context.node
        existing = job.parity.get(checkpoint, message.token.epoch)
        if existing is not None:
            if existing.group != group:
                members = ", ".join(existing.group)
                raise Degraded(
                    f"node {context.node} has already encoded parity of step {checkpoint.step} for {members}."
                )
            return ReplicateReply(complete=True)
        token = read_token(message.token)
        work = await self._record_request(job, token, checkpoint, _MemberRequest(group, shards), node)
        work.check(node, group)
        if work.requests.keys() >= set(group):
            work.agreed.set()
        try:
            await asyncio.wait_for(work.agreed.wait(), LONG_POLL_TIMEOUT)
        except asyncio.TimeoutError:
            missing = [other for other in group if other not in work.requests]
            if context.clock() - work.created_at >= AGREEMENT_TIMEOUT:
                members = ", ".join(missing)
                raise Degraded(f"{members} did not take part in the parity of step {checkpoint.step}.") from None
            return ReplicateReply()
        work.check(node, group)  # this node may have agreed on another group meanwhile
        if work.task is None:
            work.task = start_optional_task(self._admit_and_encode(job, group, work))
            cancel_if_abandoned(job, checkpoint, work.task)
        task = work.task
        await asyncio.wait({task}, timeout=LONG_POLL_TIMEOUT)
        if work.has_left:
            raise Degraded(f"node {context.node} has left its parity group at step {checkpoint.step}.")
        if task.done():
            if self._tasks.get(job.name) is work:
                del self._tasks[job.name]
            if task.cancelled():
                raise TryAgain(f"node {context.node} was asked for the parity of another step.")
            task.result()
        fetched = sum(work.fetched.values())
        return ReplicateReply(complete=task.done(), fetched=fetched, reused=work.allocated, source=work.source)

    async def _cancel(self, job: LocalJob, checkpoint: CheckpointId) -> None:
        """Stop encoding `checkpoint`."""
        work = self._tasks.get(job.name)
        if work is not None and work.checkpoint == checkpoint and work.task is not None:
            work.has_left = True
            work.task.cancel()
            await asyncio.wait({work.task})

    async def _record_request(
        self, job: LocalJob, token: FencingToken, checkpoint: CheckpointId, request: _MemberRequest, node: str
    ) -> _EncodeTask:
        """Record the request of `node` and return the checkpoint's encoding task.

        A job has one task at a time. A request for a newer checkpoint implies that the older one was aborted, and a
        member that changes its group cancels the encoding for its previous group.
        """
        work = self._tasks.get(job.name)
        if work is not None and work.token == token and checkpoint < work.checkpoint:
            raise TryAgain(f"parity encoding of step {checkpoint.step} was aborted: a newer step is being encoded.")
        if (
            work is None
            or (work.token, work.checkpoint) != (token, checkpoint)
            or (work.has_left and node == self._context.node)
            or work.requests.get(node, request).group != request.group
        ):
            old, work = work, _EncodeTask(token, checkpoint, self._context.clock())
            self._tasks[job.name] = work
            if old is not None and (old.token, old.checkpoint) == (token, checkpoint):
                work.requests.update(old.requests)
            if old is not None and old.task is not None:
                old.task.cancel()
                await asyncio.wait({old.task})
        work.requests[node] = request
        return work

    async def _admit_and_encode(self, job: LocalJob, group: tuple[str, ...], work: _EncodeTask) -> None:
        others = [work.requests[node] for node in group if node != self._context.node]
        largest = max(sum(shard.image_length for shard in request.shards) for request in others)
        await admit_parity(job, work.checkpoint, largest // len(others))
        purpose = job.machine.leftovers.parity_purpose(job.parity, group)
        await allocate(self._context, job, lambda: self._encode(job, group, work), purpose)

    async def _encode(self, job: LocalJob, group: tuple[str, ...], work: _EncodeTask) -> None:
        """Fetch the pieces assigned to this node and XOR them into a buffer."""
        context, started_ns = self._context, time.monotonic_ns()
        position = group.index(context.node)
        # rotate, so that at equal speeds each member sends to one other at a time
        others = [*group[position + 1 :], *group[:position]]
        shards_by_node = {node: work.requests[node].shards for node in others}
        stop = threading.Event()
        index = job.parity.reserve_buffer()
        parity: ParityBlock | None = None

        async def run(calls: Iterable[Callable[[], T]]) -> list[T]:
            pool = context.workers.replicate
            return await run_transfers(context, [partial(run_until_stopped, pool, call, stop) for call in calls])

        def on_allocated(nbytes: int) -> None:
            if stop.is_set() or context.workers.cancel.is_set():
                raise Degraded(f"the parity of step {work.checkpoint.step} was canceled.")
            work.allocated += nbytes

        def add(node: str, chunks: ChunkRun) -> None:
            shard = next(one.shard for one in found[node] if one.shard.rank == chunks.rank)
            transfer = ShardTransfer(context, job.name, node, shard, background=True, stop=stop)
            transfer.receive(
                transfer.request_offer(),
                lambda chunk, start: accumulator.add(chunk, start + chunks.piece_offset - chunks.start),
                range(chunks.first, chunks.end),
                progress=lambda done: work.fetched.update({chunks.rank: done}),
                limiter=context.transfer_throttle(),
            )

        try:
            found = {
                node: tuple(await run(partial(_fetch_chunk_list, context, job, node, shard, stop) for shard in shards))
                for node, shards in shards_by_node.items()
            }
            block = ParityBlock(group, context.node, found, work.token.epoch)
            threads = context.workers.background_threads
            (accumulator,) = await run([lambda: job.parity.prepare_buffer(index, block.length, threads, on_allocated)])
            for node in others:  # The members' pieces overlap in the buffer, but the shards within a piece do not.
                nbytes = sum(chunks.length for chunks in block.pieces[node])
                began = context.clock()
                work.source = node
                accumulator.begin(nbytes)
                await run(partial(add, node, chunks) for chunks in block.pieces[node])
                if node == others[0]:
                    scaled = Transfer(nbytes * len(others), (context.clock() - began) * len(others))
                    job.replicas.placement.sent = {work.checkpoint: scaled}
            work.source = ""
            accumulator.end()
            await run([partial(job.parity.finish, index, block)])
            parity = block
            job.spans.add("parity", started_ns, step=block.checkpoint.step, bytes=sum(work.fetched.values()))
        except NoRoom as error:  # all members see this error, so name the node that is out of memory
            text = f"node {self._context.node} cannot store parity: {error.message}"
            raise NoRoom(text, hint=error.hint, missing=error.missing) from error
        except OSError as error:
            raise Degraded(f"node {self._context.node} cannot store parity: {error.strerror}.") from error
        finally:
            if not job.closed:
                job.parity.release_buffer(index, parity)


def _fetch_chunk_list(
    context: DaemonContext, job: LocalJob, node: str, shard: ShardMetadata, stop: threading.Event
) -> ChunkedShard:
    """Return the chunk lengths and digests of a shard on another node. Blocks. Raises as `ShardTransfer`."""
    transfer = ShardTransfer(context, job.name, node, shard, background=True, stop=stop)
    offer = transfer.request_offer()
    transfer.decline(offer)
    return ChunkedShard(replace(shard, digests=offer.digests), tuple(offer.lengths))
