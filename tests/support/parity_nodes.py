"""A parity group in one process. Shards move over real sockets; control requests are function calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

import msgpack

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import EpochMetadata, StoredShard
from baftd.checkpoint.node.commands import ReceiveSlot
from baftd.checkpoint.recovery.parity_sources import ParityRebuild, resolve_parity
from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.daemon.recovery.shard_loader import fill_slot
from baftd.daemon.replication.parity_decoder import ParityDecoder
from baftd.daemon.replication.parity_encoder import ParityEncoder
from baftd.daemon.runtime.wire_convert import wire_token
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.replication import EncodeParityRequest, ReplicateReply
from baftd.wire.messages.nodes.transfer import RebuildRequest
from tests.support.bulk_nodes import JOB, FakeControlChannel, Node
from tests.support.images import Slot, default_entries, make_slot

__all__ = ["Group", "parity_group"]


class Group(FakeControlChannel):
    """The nodes and their control channel. A node that is removed from `nodes` is unreachable."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self.directory = directory
        self.slots: dict[str, Slot] = {}
        self._encoders: dict[str, ParityEncoder] = {}
        self.rebuilders: dict[str, ParityDecoder] = {}

    async def add(self, name: str, slot: Slot | None) -> Node:
        """Add a node, with or without a shard."""
        node = Node()
        (self.directory / name).mkdir()
        await node.start(name, self.directory / name, self, slot)
        node.context.handle_peer_request = lambda asking, message: self.request(name, message, timeout=5)
        self._encoders[name], self.rebuilders[name] = ParityEncoder(node.context), ParityDecoder(node.context)
        if slot is not None:
            self.slots[name] = slot
        return node

    async def request(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Answer a request as the daemon of `node` would."""
        if node in self.nodes and isinstance(message, EncodeParityRequest):
            return await self._encoders[node].encode(self.nodes[node].job, message)
        if node in self.nodes and isinstance(message, RebuildRequest):
            return await self.rebuilders[node].decode(self.nodes[node].job, message)
        return await super().request(node, message, timeout=timeout)

    def says(self, node: str, group: Sequence[str]) -> EncodeParityRequest:
        """Return the `Encode` request that `node` sends to all members of `group`."""
        core = self.nodes[node].job.machine
        (held,) = core.inventory().shards
        return EncodeParityRequest(
            node=node,
            job=JOB,
            token=wire_token(core.token or held.shard.token),
            group=list(group),
            shards=msgpack.packb([held.shard.to_record()]),
        )

    def start_again(self) -> None:
        """Open a new epoch that resumes from the shards' step."""
        for node in self.nodes.values():
            head = node.job.machine.history.head
            assert head is not None
            epoch = head.token.epoch + 1
            parent = next(slot.checkpoint for slot in self.slots.values())
            node.job.machine.history.merge([EpochMetadata(FencingToken(epoch, f"{epoch:032x}"), head.world, parent)])

    async def encode(self, group: Sequence[str]) -> list[object]:
        """Have all members request encoding from each other. Return None or the exception for each request."""

        async def until_complete(node: str, other: str) -> object:
            message = self.says(node, group)
            while True:
                reply = await self.request(other, message, timeout=5)
                assert isinstance(reply, ReplicateReply)
                if reply.complete:
                    return None

        return await asyncio.gather(
            *(until_complete(node, other) for node in group for other in group), return_exceptions=True
        )

    def source(self, lost: str) -> StoredShard | None:
        """Return the parity source from which a lost node's shard can be reconstructed, if any."""
        inventories = resolve_parity([node.job.inventory() for node in self.nodes.values()])
        rank = self.slots[lost].rank
        found = [held for one in inventories for held in one.shards if held.shard.rank == rank]
        return next((held for held in found if ParityRebuild.from_source(held.source) is not None), None)

    async def restore(self, lost: str, held: StoredShard, node: Node, *, slot: int = 5) -> bool:
        """Reconstruct a lost shard into slot `slot` of `node`. Return True if it matches the original."""
        way, was = ParityRebuild.from_source(held.source), self.slots[lost]
        assert way is not None
        node.job.files.create(was.rank, slot, was.length)
        order = ReceiveSlot(was.rank, slot, 1)
        shard = await fill_slot(node.job, order, held, lambda done: None)
        return shard == held.shard and node.job.files.get(was.rank, slot).pread(0, was.length) == was.image


@asynccontextmanager
async def parity_group(directory: Path, sizes: dict[str, int]) -> AsyncIterator[Group]:
    """Yield a group whose shards have one tensor of the given size plus a few small ones, or one byte for size 0."""
    group, started = Group(directory), []
    try:
        for rank, (name, size) in enumerate(sizes.items()):
            entries = default_entries(rank, size) if size else [TensorEntry("one", "U8", (1,), 1)]
            slot = make_slot(directory, rank=rank, world=len(sizes), entries=entries)
            started.append(await group.add(name, slot))
        yield group
    finally:
        for node in {*started, *group.nodes.values()}:
            await node.stop()
