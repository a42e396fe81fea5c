"""Protection of this node's shards with parity stored on the other members of its group."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgpack

from baftd.checkpoint.model.metadata import copied_record
from baftd.checkpoint.node.commands import StartCopies
from baftd.checkpoint.redundancy.placement import Seat, grouped
from baftd.daemon.replication.replicator import LOOK_AGAIN, Protector, ask_until_done
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.errors import BaftError, Degraded, TryAgain
from baftd.wire.messages.nodes import Encode

__all__ = ["GroupProtector"]

AGREE_AGAIN = 0.5
"""Seconds before members that disagreed on their parity group try again."""


class GroupProtector(Protector):
    """The replicator for `redundancy = "parity"`."""

    async def _place(self, order: StartCopies) -> tuple[tuple[str, ...], str]:
        """Have the group store parity of all shards, and return the other members. Raises `Degraded` on failure."""
        try:
            return await self._encode(order), ""
        except BaftError:
            self._seats = None  # a member may have left
            raise

    async def _encode(self, order: StartCopies) -> tuple[str, ...]:
        """Request encoding from all members, refreshing the membership while they disagree on the group."""
        context, settings, shards = self._context, self._context.settings, order.shards
        packed = msgpack.packb([replace(shard, digests=b"").to_record() for shard in shards])
        until = context.clock() + LOOK_AGAIN
        while True:
            others, _ = await self._find(order)
            seats = [Seat(context.node, settings.domain), *others]
            if len(seats) == 1:
                raise Degraded(f"node {context.node} has no parity group: no other node takes part in the job.")
            group = next(one for one in grouped(seats, settings.parity_group) if context.node in one)
            message = Encode(
                node=context.node,
                job=self._job.name,
                token=wire_token(order.token),
                group=list(group),
                shards=packed,
                safe=copied_record(order.safe),
            )
            requests = [asyncio.ensure_future(ask_until_done(context, node, message)) for node in group]
            try:
                await asyncio.gather(*requests)
                self._moved = sum(shard.image_length for shard in shards)
                return tuple(node for node in group if node != context.node)
            except TryAgain as error:
                if context.clock() >= until:
                    raise Degraded(f"nodes do not agree on a parity group: {error.message}") from error
                self._seats = None
            finally:
                for task in requests:
                    task.cancel()
                await asyncio.wait(requests)
            await asyncio.sleep(AGREE_AGAIN)
