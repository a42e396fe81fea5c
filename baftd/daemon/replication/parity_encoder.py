"""Encoding of parity with the other members of a group, in response to `Encode`."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import ShardFacts
from baftd.checkpoint.redundancy.parity import Chunked, Parity
from baftd.daemon.durable.allocation import allocate
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.replication.receiver import ANSWER_AFTER, wanted_shards
from baftd.daemon.runtime.context import Context, may_go_unheard
from baftd.daemon.runtime.wire_convert import read_token
from baftd.daemon.slots.fetch import Transfer, run_to_end
from baftd.errors import Degraded, NoRoom, ProtocolError, TryAgain
from baftd.wire.messages.nodes import Encode, Kept

__all__ = ["Encoder", "describe", "without"]

SILENT = 10.0
"""Seconds after the first member's request within which all members of the group must send theirs."""


@dataclass
class _Said:
    """The latest request of one group member."""

    group: tuple[str, ...]
    shards: Sequence[ShardFacts]


@dataclass
class _Work:
    """The encoding of one step: the members' requests, and the task that starts once they agree."""

    token: Token
    """Token of the requesting attempt."""
    checkpoint: CheckpointId
    since: float
    said: dict[str, _Said] = field(default_factory=dict)
    agreed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    fetched: int = 0

    def check(self, node: str, group: tuple[str, ...]) -> None:
        """Raise `TryAgain` if a member of the group that `node` proposes has proposed a different group."""
        for other in group:
            if other in self.said and self.said[other].group != group:
                raise TryAgain(
                    f"parity group mismatch at step {self.checkpoint.step}: node {node} proposes {', '.join(group)}, "
                    f"node {other} proposes {', '.join(self.said[other].group)}."
                )


