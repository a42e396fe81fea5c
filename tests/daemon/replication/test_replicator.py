"""Who is asked to keep copies of a node's shards, and how long for an answer."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path

import pytest

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.node_view import NodeView
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.node.commands import StartReplication
from baftd.checkpoint.node.slots import Slot
from baftd.daemon.replication.census import MEMBERSHIP_TTL, REQUEST_TIMEOUT, UNRESPONSIVE_NODE_TIMEOUT
from baftd.daemon.replication.placement_service import PlacementService
from baftd.daemon.replication.receiver import ReplicaReceiver
from baftd.daemon.replication.replicator import Replicator
from baftd.errors import TryAgain, Unreachable
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.delegates import PlacementRequest
from baftd.wire.messages.nodes.rendezvous import RankPresence, RendezvousRequest
from baftd.wire.messages.nodes.replication import (
    ReplicaProbeReply,
    ReplicaProbeRequest,
    ReplicateReply,
    ReplicateRequest,
)
from tests.support.bulk_nodes import JOB, two_nodes
from tests.support.images import make_slot


def serve_placements(node, monkeypatch):
    """Let a node answer its own requests as the delegate of its job."""
    service, receiver = PlacementService(node.context), ReplicaReceiver(node.context)

    async def handle(sender, message):
        if isinstance(message, PlacementRequest):
            return await service.place(message)
        return await receiver.probe(node.job, message)

    monkeypatch.setattr(node.job.machine, "participates_in", lambda token: True)
    node.context.handle_peer_request = handle
    return service


def test_a_node_out_of_reach_does_not_hold_every_copy_up(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its lease is good, for others reach it. The first delegate cannot reach this node, which then takes a census."""
    waited: list[float] = []
    kept: asyncio.Queue[str] = asyncio.Queue()

    async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        if isinstance(message, PlacementRequest):
            raise TryAgain(f"node {node} has not found node node-a among the nodes of the attempt.")
        if node == "node-c":
            waited.append(timeout)
            raise Unreachable(f"node {node} does not answer.")
        if isinstance(message, ReplicaProbeRequest):
            return ReplicaProbeReply(takes_part=True, has_step=True)
        assert isinstance(message, ReplicateRequest)
        kept.put_nowait(node)
        return ReplicateReply(complete=True)

    async def nodes(*, max_age: float = 0.0) -> NodeView:
        return NodeView([NodeLease(NodeInfo(name, "0" * 32), True, 0.0) for name in ("node-a", "node-b", "node-c")])

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, _, links):
            (held,) = a.job.machine.inventory().shards
            clock = [0.0]
            monkeypatch.setattr(links, "request", ask)
            monkeypatch.setattr(a.context.coordinator, "nodes", nodes)
            monkeypatch.setattr(a.context, "clock", lambda: clock[0])
            a.context.leaders[JOB] = "node-b"
            service, ranks = serve_placements(a, monkeypatch), [RankPresence(rank=1, pid=7)]
            for name in ("node-b", "node-c"):
                service.on_rendezvous(RendezvousRequest(JOB, held.shard.token.incarnation, 2, ranks, node=name))
            protector = Replicator(a.context, a.job)
            for clock[0] in (0.0, MEMBERSHIP_TTL / 2, MEMBERSHIP_TTL):
                protector.start(StartReplication(held.shard.token, held.shard.checkpoint, (held.shard,)))
                assert await kept.get() == "node-b"
            assert waited == [REQUEST_TIMEOUT, UNRESPONSIVE_NODE_TIMEOUT]

    asyncio.run(asyncio.wait_for(body(), 20))


def test_a_step_that_cannot_be_copied_is_given_up_whatever_the_reason(
    shm_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else all nodes would wait for this one, and nothing newer would ever be copied."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, _, _):
            (held,) = a.job.machine.inventory().shards
            failed = asyncio.Event()
            monkeypatch.setattr(a.job.machine, "copy_failed", lambda *args: failed.set() or Effects())
            a.job.files.remove(0, 0)
            a.job.files.layouts.clear()
            Replicator(a.context, a.job).start(StartReplication(held.shard.token, held.shard.checkpoint, (held.shard,)))
            await asyncio.wait_for(failed.wait(), 5)

    asyncio.run(body())


def test_what_the_event_loop_changes_is_read_by_it(shm_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank that came while a worker thread went through all of them ended the copies of this node."""

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path, step=9)) as (a, _, _):
            (held,) = a.job.machine.inventory().shards
            truth, readers, failed = a.job.machine.find_slot, set(), asyncio.Event()

            def holding(rank: int, checkpoint: CheckpointId) -> Slot | None:
                readers.add(threading.current_thread())
                return truth(rank, checkpoint)

            serve_placements(a, monkeypatch)
            monkeypatch.setattr(a.job.machine, "find_slot", holding)
            monkeypatch.setattr(a.job.machine, "copy_failed", lambda *args: failed.set() or Effects())
            Replicator(a.context, a.job).start(StartReplication(held.shard.token, held.shard.checkpoint, (held.shard,)))
            await asyncio.wait_for(failed.wait(), 5)
            assert readers == {threading.main_thread()}

    asyncio.run(body())
