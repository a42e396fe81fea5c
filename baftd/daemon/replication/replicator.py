"""Having other nodes keep copies of this node's shards, of the step that the coordinator names."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import overload

import msgpack
from msgspec.structs import replace as replace_fields

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.checkpoint.model.metadata import copied_record
from baftd.checkpoint.node.commands import StartCopies
from baftd.checkpoint.redundancy.placement import Seat, keepers
from baftd.daemon.job.local_job import JobOnNode
from baftd.daemon.runtime.context import Context
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots.replica_store import LIGHT
from baftd.errors import BaftError, Degraded, ProtocolError, Unreachable
from baftd.wire.messages.nodes import Encode, Keep, KeeperReply, KeeperRequest, Kept, Portion, Rebuild

__all__ = ["Protector", "ask_until_done", "keep_message"]

ASK_WITHIN = 10.0
"""Seconds for an answer; it comes after some seconds, whatever is still under way."""
ASK_AGAIN = 1.0
"""The same for a node that has not said last time whether it takes part, where others have: each copy waits for it."""
SILENT = 15.0
"""Seconds without another byte after which a node does nothing more."""
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 600.0
"""Seconds until copies of small state are tried again where they have failed, at first and at most."""
LOOK_AGAIN = 10.0
"""Seconds for which it is believed who takes part, and until it is tried again where it has failed twice."""


class Protector:
    """Of one job on this node."""

    def __init__(self, context: Context, job: JobOnNode) -> None:
        self._context = context
        self._job = job
        self._task: asyncio.Task[None] | None = None
        self._seats: tuple[Token, float, list[Seat], list[str]] | None = None
        """Of which start, since when, who takes part, and who has not said."""
        self.keepers: tuple[str, ...] = ()
        """The nodes that hold the newest copies; those are asked first."""
        self.problem = ""
        """Why there are none, or fewer than wanted."""
        self._moved = 0
        """Bytes that the copies of this step have taken so far."""
        self._paused = 0.0
        """Seconds until it was tried again after it had failed last."""

    def start(self, order: StartCopies) -> None:
        """Carry the order out; the one before ends."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if order.checkpoint is not None:
            work = self._protect(order.checkpoint, order)
            self._task = self._context.tasks.start(work, f"copies of {self._job.name}")

    def close(self) -> None:
        """Ask for nothing more."""
        if self._task is not None:
            self._task.cancel()

    async def _protect(self, checkpoint: CheckpointId, order: StartCopies) -> None:
        job, shards = self._job, order.shards
        self._moved = 0
        try:
            self.keepers, problem = await self._place(order)
        except Exception as error:  # whatever it is: all nodes wait until this one has copies or gives the step up
            if not self.problem:
                say = job.log.warning if self._context.settings.redundancy != "none" else job.log.debug
                say("no_copies", step=checkpoint.step, why=str(error))
            pause, self.problem, self.keepers = self._pause(), str(error), ()
            why = error.message if isinstance(error, BaftError) else self.problem
            job.apply(job.core.copy_failed(shards[0].rank, checkpoint, why[:4000], pause))
            if not isinstance(error, BaftError | OSError):
                raise
            return
        self._paused = 0.0
        if problem != self.problem:
            job.log.info("copies", step=checkpoint.step, on=self.keepers, missing=problem or None)
            self.problem = problem
        place = {"nodes": list(self.keepers), "light": self._moved <= LIGHT * len(shards)}
        for shard in shards:
            job.apply(job.core.copied(shard.rank, checkpoint, place))

    def _pause(self) -> float:
        """Seconds until another step is tried, after one has failed: the first time the next one is."""
        if self._context.settings.redundancy == "none":
            return self._longer_pause()
        return LOOK_AGAIN if self.problem else 0.0

    def _longer_pause(self) -> float:
        """The same where only small state is wanted: most often no node holds the same tensors, which stays so for as
        long as the job trains."""
        self._paused = min(max(2 * self._paused, FIRST_PAUSE), LONGEST_PAUSE)
        return self._paused

    async def _place(self, order: StartCopies) -> tuple[tuple[str, ...], str]:
        """Have as many nodes as wanted keep all shards: which, and why not more. Raises `Degraded` where none does."""
        wanted = self._context.settings.copies
        seats, silent = await self._find(order)
        own = Seat(self._context.node, self._context.settings.domain)
        nodes = keepers(own, seats, wanted)
        nodes = (*(node for node in self.keepers if node in nodes), *(n for n in nodes if n not in self.keepers))
        found: list[str] = []
        problems: list[str] = []
        while nodes and len(found) < wanted:
            asked, nodes = nodes[: wanted - len(found)], nodes[wanted - len(found) :]
            answers = await asyncio.gather(*(self._keep(node, order) for node in asked), return_exceptions=True)
            for node, answer in zip(asked, answers, strict=True):
                if answer is None:
                    found.append(node)
                elif isinstance(answer, BaftError):
                    problems.append(f"{node}: {answer.message}")
                else:
                    raise answer
        problems += [f"{node} does not answer" for node in silent]
        why = "; ".join(problems[:4]) or "no other node takes part in the job"
        if not found:
            self._seats = None  # somebody else may answer by now
            raise Degraded(f"node {self._context.node} has no copies of its shards on other nodes: {why}")
        return tuple(found), f"{len(found)} of {wanted} copies: {why}" if len(found) < wanted else ""

    async def _keep(self, node: str, order: StartCopies) -> None:
        """Have one node keep copies. Raises as `ask_until_done`."""
        context = self._context
        message = keep_message(context, context.node, self._job.name, order)
        begun = time.monotonic_ns()
        reply = await ask_until_done(context, node, message)
        self._moved += reply.fetched
        self._job.counters.add("copy_bytes_sent", reply.fetched)
        self._job.spans.add("copy", begun, step=order.shards[0].step, bytes=reply.fetched)

    # ------------------------------------------------------------------ who takes part

    def _least_alike(self, chunks: int) -> int:
        """How many of `chunks` sampled ones a node must hold itself to keep copies."""
        return {"replicas": min(1, chunks), "none": chunks}.get(self._context.settings.redundancy, 0)

    async def _find(self, order: StartCopies) -> tuple[list[Seat], list[str]]:
        """The other nodes of this start, and how much of the shards they hold themselves; and live ones that have not
        answered: they may take part as well."""
        shards, token, clock, copies = order.shards, order.token, self._context.clock, self._job.copies
        before: list[str] = []
        if self._seats is not None and self._seats[0] == token:
            _, since, seats, before = self._seats
            if clock() - since < LOOK_AGAIN:
                return seats, before
        leases = [lease for lease in await self._context.coordinator.nodes() if lease.alive]
        message = KeeperRequest(
            node=self._context.node,
            job=self._job.name,
            token=wire_token(token),
            step=shards[0].step,
            chunks=await self._context.workers.urgent(copies.sample, copies.own(shards[0].checkpoint)),
        )
        others = [lease.facts for lease in leases if lease.facts.name != self._context.node]
        patience = [ASK_AGAIN if facts.name in before else ASK_WITHIN for facts in others]
        answers = await asyncio.gather(
            *(self._context.ask(one.name, message, timeout=wait) for one, wait in zip(others, patience, strict=True)),
            return_exceptions=True,
        )
        least = self._least_alike(len(message.chunks))
        seats = [
            Seat(facts.name, facts.domain, answer.alike)
            for facts, answer in zip(others, answers, strict=True)
            if isinstance(answer, KeeperReply) and answer.takes_part and answer.alike >= least
        ]
        if least and not seats and any(isinstance(one, KeeperReply) and one.takes_part for one in answers):
            raise Degraded(f"node {self._context.node} has no copies: no other node holds the same tensors.")
        failed = (isinstance(answer, BaseException) for answer in answers)
        silent = [facts.name for facts, gone in zip(others, failed, strict=True) if gone]
        self._seats = (token, clock(), seats, silent) if seats or not silent else None
        return seats, silent


