"""Asking several daemons at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.metadata import ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.daemon.runtime.data_movement import WRITES, DataProgress
from baftd.daemon.runtime.fanout import ask_nodes, has_memory_shards, memory_shards, until_stalled
from baftd.errors import Degraded, ProtocolError, Unreachable
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.durable import IdleProbe, IdleTimes
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from baftd.wire.records import inventory_record


async def ask(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
    if node == "hung":
        await asyncio.sleep(timeout)
    if node in ("hung", "down"):
        raise Unreachable("no answer.")
    if node == "refusing":
        raise Degraded("no data.")
    return Ack() if node == "wrong" else InventoryReply(inventories=[b"\x80"] if node == "garbled" else [])


CONTEXT: Any = SimpleNamespace(node="good", ask=ask)


def test_each_node_has_a_reply_or_an_error() -> None:
    _, answers = asyncio.run(memory_shards(CONTEXT, ["down", "good", "refusing", "wrong", "garbled"], "job"))
    assert list(answers.replies) == ["good"]
    errors = {node: type(error) for node, error in answers.errors.items()}
    assert errors == {"down": Unreachable, "refusing": Degraded, "wrong": ProtocolError, "garbled": ProtocolError}
    with pytest.raises(Unreachable):
        answers.raise_first_error()


@pytest.mark.parametrize(("nodes", "expected"), [(["good", "down"], False), (["silent", "good", "holder"], True)])
def test_one_node_with_shards_is_enough(nodes: list[str], expected: bool) -> None:
    attempt_id = "a" * 32
    digest = bytes(16)
    shard = ShardMetadata(FencingToken(1, attempt_id), 0, 1, 8, 8, digest, digest, 99)
    stored = StoredShard(shard, ShardAddress("memory", "holder", {"slot": 0}))
    inventory = ShardInventory("holder", attempt_id, (stored,))

    async def answer(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        if node == "silent":
            await asyncio.Event().wait()
        if node == "holder":
            return InventoryReply(inventories=[msgpack.packb(inventory_record(inventory))])
        return await ask(node, message, timeout=timeout)

    context: Any = SimpleNamespace(node="good", ask=answer)
    assert asyncio.run(asyncio.wait_for(has_memory_shards(context, nodes, "job"), 30)) is expected


@pytest.mark.parametrize(("idle", "queries"), [({"write": 0.0}, 4), ({"memory": 0.0}, 1), ({}, 1)])
def test_only_the_awaited_work_extends_a_timeout(idle: dict[str, float], queries: int) -> None:
    asked = []

    async def answer(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        asked.append(node)
        return IdleTimes(idle if len(asked) <= 3 else {"write": 1.0})

    context: Any = SimpleNamespace(node="good", ask=answer)
    asyncio.run(asyncio.wait_for(until_stalled(context, "job", 0.01, WRITES, ["busy"]), 30))
    assert len(asked) == queries


def test_a_node_that_moves_no_data_times_out() -> None:
    async def answer(node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        return IdleTimes() if isinstance(message, IdleProbe) else await ask("hung", message, timeout=timeout)

    context: Any = SimpleNamespace(node="good", ask=answer)
    _, answers = asyncio.run(asyncio.wait_for(memory_shards(context, ["stuck"], "job", 0.01), 30))
    assert "node stuck does not answer: it has moved no data for 0.01 s" in str(answers.errors["stuck"])


def test_a_pass_over_memory_is_progress_until_it_is_overdue() -> None:
    now = 0.0
    progress = DataProgress(lambda: now)
    with progress.memory_pass("job", 80 * 10**9):
        now = 1600.0
        assert (progress.idle("job"), progress.idle("other")) == ({"memory": 0.0}, {})
        now = 1630.0
        assert progress.idle("job") == {"memory": 30.0}
    now = 1631.0
    assert progress.idle("job") == {"memory": 1.0}


def test_enough_replies_end_the_wait() -> None:
    request = InventoryRequest(node="good", job="job")
    answers = asyncio.run(ask_nodes(CONTEXT, ["hung", "good"], request, InventoryReply, until=len))
    assert (list(answers.replies), answers.errors) == (["good"], {})
