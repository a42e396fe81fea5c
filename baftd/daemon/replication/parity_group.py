"""Protection of this node's shards with parity stored on the other members of its group."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgpack

from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy._replica_budget import Priority
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.replication._bypass import LinkFailure
from baftd.daemon.replication._census import MEMBERSHIP_TTL
from baftd.daemon.replication.replicator import Replicator, poll_until_done
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.display import format_bytes
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain, Unreachable
from baftd.wire.messages.nodes.replication import EncodeParityRequest

__all__ = ["ParityReplicator"]

RETRY_DELAY = 0.5
"""Seconds before members that disagreed on their parity group try again."""


class _Disagreement(Degraded):
    """The members of a group keep proposing different ones."""


class ParityReplicator(Replicator):
    """The replicator for `redundancy = "parity"`."""

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Have the group store parity of all shards, and return the other members. Raises `Degraded` on failure."""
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
            requests = [asyncio.ensure_future(poll_until_done(context, node, message)) for node in group]
            try:
                await asyncio.gather(*requests)
                self._bytes_sent = sum(shard.image_length for shard in shards)
                return tuple(node for node in group if node != context.node)
            except TryAgain as error:
                if context.clock() >= until:
                    raise _Disagreement(f"nodes do not agree on a parity group: {error.message}") from error
                self._has_failed = True
            finally:
                for task in requests:
                    task.cancel()
                await asyncio.wait(requests)
            await asyncio.sleep(RETRY_DELAY)
