"""Protection of this node's shards with parity stored on the other members of its group."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgpack

from baftd.checkpoint.model.records import replicated_record
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.redundancy.placement import PlacementCandidate, assign_parity_groups
from baftd.daemon.replication.replicator import MEMBERSHIP_TTL, Replicator, poll_until_done
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Degraded, TryAgain
from baftd.wire.messages.nodes import EncodeParityRequest

__all__ = ["ParityReplicator"]

RETRY_DELAY = 0.5
"""Seconds before members that disagreed on their parity group try again."""


class ParityReplicator(Replicator):
    """The replicator for `redundancy = "parity"`."""

    async def _place_replicas(self, command: StartReplication) -> tuple[tuple[str, ...], str]:
        """Have the group store parity of all shards, and return the other members. Raises `Degraded` on failure."""
        try:
            return await self._encode(command), ""
        except BaftError:
            self._membership = None  # a member may have left
            raise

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
            group = next(one for one in assign_parity_groups(seats, settings.parity_group) if context.node in one)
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