def keep_message(context: Context, node: str, job: str, order: StartCopies) -> Keep:
    """What a node is asked to keep of the shards that lie on `node`."""
    return Keep(
        node=node,
        job=job,
        token=wire_token(order.token),
        shards=msgpack.packb([replace(shard, digests=b"").to_record() for shard in order.shards]),
        whole=context.settings.redundancy == "peer" and not order.light,
        light=order.light,
        safe=copied_record(order.safe),
    )


@overload
async def ask_until_done(context: Context, node: str, message: Keep | Encode) -> Kept: ...


@overload
async def ask_until_done(context: Context, node: str, message: Rebuild) -> Kept | Portion: ...


async def ask_until_done(context: Context, node: str, message: Keep | Encode | Rebuild) -> Kept | Portion:
    """Say it again until it is done, or cannot be. Raises what the node answers, `Unreachable` when no more bytes
    move."""
    moved, fetched = context.clock(), 0
    while True:
        reply = await context.ask(node, message, timeout=ASK_WITHIN)
        if isinstance(reply, Portion) and isinstance(message, Rebuild):
            return reply
        if not isinstance(reply, Kept):
            kinds = f"{type(message).__name__} with {type(reply).__name__}"
            raise ProtocolError(f"node {node} answered {kinds}.", field="type")
        if reply.fetched > fetched:
            moved, fetched = context.clock(), reply.fetched
        if reply.complete or reply.away:
            return replace_fields(reply, fetched=fetched)  # all may have come since it was asked last
        if context.clock() - moved >= SILENT:
            raise Unreachable(f"node {node} has fetched nothing for {SILENT:g} s, and was to keep or rebuild shards.")
