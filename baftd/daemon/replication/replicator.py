"""Replication of this node's shards to other nodes, for the step that the coordinator selects."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from typing import overload

import msgpack
from msgspec.structs import replace as replace_fields

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.placement import PlacementCandidate, rank_holders
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.runtime._fanout import ask_nodes
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.daemon.slots.replica_store import MAX_AUX_BYTES
from baftd.errors import BaftError, Degraded, ProtocolError, Unreachable
from baftd.wire.messages.nodes import (
    EncodeParityRequest,
    RebuildOffer,
    RebuildRequest,
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)

__all__ = ["Replicator", "poll_until_done", "replication_request"]

REQUEST_TIMEOUT = 10.0
"""Seconds to wait for a reply. Peers reply within a few seconds even while a transfer is running."""
UNRESPONSIVE_NODE_TIMEOUT = 1.0
"""A shorter timeout for a node that missed the last membership query, because every replication waits for it."""
STALL_TIMEOUT = 15.0
"""Seconds without progress after which a peer is considered stalled."""
MIN_BACKOFF, MAX_BACKOFF = 1.0, 600.0
"""Bounds in seconds of the backoff after a failed replication of auxiliary state."""
MEMBERSHIP_TTL = 10.0
"""Seconds for which the list of participating nodes is cached. Also the backoff after two consecutive failures."""


class Replicator:
    """Replicates the shards of one job on this node."""

    def __init__(self, context: DaemonContext, job: LocalJob) -> None:
        self._context = context
        self._job = job
        self._task: asyncio.Task[None] | None = None
        self._membership: tuple[FencingToken, float, list[PlacementCandidate], list[str]] | None = None
        """Cached (token, query time, participating nodes, unresponsive nodes)."""
        self.holders: tuple[str, ...] = ()
        """The nodes that hold the newest replicas. They are tried first."""
        self._placed: CheckpointId | None = None
        """The checkpoint that `holders` have."""
        self.problem = ""
        """Why there are fewer replicas than configured; empty if there are enough."""
        self._bytes_sent = 0
        """Bytes that the holders have stored so far for the current step, whether transferred or reused."""
        self._backoff = 0.0
        """The current backoff, in seconds."""

    def start(self, order: StartReplication) -> None:
        """Cancel the running replication and start the one that `command` asks for."""
        if self._task is not None:
            self._task.cancel()
            self._task = None
        if order.checkpoint is not None:
            work = self._replicate(order.checkpoint, order)
            self._task = self._context.tasks.start(work, f"copies of {self._job.name}")

    def close(self) -> None:
        """Cancel the running replication."""
        if self._task is not None:
            self._task.cancel()

    async def _replicate(self, checkpoint: CheckpointId, command: StartReplication) -> None:
        job, shards = self._job, command.shards
        self._bytes_sent = 0
        if command.last_replicated is None or command.last_replicated.checkpoint != self._placed:
            self.holders = ()  # That round failed elsewhere, perhaps because these nodes were another's only choice.
        try:
            self.holders, problem = await self._place_replicas(command)
        except Exception as error:  # report every error: all nodes wait until this one succeeds or aborts the step
            if not self.problem:
                log = job.log.warning if self._context.settings.redundancy != "none" else job.log.debug
                log("no_copies", step=checkpoint.step, why=str(error))
            pause, self.problem, self.holders = self._retry_delay(), str(error), ()
            reason = error.message if isinstance(error, BaftError) else self.problem
            job.apply(job.machine.copy_failed(shards[0].rank, checkpoint, reason[:4000], pause))
            if not isinstance(error, BaftError | OSError):
                raise
            return
        self._backoff, self._placed = 0.0, checkpoint
        if problem != self.problem:
            job.log.info("copies", step=checkpoint.step, on=self.holders, missing=problem or None)
            self.problem = problem
        location = {"nodes": list(self.holders), "light": self._bytes_sent <= MAX_AUX_BYTES * len(shards)}
        location |= job.planner.replication_schedule()
        for shard in shards:
            job.apply(job.machine.copied(shard.rank, checkpoint, location))

    def _retry_delay(self) -> float:
        """Return the seconds to wait after a failure. After the first failure, the next step is tried immediately."""
        if self._context.settings.redundancy == "none":
            return self._increase_backoff()
        return MEMBERSHIP_TTL if self.problem else 0.0

    def _increase_backoff(self) -> float:
        """Double the backoff for auxiliary-state replication and return it.

        The usual cause is that no other node holds the same tensors, which rarely changes while the job trains.
        """
        self._backoff = min(max(2 * self._backoff, MIN_BACKOFF), MAX_BACKOFF)
        return self._backoff

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Replicate all shards to the configured number of nodes.

        Return the nodes that succeeded and, if they are too few, the reason. Raises `Degraded` if none succeeded.
        """
        wanted = self._context.settings.copies
        participants, unresponsive = await self._find_participants(command)
        own = PlacementCandidate(self._context.node, self._context.settings.domain)
        nodes = rank_holders(own, participants, wanted)
        nodes = (*(node for node in self.holders if node in nodes), *(n for n in nodes if n not in self.holders))
        succeeded: list[str] = []
        problems: list[str] = []
        while nodes and len(succeeded) < wanted:
            batch, nodes = nodes[: wanted - len(succeeded)], nodes[wanted - len(succeeded) :]
            answers = await asyncio.gather(
                *(self._replicate_to(node, command) for node in batch), return_exceptions=True
            )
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
            self._membership = None  # another node may be responding by now
            raise Degraded(f"node {self._context.node} has no replicas of its shards on other nodes: {reason}")
        return tuple(succeeded), f"{len(succeeded)} of {wanted} replicas: {reason}" if len(succeeded) < wanted else ""

    async def _replicate_to(self, node: str, command: StartReplication) -> None:
        """Replicate to one node. Raises as `poll_until_done`."""
        context = self._context
        message = replication_request(context, context.node, self._job.name, command)
        started_ns = time.monotonic_ns()
        reply = await poll_until_done(context, node, message)
        self._bytes_sent += reply.fetched + reply.reused
        self._job.counters.add("copy_bytes_sent", reply.fetched)
        self._job.spans.add("copy", started_ns, step=command.shards[0].step, bytes=reply.fetched)

    # ------------------------------------------------------------------ membership

    def _min_shared_chunks(self, chunks: int) -> int:
        """Return how many of `chunks` sampled chunks a node must already hold to qualify as a replica holder."""
        return {"replicas": min(1, chunks), "none": chunks}.get(self._context.settings.redundancy, 0)

    async def _find_participants(self, command: StartReplication) -> tuple[list[PlacementCandidate], list[str]]:
        """Return the attempt's other nodes, with how much of the shards each holds, and the unresponsive live nodes.

        Unresponsive nodes may also be participating.
        """
        shards, token, clock, replicas = command.shards, command.token, self._context.clock, self._job.replicas
        previously_unresponsive: list[str] = []
        if self._membership is not None and self._membership[0] == token:
            _, since, participants, previously_unresponsive = self._membership
            if clock() - since < MEMBERSHIP_TTL:
                return participants, previously_unresponsive
        leases = [lease for lease in await self._context.coordinator.nodes() if lease.alive]
        message = ReplicaProbeRequest(
            node=self._context.node,
            job=self._job.name,
            token=wire_token(token),
            step=shards[0].step,
            chunks=await self._context.workers.urgent(replicas.sample, replicas.local_shards(shards[0].checkpoint)),
        )
        domains = {lease.info.name: lease.info.domain for lease in leases if lease.info.name != self._context.node}
        slow = [node for node in domains if node in previously_unresponsive]
        rest = [node for node in domains if node not in slow]
        answers = await asyncio.gather(
            ask_nodes(self._context, rest, message, ReplicaProbeReply, REQUEST_TIMEOUT),
            ask_nodes(self._context, slow, message, ReplicaProbeReply, UNRESPONSIVE_NODE_TIMEOUT),
        )
        replies = answers[0].replies | answers[1].replies
        shared = {node: replies[node].alike for node in domains if node in replies and replies[node].takes_part}
        needed = self._min_shared_chunks(len(message.chunks))
        participants = [PlacementCandidate(node, domains[node], n) for node, n in shared.items() if n >= needed]
        if shared and not participants:
            raise Degraded(f"node {self._context.node} has no replicas: no other node holds the same tensors.")
        unresponsive = [node for node in domains if node not in replies]
        self._membership = (token, clock(), participants, unresponsive) if participants or not unresponsive else None
        return participants, unresponsive


