"""Protection of this node's shards with parity stored on the other members of its group."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgpack

from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy._replica_budget import Priority
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups
from baftd.checkpoint.redundancy.replica_buffers import NUM_BUFFERS
from baftd.daemon.replication.replicator import MEMBERSHIP_TTL, REQUEST_TIMEOUT, Replicator, poll_until_done
from baftd.daemon.runtime._fanout import ask_node
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.display import format_bytes
from baftd.errors import BaftError, Degraded, NoRoom, TryAgain
from baftd.wire.messages.nodes import EncodeParityRequest, ReplicaProbeReply, ReplicaProbeRequest

__all__ = ["ParityReplicator"]

RETRY_DELAY = 0.5
"""Seconds before members that disagreed on their parity group try again."""


class ParityReplicator(Replicator):
    """The replicator for `redundancy = "parity"`."""

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Have the group store parity of all shards, and return the other members. Raises `Degraded` on failure."""
        try:
            return await self._encode(command), ""
        except BaftError as error:
            self._membership = None  # a member may have left
            if isinstance(error, NoRoom) and command.shards[0].token == command.token:
                self._job.machine.leftovers.budget.on_allocation_failed(self._context.clock())
            raise

    async def _choose_group(self, seats: list[PlacementCandidate], command: StartReplication) -> tuple[str, ...]:
        """Return this node's group. Groups shrink to cover the loss of a domain if all nodes have the memory."""
        context, job, shard = self._context, self._job, command.shards[0]
        groups = assign_parity_groups(seats, context.settings.parity_group, legacy=self._is_legacy)
        smaller = assign_parity_groups(seats, context.settings.parity_group, shrink=True)
        self._exposure.refusal = None
        if len(smaller) > len(groups) and not self._is_legacy:
            token = wire_token(command.token)
            probe = ReplicaProbeRequest(node=context.node, job=job.name, token=token, step=shard.step, measure=True)
            own = await ask_node(context, context.node, probe, ReplicaProbeReply, REQUEST_TIMEOUT)
            replies = self._replies | {context.node: own}
            needed = {
                node: max(replies[other].shard_bytes for other in group if other != node) // (len(group) - 1)
                for group in smaller
                for node in group
            }
            missing, fullest = max((nbytes - replies[node].capacity, node) for node, nbytes in needed.items())
            if missing > 0:
                size = format_bytes(NUM_BUFFERS * missing, rounding="up")
                self._exposure.refusal = NoRoom(f"{fullest} needs up to {size} more memory for a smaller parity group.")
            else:
                groups, budget = smaller, job.machine.leftovers.budget
                budget.claim(context.node, needed[context.node], Priority.DISTANT, shard.checkpoint)
        return next(group for group in groups if context.node in group)

    async def _encode(self, command: StartReplication) -> tuple[str, ...]:
        """Request encoding from all members, refreshing the membership while they disagree on the group."""
        context, settings, shards = self._context, self._context.settings, command.shards
        packed = msgpack.packb([replace(shard, digests=b"").to_record() for shard in shards])
        until = context.clock() + MEMBERSHIP_TTL
        while True:
            others, _ = await self._find_participants(command)
            seats = [PlacementCandidate(context.node, settings.domain), *others]
            if len(seats) == 1:
                raise Degraded(f"node {context.node} has no parity group: no other node takes part in the job.")
            group = await self._choose_group(seats, command)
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
                    raise Degraded(f"nodes do not agree on a parity group: {error.message}") from error
                self._membership = None
            finally:
                for task in requests:
                    task.cancel()
                await asyncio.wait(requests)
            await asyncio.sleep(RETRY_DELAY)