class Encoder:
    """Encodes this node's share of its group's parity."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._works: dict[str, _Work] = {}

    async def encode(self, job: JobOnNode, message: Encode) -> Kept:
        """Record a member's request, encode once all members agree, and report the progress.

        Errors go to all members; `TryAgain` means that they proposed different groups.

        A node belongs to one group per step of an attempt, because that group's members rely on its parity. The
        restored checkpoint is encoded again, since nodes of the earlier attempt's groups may be gone and their ranks
        may have moved. The old parity stays valid until all groups have the new one, and the next step then overwrites
        it (`baftd.checkpoint.redundancy.parity.counting`).
        """
        context, node, group = self._context, message.node, tuple(message.group)
        shards = await wanted_shards(context, job, message)
        checkpoint = shards[0].checkpoint
        if not {node, context.node} <= set(group) or len(set(group)) != len(group) or len(group) < 2:
            raise ProtocolError(
                f"invalid parity group for {node} and {context.node}: {', '.join(group)}", field="group"
            )
        existing = job.parity.made(checkpoint, message.token.epoch)
        if existing is not None:
            if existing.group != group:
                members = ", ".join(existing.group)
                raise Degraded(
                    f"node {context.node} has already encoded parity of step {checkpoint.step} for {members}."
                )
            return Kept(complete=True)
        token = read_token(message.token)
        work = await self._work(job, token, checkpoint, _Said(group, shards), node)
        work.check(node, group)
        if work.said.keys() >= set(group):
            work.agreed.set()
        try:
            await asyncio.wait_for(work.agreed.wait(), ANSWER_AFTER)
        except asyncio.TimeoutError:
            missing = [other for other in group if other not in work.said]
            if context.clock() - work.since >= SILENT:
                members = ", ".join(missing)
                raise Degraded(f"{members} did not take part in the parity of step {checkpoint.step}.") from None
            return Kept()
        work.check(node, group)  # this node may have agreed on another group meanwhile
        if work.task is None:
            work.task = may_go_unheard(allocate(context, job, lambda: self._make(job, group, work), replica=True))
        task = work.task
        await asyncio.wait({task}, timeout=ANSWER_AFTER)
        if task.done():
            if self._works.get(job.name) is work:
                del self._works[job.name]
            if task.cancelled():
                raise TryAgain(f"node {context.node} was asked for the parity of another step.")
            task.result()
        return Kept(complete=task.done(), fetched=work.fetched)

    async def _work(self, job: JobOnNode, token: Token, checkpoint: CheckpointId, said: _Said, node: str) -> _Work:
        """Record the request of `node` and return the checkpoint's encoding task.

        A job has one task at a time. A request for a newer checkpoint implies that the older one was aborted, and a
        member that changes its group cancels the encoding for its previous group.
        """
        work = self._works.get(job.name)
        if work is not None and work.token == token and checkpoint < work.checkpoint:
            raise TryAgain(f"parity encoding of step {checkpoint.step} was aborted: a newer step is being encoded.")
        if (
            work is None
            or (work.token, work.checkpoint) != (token, checkpoint)
            or work.said.get(node, said).group != said.group
        ):
            old, work = work, _Work(token, checkpoint, self._context.clock())
            self._works[job.name] = work
            if old is not None and (old.token, old.checkpoint) == (token, checkpoint):
                work.said.update(old.said)
            if old is not None and old.task is not None:
                old.task.cancel()
                await asyncio.wait({old.task})
        work.said[node] = said
        return work

    async def _make(self, job: JobOnNode, group: tuple[str, ...], work: _Work) -> None:
        """Fetch the pieces assigned to this node and XOR them into a buffer."""
        position = group.index(self._context.node)
        # rotate, so that at equal speeds each member sends to one other at a time
        others = [*group[position + 1 :], *group[:position]]
        shards_by_node = {node: work.said[node].shards for node in others}
        stop = threading.Event()
        index = job.parity.begin()
        parity: Parity | None = None

        def run() -> Parity:
            started_ns = time.monotonic_ns()
            found = {
                node: tuple(describe(self._context, job, node, shard, stop) for shard in shards)
                for node, shards in shards_by_node.items()
            }
            encoded = Parity(group, self._context.node, found, work.token.epoch)
            self._fold(job, encoded, index, stop, work)
            job.spans.add("parity", started_ns, step=encoded.checkpoint.step, bytes=work.fetched)
            return encoded

        try:
            parity = await run_to_end(self._context.workers.copying, run, stop)
        except NoRoom as error:  # all members see this error, so name the node that is out of memory
            text = f"node {self._context.node} cannot store parity: {error.message}"
            raise NoRoom(text, hint=error.hint, missing=error.missing) from error
        except OSError as error:
            raise Degraded(f"node {self._context.node} cannot store parity: {error.strerror}.") from error
        finally:
            if not job.closed:
                job.parity.end(index, parity)

    def _fold(self, job: JobOnNode, parity: Parity, place: int, stop: threading.Event, work: _Work) -> None:
        """XOR the pieces one by one, in the order of `parity.shards`. Blocks."""
        accumulator = job.parity.fold(place, parity.length)
        for node in parity.shards:
            runs = parity.pieces[node]
            accumulator.begin(sum(run.length for run in runs))
            for run in runs:
                held = next(one for one in parity.shards[node] if one.shard.rank == run.rank)
                before, shift = work.fetched, run.at - run.start

                def take(chunk: memoryview, start: int, shift: int = shift) -> None:
                    accumulator.add(chunk, start + shift)

                def progress(done: int, before: int = before) -> None:
                    work.fetched = before + done

                transfer = Transfer(self._context, job.name, node, held.shard, yields=True)
                transfer.stop = stop
                skipped = without(run.first, run.end, held)
                transfer.bring(transfer.ask(), take, here=skipped, progress=progress, limiter=self._context.yielding())
        accumulator.end()
        job.parity.finish(place, parity)


def describe(context: Context, job: JobOnNode, node: str, shard: ShardFacts, stop: threading.Event) -> Chunked:
    """Return the chunk lengths and digests of a shard on another node. Blocks. Raises as `ShardTransfer`."""
    transfer = Transfer(context, job.name, node, shard, yields=True)
    transfer.stop = stop
    offer = transfer.ask()
    transfer.decline(offer)
    return Chunked(replace(shard, digests=offer.digests), tuple(offer.lengths))


def without(first: int, end: int, held: Chunked) -> frozenset[int]:
    """Return the numbers of all chunks outside `range(first, end)`."""
    return frozenset(range(len(held.lengths))) - frozenset(range(first, end))