def replication_request(context: DaemonContext, node: str, job: str, command: StartReplication) -> ReplicateRequest:
    """Build the request that asks a peer to replicate the shards on `node`."""
    return ReplicateRequest(
        node=node,
        job=job,
        token=wire_token(command.token),
        shards=msgpack.packb([replace(shard, digests=b"").to_record() for shard in command.shards]),
        whole=context.settings.redundancy == "peer" and not command.aux_only,
        light=command.aux_only,
        safe=replicated_record(command.last_replicated),
    )


@overload
async def poll_until_done(
    context: DaemonContext, node: str, message: ReplicateRequest | EncodeParityRequest
) -> ReplicateReply: ...


@overload
async def poll_until_done(
    context: DaemonContext, node: str, message: RebuildRequest
) -> ReplicateReply | RebuildOffer: ...


async def poll_until_done(
    context: DaemonContext, node: str, message: ReplicateRequest | EncodeParityRequest | RebuildRequest
) -> ReplicateReply | RebuildOffer:
    """Repeat a request until it completes or fails. Raises the remote error, or `Unreachable` if progress stops."""
    moved, fetched, reused = context.clock(), 0, 0
    while True:
        reply = await context.ask(node, message, timeout=REQUEST_TIMEOUT)
        if isinstance(reply, RebuildOffer) and isinstance(message, RebuildRequest):
            return reply
        if not isinstance(reply, ReplicateReply):
            kinds = f"{type(message).__name__} with {type(reply).__name__}"
            raise ProtocolError(f"node {node} answered {kinds}.", field="type")
        if reply.fetched + reply.reused > fetched + reused:
            moved, fetched, reused = context.clock(), reply.fetched, reply.reused
            context.workers.progress.record(message.job, "replication")
        if reply.complete or reply.away:
            return replace_fields(reply, fetched=fetched, reused=reused)  # the final reply may carry no byte count
        if context.clock() - moved >= STALL_TIMEOUT:
            raise Unreachable(
                f"node {node} has made no progress for {STALL_TIMEOUT:g} s while replicating or reconstructing shards."
            )
