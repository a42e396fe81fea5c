"""A node is lost while a start needs it: that goes on from what is left, and nothing is taken for bad."""

from __future__ import annotations

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgpack

from baftd.checkpoint.model.history import History
from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.checkpoint.model.metadata import ShardAddress
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.daemon.job.restore_spec import RestoreSpec
from baftd.daemon.recovery.planning import Restorer
from baftd.daemon.recovery.restore import Restore
from baftd.daemon.recovery.shard_loader import ShardLoader
from baftd.daemon.recovery.survey import JobSurvey
from baftd.daemon.runtime.context import DaemonContext
from baftd.telemetry import get_logger
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.messages.nodes.restore import BadShard, LoadShardsReply, LoadShardsRequest
from baftd.wire.records import inventory_record, read_plan
from tests.support.bulk_nodes import JOB, two_nodes
from tests.support.images import default_entries, make_slot


def test_a_node_dies_while_another_one_fetches_from_it(shm_path: Path) -> None:
    async def body() -> None:
        slot = make_slot(shm_path, entries=default_entries(large=13 << 20))
        async with two_nodes(shm_path, slot) as (a, b, links):
            inventory = a.job.machine.inventory()
            (held,) = inventory.shards
            order = await b.reserve_slot_for(held)
            b.job.apply(b.job.machine.receive_failed(0, order.slot, order.generation))
            older = replace(held, shard=replace(held.shard, step=4), source=ShardAddress("durable", "", {}))
            found = JobSurvey((replace(inventory, shards=(held, older)),), {}, {})
            asked: list[RestorePlan] = []
            bad: list[BadShard] = []
            sending = a.context.bulk
            assert sending is not None

            def die(*progress: object) -> None:
                """Called by the thread that fetches, at the first bytes."""
                if links.nodes.pop("node-a", None) is not None:
                    a.context.bulk = None
                    sending.close()

            async def answer(node: str, message: NodeRequest) -> NodeReply:
                if isinstance(message, InventoryRequest):  # node-a has no lease any more, so it is not asked
                    return InventoryReply(
                        inventories=[msgpack.packb(inventory_record(replace(inventory, shards=(older,))))]
                    )
                assert isinstance(message, LoadShardsRequest)
                asked.append(read_plan(message.plan))
                if len(asked) == 1:
                    bad.extend((await ShardLoader(b.context).load(b.job, asked[0], die))[1])
                return LoadShardsReply(bad=bad if len(asked) == 1 else [])

            b.context.handle_peer_request = answer
            token, coordinator = b.job.token, b.context.coordinator
            assert token is not None
            plan = await coordinator.plan(JOB, found.inventories, world=1)
            assert plan.step == held.shard.step
            restore = Restore(b.job, RestoreSpec(token.incarnation, 1, {0: "node-b"}), (found, plan))
            await restore.load(token)
            done = restore.plan
            assert [(one.node, one.absent) for one in bad] == [("node-a", True)]
            assert "node-a" not in links.nodes, "it was fetched from"
            assert (done.step, [one.step for one in asked]) == (4, [held.shard.step, 4])
            assert "could not load rank 0 from node node-a" in done.passed_over[0]
            history = await coordinator.history(JOB)
            assert history.find_bad_source(held.shard.checkpoint, 0, "memory", "node-a") is None
            assert not history.quarantined

    asyncio.run(body())


def test_a_node_whose_lease_ends_is_not_waited_for() -> None:
    """It is frozen: it took the question, and its connection seems whole."""
    looks = 0

    async def nodes(*, sure: bool = False) -> list[NodeLease]:
        nonlocal looks
        looks += 1
        return [NodeLease(NodeInfo("node-a", ""), True, 0.0), NodeLease(NodeInfo("node-b", ""), looks < 3, 7.0)]

    async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        if node == "node-b":
            await asyncio.Event().wait()
        return InventoryReply()

    async def history(job: str) -> History:
        return History()

    async def view(job: str) -> SimpleNamespace:
        return SimpleNamespace(token=None)

    coordinator, log = SimpleNamespace(nodes=nodes, history=history, view=view), get_logger("daemon")
    parts = {"node": "node-a", "ask": ask, "coordinator": coordinator, "log": log, "roster": lambda job: None}
    clock, settings = time.monotonic, SimpleNamespace(node_lease=10.0)
    context = cast(DaemonContext, SimpleNamespace(**parts, clock=clock, settings=settings))
    found = asyncio.run(asyncio.wait_for(Restorer(context).survey(JOB), 20))
    assert list(found.holdings) == ["node-a"]
    assert found.unreachable == {"node-b": "node node-b is lost: its daemon has not responded for 7 s."}
