"""A request that a daemon resends on a new connection does not run concurrently with itself."""

from __future__ import annotations

import asyncio
from typing import get_args

import pytest
from msgspec.structs import replace

from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.messages.nodes.inventory import InventoryReply
from tests.support.fakes.linked_node import Mesh, question, refusal, run, until
from tests.support.sample_requests import sample_request


class GatedHandler:
    """Answers each request with its number, once the gate is open."""

    def __init__(self) -> None:
        self.gate = asyncio.Event()
        self.calls = 0

    async def __call__(self, node: str, message: NodeRequest) -> NodeReply:
        self.calls += 1
        reply = InventoryReply(reached=self.calls)
        await self.gate.wait()
        return reply


@pytest.mark.parametrize("sender", ["current", "released"])
def test_every_type_joins_the_running_request(sender: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if sender == "released":
        monkeypatch.setattr("secrets.randbits", lambda bits: 0)
    requests = [replace(sample_request(kind), node="a") for kind in get_args(NodeRequest)]

    async def test() -> None:
        async with Mesh() as mesh:
            handler, count = GatedHandler(), len(requests)
            asking, asked = await mesh.add("a"), await mesh.add("b", handler)
            asking._connect("b", mesh.facts["b"])
            replies = asyncio.gather(*(asking.request("b", request, timeout=20) for request in requests))
            await until(lambda: handler.calls == count, "all requests are running")
            asking._links["b"].close("the network failed")
            await until(lambda: asked.counters.received == 2 * count, "all requests were resent")
            handler.gate.set()
            assert [reply.reached for reply in await replies] == list(range(1, count + 1))
            assert (await asking.request("b", requests[0], timeout=20)).reached == count + 1

    run(test)


def test_a_new_request_does_not_join_an_equal_one_that_was_abandoned() -> None:
    async def test() -> None:
        async with Mesh() as mesh:
            handler = GatedHandler()
            asking, _ = await mesh.add("a"), await mesh.add("b", handler)
            first = asyncio.ensure_future(asking.request("b", question("a"), timeout=20))
            await until(lambda: handler.calls, "the first request is running")
            asking._links["b"].close("the network failed")
            await refusal(first)
            second = asyncio.ensure_future(asking.request("b", question("a"), timeout=20))
            await until(lambda: handler.calls == 2, "the second request is running")
            handler.gate.set()
            assert (await second).reached == 2

    run(test)
