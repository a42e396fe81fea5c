"""Making parity with the other members of a group: the answer to `Encode`."""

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
"""Seconds within which all members of a group must have named it, once one has."""


@dataclass
class _Said:
    """What a member has said last."""

    group: tuple[str, ...]
    shards: Sequence[ShardFacts]


@dataclass
class _Work:
    """Parity of one step: who has said what, and the work once all have said the same."""

    token: Token
    """Of the start that asks."""
    checkpoint: CheckpointId
    since: float
    said: dict[str, _Said] = field(default_factory=dict)
    agreed: asyncio.Event = field(default_factory=asyncio.Event)
    task: asyncio.Task[None] | None = None
    fetched: int = 0

    def check(self, node: str, group: tuple[str, ...]) -> None:
        """Raise `TryAgain` where a member of the group that `node` names has named another one."""
        for other in group:
            if other in self.said and self.said[other].group != group:
                raise TryAgain(
                    f"node {node} names {', '.join(group)} as parity group of step {self.checkpoint.step}, and node "
                    f"{other} {', '.join(self.said[other].group)}."
                )


class Encoder:
    """Makes this node's part of its group's parity."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._works: dict[str, _Work] = {}

    async def encode(self, job: JobOnNode, message: Encode) -> Kept:
        """Take down what a member says. Make the parity when all agree, and say how far that is. Raises what went
        wrong, to all members; `TryAgain` where they name different groups.

        A node is in one group for each step of a start: members of the first may count on what it has made for them.
        What the start began from is protected anew, beside the parity that an earlier start had made of it: nodes of
        those groups may be gone, and their ranks may lie elsewhere. That parity counts until all groups have the new
        one, and then the next step is written over it (`baftd.checkpoint.redundancy.parity.counting`)."""
        context, node, group = self._context, message.node, tuple(message.group)
        shards = await wanted_shards(context, job, message)
        checkpoint = shards[0].checkpoint
        if not {node, context.node} <= set(group) or len(set(group)) != len(group) or len(group) < 2:
            raise ProtocolError(f"{', '.join(group)}: no parity group of {node} and {context.node}", field="group")
        made = job.parity.made(checkpoint, message.token.epoch)
        if made is not None:
            if made.group != group:
                who = ", ".join(made.group)
                raise Degraded(f"node {context.node} has made parity of step {checkpoint.step} for {who} already.")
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
                who = ", ".join(missing)
                raise Degraded(f"{who} did not take part in the parity of step {checkpoint.step}.") from None
            return Kept()
        work.check(node, group)  # others may have agreed on another group meanwhile, this node with them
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
        """That of this checkpoint, with what `node` says. One at a time: whoever names a newer one has been told that
        the other was given up. Who names another group than before ends what was made for that."""
        work = self._works.get(job.name)
        if work is not None and work.token == token and checkpoint < work.checkpoint:
            raise TryAgain(f"the parity of step {checkpoint.step} was given up: a newer step is protected.")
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
        """Fetch the pieces that are for this node, and fold them into a place."""
        at = group.index(self._context.node)
        others = [*group[at + 1 :], *group[:at]]  # so each member sends to one other at a time, if all are as fast
        said = {node: work.said[node].shards for node in others}
        stop = threading.Event()
        place = job.parity.begin()
        parity: Parity | None = None

        def run() -> Parity:
            begun = time.monotonic_ns()
            found = {
                node: tuple(describe(self._context, job, node, shard, stop) for shard in shards)
                for node, shards in said.items()
            }
            made = Parity(group, self._context.node, found, work.token.epoch)
            self._fold(job, made, place, stop, work)
            job.spans.add("parity", begun, step=made.checkpoint.step, bytes=work.fetched)
            return made

        try:
            parity = await run_to_end(self._context.workers.copying, run, stop)
        except NoRoom as error:  # told to all members: whose memory it is must stand there
            text = f"node {self._context.node} cannot keep parity: {error.message}"
            raise NoRoom(text, hint=error.hint, missing=error.missing) from error
        except OSError as error:
            raise Degraded(f"node {self._context.node} cannot keep parity: {error.strerror}.") from error
        finally:
            if not job.closed:
                job.parity.end(place, parity)

    def _fold(self, job: JobOnNode, parity: Parity, place: int, stop: threading.Event, work: _Work) -> None:
        """One piece after the other, in the order of `parity.shards`. Blocks."""
        fold = job.parity.fold(place, parity.length)
        for node in parity.shards:
            runs = parity.pieces[node]
            fold.begin(sum(run.length for run in runs))
            for run in runs:
                held = next(one for one in parity.shards[node] if one.shard.rank == run.rank)
                before, shift = work.fetched, run.at - run.start

                def take(chunk: memoryview, start: int, shift: int = shift) -> None:
                    fold.add(chunk, start + shift)

                def progress(done: int, before: int = before) -> None:
                    work.fetched = before + done

                transfer = Transfer(self._context, job.name, node, held.shard, yields=True)
                transfer.stop = stop
                here = without(run.first, run.end, held)
                transfer.bring(transfer.ask(), take, here=here, progress=progress, limiter=self._context.yielding())
        fold.end()
        job.parity.finish(place, parity)


def describe(context: Context, job: JobOnNode, node: str, shard: ShardFacts, stop: threading.Event) -> Chunked:
    """The chunks of a shard on another node. Blocks. Raises as `Transfer`."""
    transfer = Transfer(context, job.name, node, shard, yields=True)
    transfer.stop = stop
    offer = transfer.ask()
    transfer.decline(offer)
    return Chunked(replace(shard, digests=offer.digests), tuple(offer.lengths))


def without(first: int, end: int, held: Chunked) -> frozenset[int]:
    """Numbers of all chunks but `first` to `end` - 1."""
    return frozenset(range(len(held.lengths))) - frozenset(range(first, end))
