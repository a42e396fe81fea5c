"""Two nodes in one process, each with slots, a job and a bulk channel. Control requests are function calls."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.ids import next_incarnation
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import StoredShard
from baftd.checkpoint.model.slot_state import SlotState
from baftd.checkpoint.node.commands import ReceiveSlot
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.recovery.reopen import open_job
from baftd.daemon.replication.shard_server import offer_shard, open_bulk
from baftd.daemon.runtime.clients import ClientTable
from baftd.daemon.runtime.context import DaemonContext
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.daemon.runtime.state_store import StateStore
from baftd.daemon.runtime.workers import WorkerPools
from baftd.errors import Unreachable
from baftd.memory.arena import ArenaRoot
from baftd.memory.header import SlotHeader
from baftd.settings import Settings
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.transfer import FetchRequest
from baftd.wire.server import Server
from tests.support.images import Slot

JOB = "gpt"


class FakeControlChannel:
    """A control channel that calls the other node's `offer_shard` directly. `before` runs before each request."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.asked = 0
        self.before: Callable[[], Awaitable[None]] | None = None

    async def request(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        self.asked += 1
        if self.before is not None:
            await self.before()
        if node not in self.nodes:
            raise Unreachable(f"node {node} does not answer.")
        assert isinstance(message, FetchRequest)
        other = self.nodes[node]
        return await offer_shard(other.context, other.job, message)


class Node:
    """One in-process node."""

    context: DaemonContext
    job: LocalJob
    clients: ClientTable

    async def start(
        self,
        name: str,
        directory: Path,
        links: FakeControlChannel,
        slot: Slot | None,
        *,
        bulk_tls: bool = False,
        previous: Slot | None = None,
    ) -> None:
        """Start the node with a job whose rank 0 holds `slot` and `previous`, verified, or has no slot."""
        settings = Settings(
            node=name,
            run_dir=directory / "run",
            state_dir=directory / "state",
            shm_dir=directory,
            memory_reserve=0,
        )
        root = ArenaRoot(directory)
        root.create()
        settings.state_dir.mkdir()
        if slot is not None:
            arena = root.job(JOB)
            arena.create()
            with arena.create_slot(slot.rank, 0, slot.length) as file:
                write_sealed(file.path, slot)
            if previous is not None:
                with arena.create_slot(slot.rank, 1, previous.length) as file:
                    write_sealed(file.path, previous)
        coordinator = InProcessCoordinator(
            settings.state_dir, policy=CommitPolicy(), files=JournalFiles(), random_bits=lambda: 1, clock=time.monotonic
        )
        state = StateStore(settings.state_dir)
        state.load()
        self.context = DaemonContext(
            settings=settings,
            instance_id=next_incarnation(None, 1),
            root=root,
            state=state,
            server=Server(settings.socket),
            coordinator=coordinator,
            workers=WorkerPools(),
            clock=time.monotonic,
            links=links,
        )
        self.context.bulk = await open_bulk(settings, self.context.counters, keys=bulk_tls)
        await coordinator.start(NodeInfo(name, self.context.instance_id), lambda job, event: None)
        self.clients = ClientTable(lambda client: None, clock=time.monotonic, is_connected=lambda peer: False)
        self.job = await open_job(self.context, self.clients, JOB)
        await self.job.flush()
        links.nodes[name] = self

    async def reserve_slot_for(self, held: StoredShard) -> ReceiveSlot:
        """Open an epoch that resumes from the checkpoint of `held`, and reserve a slot for that shard."""
        coordinator, job = self.context.coordinator, self.job
        source = next(node for node in self.others() if node.context.node == held.source.node)
        inventory = source.job.machine.inventory()
        await coordinator.join(JOB, inventory)
        plan = await coordinator.plan(JOB, [inventory], world=1)
        history = await coordinator.history(JOB)
        view = await coordinator.open_epoch(JOB, "ab" * 16, plan, world=1, expected=history.epoch)
        job.apply(job.machine.apply_view(view))
        job.files.create(0, 0, held.shard.image_length)
        ready = job.machine.receive(0, created=[0])
        job.apply(ready)
        return next(order for order in ready.actions if isinstance(order, ReceiveSlot))

    def others(self) -> list[Node]:
        """Return all reachable nodes."""
        links = self.context.links
        assert isinstance(links, FakeControlChannel)
        return list(links.nodes.values())

    @property
    def sending(self) -> int:
        """Return the number of transfers that hold the slot of rank 0."""
        slot = self.job.machine.tables[0].slots[0]
        assert slot.state is SlotState.VERIFIED
        return slot.sending

    async def stop(self) -> None:
        """Shut down in the same order as a daemon."""
        self.context.workers.stop()
        if self.context.bulk is not None:
            self.context.bulk.close()
        await self.context.tasks.close()
        self.clients.close()
        self.job.close()
        await self.context.coordinator.close()
        self.context.workers.close()
        self.context.state.close()
        await self.context.server.close()


def write_sealed(path: str, slot: Slot) -> None:
    """Write the header and data of `slot` to a slot file, as a trainer does when it seals."""
    header = SlotHeader(
        state=SlotState.SEALED,
        generation=1,
        token=slot.token,
        job=JOB,
        rank=slot.rank,
        world=slot.world,
        step=slot.checkpoint.step,
        updates=slot.updates,
        image_length=slot.length,
        small_length=len(b"small state"),
        tree_digest=slot.tree_digest,
    )
    with open(path, "r+b") as file:
        file.write(header.encode() + slot.image)


@asynccontextmanager
async def two_nodes(
    directory: Path, slot: Slot, *, bulk_tls: tuple[bool, bool] = (False, False)
) -> AsyncIterator[tuple[Node, Node, FakeControlChannel]]:
    """Yield node-a with the shard in `slot`, an empty node-b, and their channel. `bulk_tls` is per node."""
    links, nodes = FakeControlChannel(), (Node(), Node())
    try:
        for node, name, held, encrypts in zip(nodes, ("node-a", "node-b"), (slot, None), bulk_tls, strict=True):
            (directory / name).mkdir()
            await node.start(name, directory / name, links, held, bulk_tls=encrypts)
        yield (*nodes, links)
    finally:
        for node in nodes:
            await node.stop()
