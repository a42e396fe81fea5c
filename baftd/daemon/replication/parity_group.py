"""Protection of this node's shards with parity stored on the other members of its group.

A member whose link is slow delays its whole group. It asks the delegate for groups without it, and aborts the round,
since some parity may already be complete. It is then left out (`bypass.py`) until the delegate seats it again.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from math import inf

import msgpack
from msgspec.structs import replace as replace_fields

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.replica_budget import Priority
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.checkpoint.redundancy.slow_member import EncoderProgress, SlowMemberSearch
from baftd.checkpoint.redundancy.transfer_pace import WINDOW_SECONDS
from baftd.daemon.replication.bypass import RETRY_SECONDS, LinkFailure
from baftd.daemon.replication.census import MEMBERSHIP_TTL, REQUEST_TIMEOUT, describe_unresponsive
from baftd.daemon.replication.replicator import Replicator, poll_until_done
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, Unreachable
from baftd.text.display import format_bytes
from baftd.wire.messages.nodes.replication import EncodeParityRequest, ReplicateReply

__all__ = ["ParityReplicator"]

RETRY_DELAY = 0.5
"""Seconds before members that disagreed on their parity group try again."""


class _Disagreement(Degraded):
    """The members of a group keep proposing different ones."""


class _SlowMember(LinkFailure):
    """This node's link is what delays the encoding that `request` has asked for."""

    def __init__(self, request: EncodeParityRequest, rate: float) -> None:
        cause = f"the transfers of its parity group ran at only {format_bytes(int(rate))}/s."
        super().__init__(f"node {request.node} has no parity: {cause}", cause, is_slow=True)
        self.request = request


class ParityReplicator(Replicator):
    """The replicator for `redundancy = "parity"`."""

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Have the group store parity of all shards, and return the other members. Raises `Degraded` on failure."""
        self._job.replicas.placement.left_out_until = -inf
        try:
            return await self._encode(command), ""
        except BaftError as error:
            self._has_failed = True  # a member may have left
            if isinstance(error, NoRoom) and command.shards[0].token == command.token:
                self._job.machine.leftovers.budget.on_allocation_failed(self._context.clock())
            # One failure strikes the whole group. The others then regroup without a node that they find unresponsive.
            is_odd_one = bool(self.problem) and not self._assignment.unresponsive and self._has_bystanders()
            if is_odd_one and isinstance(error, Unreachable | _Disagreement):
                raise LinkFailure(error.message, error.message) from error
            raise

    async def _begin_try(self, checkpoint: CheckpointId, command: StartReplication) -> bool:
        """Return True if this node tries in this round. One that has left for its speed does whenever it is seated."""
        is_due = await super()._begin_try(checkpoint, command)
        has_left = bool(self._bypass.reason) and self._job.replicas.placement.left_out_until > -inf
        if not has_left:
            return is_due
        try:
            return bool((await self._assign(command)).group)
        except BaftError:  # It remains left out, and the round needs nothing else from it.
            return False

    async def _leave_round(self, command: StartReplication, error: BaftError) -> None:
        """If this node is too slow, give up its seat, and raise `Degraded` so that the next round has new groups."""
        if not isinstance(error, _SlowMember):
            return
        context = self._context
        self._job.replicas.placement.left_out_until = context.clock() + RETRY_SECONDS
        await self._assign(command, leaves_group=True)
        await context.ask(context.node, replace_fields(error.request, cancel=True), timeout=REQUEST_TIMEOUT)
        self.problem = ""  # The next round needs no backoff.
        raise Degraded(f"node {context.node} leaves its parity group: {error.cause}")

    async def _choose_group(self, command: StartReplication) -> tuple[str, ...]:
        """Return this node's group, and claim the memory for one that has shrunk to cover the loss of a domain."""
        assignment = await self._assign(command)
        self._exposure.refusal = None
        if assignment.shortage is not None:
            fullest, missing = assignment.shortage
            size = format_bytes(NUM_BUFFERS * missing, rounding="up")
            self._exposure.refusal = NoRoom(f"{fullest} needs up to {size} more memory for a smaller parity group.")
        if assignment.claim is not None:
            budget = self._job.machine.leftovers.budget
            budget.claim(self._context.node, assignment.claim, Priority.DISTANT, command.shards[0].checkpoint)
        if not assignment.group and not assignment.peers and assignment.unresponsive:
            cause = "; ".join(describe_unresponsive(assignment))
            message = f"node {self._context.node} has no parity group: {cause}"
            raise LinkFailure(message, cause, has_bystanders=self._has_bystanders())
        if not assignment.group:
            raise Degraded(f"node {self._context.node} has no seat in a parity group.")
        return tuple(assignment.group)

    async def _encode(self, command: StartReplication) -> tuple[str, ...]:
        """Request encoding from all members, refreshing the membership while they disagree on the group."""
        context, shards = self._context, command.shards
        packed = msgpack.packb([replace(shard, digests=b"").to_record() for shard in shards])
        until = context.clock() + MEMBERSHIP_TTL
        while True:
            group = await self._choose_group(command)
            message = EncodeParityRequest(
                node=context.node,
                job=self._job.name,
                token=wire_token(command.token),
                group=list(group),
                shards=packed,
                safe=replicated_record(command.last_replicated),
            )
            try:
                await self._await_members(command, message)
                self._bytes_sent = sum(shard.image_length for shard in shards)
                return tuple(node for node in group if node != context.node)
            except TryAgain as error:
                if context.clock() >= until:
                    raise _Disagreement(f"nodes do not agree on a parity group: {error.message}") from error
                self._has_failed = True
            await asyncio.sleep(RETRY_DELAY)

    async def _await_members(self, command: StartReplication, message: EncodeParityRequest) -> None:
        """Wait until all members have encoded their parity. Raises `_SlowMember`, or as `poll_until_done`."""
        context, group = self._context, message.group
        progress = dict.fromkeys(group, EncoderProgress(0, ""))
        nbytes = sum(shard.image_length for shard in command.shards)
        is_retry = bool(self._bypass.reason)
        search = SlowMemberSearch(
            context.node, group, command.shards[0].step, nbytes, context.clock(), is_retry=is_retry
        )

        async def follow(node: str) -> None:
            async def record(reply: ReplicateReply) -> None:
                progress[node] = EncoderProgress(reply.fetched, reply.source)

            await poll_until_done(context, node, message, record)
            progress[node] = progress[node]._replace(source="")

        requests = [asyncio.ensure_future(follow(node)) for node in group]
        try:
            while True:
                done, pending = await asyncio.wait(
                    requests, timeout=WINDOW_SECONDS, return_when=asyncio.FIRST_EXCEPTION
                )
                await asyncio.gather(*(task for task in requests if task in done))
                if not pending:
                    return
                is_suspect = search.is_suspect(progress, context.clock())
                if is_suspect and await self._should_stop(search.is_outpaced, list(self._peers), command):
                    raise _SlowMember(message, search.rate)
        finally:
            for task in requests:
                task.cancel()
            await asyncio.gather(*requests, return_exceptions=True)
