"""Replication of this node's shards to other nodes, for the step that the coordinator selects."""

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
"""Seconds to wait for a reply. Peers reply within a few seconds even while a transfer is running."""
ASK_AGAIN = 1.0
"""A shorter timeout for a node that missed the last membership query, because every replication waits for it."""
SILENT = 15.0
"""Seconds without progress after which a peer is considered stalled."""
FIRST_PAUSE, LONGEST_PAUSE = 1.0, 600.0
"""Bounds in seconds of the backoff after a failed replication of auxiliary state."""
LOOK_AGAIN = 10.0
"""Seconds for which the list of participating nodes is cached. Also the backoff after two consecutive failures."""


class Protector:
    """Replicates the shards of one job on this node."""

    def __init__(self, context: Context, job: JobOnNode) -> None:
        self._context = context
        self._job = job
        self._task: asyncio.Task[None] | None = None
        self._seats: tuple[Token, float, list[Seat], list[str]] | None = None
        """Cached (token, query time, participating nodes, unresponsive nodes)."""
        self.keepers: tuple[str, ...] = ()
        """The nodes that hold the newest replicas. They are tried first."""
        self.problem = ""
        """Why there are fewer replicas than configured; empty if there are enough."""
        self._moved = 0
        """Bytes transferred so far for the current step."""
        self._paused = 0.0
        """The current backoff, in seconds."""

    def start(self, order: StartCopies) -> None:
        """Cancel the running replication and start the one that `command` asks for."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if order.checkpoint is not None:
            work = self._protect(order.checkpoint, order)
            self._task = self._context.tasks.start(work, f"copies of {self._job.name}")

    def close(self) -> None:
        """Cancel the running replication."""
        if self._task is not None:
            self._task.cancel()

    async def _protect(self, checkpoint: CheckpointId, order: StartCopies) -> None:
        job, shards = self._job, order.shards
        self._moved = 0
        try:
            self.keepers, problem = await self._place(order)
        except Exception as error:  # report every error: all nodes wait until this one succeeds or aborts the step
            if not self.problem:
                log = job.log.warning if self._context.settings.redundancy != "none" else job.log.debug
                log("no_copies", step=checkpoint.step, why=str(error))
            pause, self.problem, self.keepers = self._pause(), str(error), ()
            reason = error.message if isinstance(error, BaftError) else self.problem
            job.apply(job.core.copy_failed(shards[0].rank, checkpoint, reason[:4000], pause))
            if not isinstance(error, BaftError | OSError):
                raise
            return
        self._paused = 0.0
        if problem != self.problem:
            job.log.info("copies", step=checkpoint.step, on=self.keepers, missing=problem or None)
            self.problem = problem
        location = {"nodes": list(self.keepers), "light": self._moved <= LIGHT * len(shards)}
        for shard in shards:
            job.apply(job.core.copied(shard.rank, checkpoint, location))

    def _pause(self) -> float:
        """Return the seconds to wait after a failure. After the first failure, the next step is tried immediately."""
        if self._context.settings.redundancy == "none":
            return self._longer_pause()
        return LOOK_AGAIN if self.problem else 0.0

    def _longer_pause(self) -> float:
        """Double the backoff for auxiliary-state replication and return it.

        The usual cause is that no other node holds the same tensors, which rarely changes while the job trains.
        """
        self._paused = min(max(2 * self._paused, FIRST_PAUSE), LONGEST_PAUSE)
        return self._paused

    async def _place(self, order: StartCopies) -> tuple[tuple[str, ...], str]:
        """Replicate all shards to the configured number of nodes.

        Return the nodes that succeeded and, if they are too few, the reason. Raises `Degraded` if none succeeded.
        """
        wanted = self._context.settings.copies
        participants, unresponsive = await self._find(order)
        own = Seat(self._context.node, self._context.settings.domain)
        nodes = keepers(own, participants, wanted)
        nodes = (*(node for node in self.keepers if node in nodes), *(n for n in nodes if n not in self.keepers))
        succeeded: list[str] = []
        problems: list[str] = []
        while nodes and len(succeeded) < wanted:
            batch, nodes = nodes[: wanted - len(succeeded)], nodes[wanted - len(succeeded) :]
            answers = await asyncio.gather(*(self._keep(node, order) for node in batch), return_exceptions=True)
            for node, answer in zip(batch, answers, strict=True):
                if answer is None:
                    succeeded.append(node)
                elif isinstance(answer, BaftError):
                    problems.append(f"{node}: {answer.message}")
                else:
                    raise answer
        problems += [f"{node} is not responding" for node in unresponsive]
        reason = "; ".join(problems[:4]) or "no other node takes part in the job"
        if not succeeded:
            self._seats = None  # another node may be responding by now
            raise Degraded(f"node {self._context.node} has no replicas of its shards on other nodes: {reason}")
        return tuple(succeeded), f"{len(succeeded)} of {wanted} replicas: {reason}" if len(succeeded) < wanted else ""

    async def _keep(self, node: str, order: StartCopies) -> None:
        """Replicate to one node. Raises as `poll_until_done`."""
        context = self._context
        message = keep_message(context, context.node, self._job.name, order)
        started_ns = time.monotonic_ns()
        reply = await ask_until_done(context, node, message)
        self._moved += reply.fetched
        self._job.counters.add("copy_bytes_sent", reply.fetched)
        self._job.spans.add("copy", started_ns, step=order.shards[0].step, bytes=reply.fetched)

    # ------------------------------------------------------------------ membership

    def _least_alike(self, chunks: int) -> int:
        """Return how many of `chunks` sampled chunks a node must already hold to qualify as a replica holder."""
        return {"replicas": min(1, chunks), "none": chunks}.get(self._context.settings.redundancy, 0)

    async def _find(self, order: StartCopies) -> tuple[list[Seat], list[str]]:
        """Return the attempt's other nodes, with how much of the shards each holds, and the unresponsive live nodes.

        Unresponsive nodes may also be participating.
        """
        shards, token, clock, replicas = order.shards, order.token, self._context.clock, self._job.copies
        previously_unresponsive: list[str] = []
        if self._seats is not None and self._seats[0] == token:
            _, since, participants, previously_unresponsive = self._seats
            if clock() - since < LOOK_AGAIN:
                return participants, previously_unresponsive
        leases = [lease for lease in await self._context.coordinator.nodes() if lease.alive]
        message = KeeperRequest(
            node=self._context.node,
            job=self._job.name,
            token=wire_token(token),
            step=shards[0].step,
            chunks=await self._context.workers.urgent(replicas.sample, replicas.own(shards[0].checkpoint)),
        )
        others = [lease.facts for lease in leases if lease.facts.name != self._context.node]
        timeouts = [ASK_AGAIN if peer.name in previously_unresponsive else ASK_WITHIN for peer in others]
        answers = await asyncio.gather(
            *(self._context.ask(one.name, message, timeout=wait) for one, wait in zip(others, timeouts, strict=True)),
            return_exceptions=True,
        )
        min_shared = self._least_alike(len(message.chunks))
        participants = [
            Seat(peer.name, peer.domain, answer.alike)
            for peer, answer in zip(others, answers, strict=True)
            if isinstance(answer, KeeperReply) and answer.takes_part and answer.alike >= min_shared
        ]
        if min_shared and not participants and any(isinstance(one, KeeperReply) and one.takes_part for one in answers):
            raise Degraded(f"node {self._context.node} has no replicas: no other node holds the same tensors.")
        failed = (isinstance(answer, BaseException) for answer in answers)
        unresponsive = [peer.name for peer, has_failed in zip(others, failed, strict=True) if has_failed]
        self._seats = (token, clock(), participants, unresponsive) if participants or not unresponsive else None
        return participants, unresponsive


def keep_message(context: Context, node: str, job: str, order: StartCopies) -> Keep:
    """Build the request that asks a peer to replicate the shards on `node`."""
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
    """Repeat a request until it completes or fails. Raises the remote error, or `Unreachable` if progress stops."""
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
            return replace_fields(reply, fetched=fetched)  # the final reply may carry no byte count
        if context.clock() - moved >= SILENT:
            raise Unreachable(
                f"node {node} has made no progress for {SILENT:g} s while replicating or reconstructing shards."
            )
