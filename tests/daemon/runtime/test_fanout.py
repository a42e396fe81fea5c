"""Asking several daemons at once."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from baftd.daemon.runtime._fanout import ask_nodes, memory_shards
from baftd.errors import Degraded, ProtocolError, Unreachable
from baftd.wire.messages import Ack
from baftd.wire.messages.nodes import InventoryReply, InventoryRequest, NodeReply, NodeRequest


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


def test_enough_replies_end_the_wait() -> None:
    request = InventoryRequest(node="good", job="job")
    answers = asyncio.run(ask_nodes(CONTEXT, ["hung", "good"], request, InventoryReply, until=len))
    assert (list(answers.replies), answers.errors) == (["good"], {})
