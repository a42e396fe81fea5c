"""Redis sends a daemon only the epoch that has changed, unless the stored state does not say which one that is."""

from __future__ import annotations

import asyncio
from typing import Any

import msgpack
import pytest

from baftd.checkpoint.model.metadata import ShardInventory
from baftd.coordination import redis_wire
from scripts.bench._nodes_leader import make_epochs
from scripts.harness.redis_server import RedisServer
from tests.coordination.test_redis_faults import node

EPOCHS = make_epochs(5, 2)


def test_a_reader_gets_the_changed_epoch_or_else_the_whole_history(
    redis_server: RedisServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole_reads = []
    unpack = redis_wire.unpack_history

    def count(records: Any, highest: int) -> Any:
        whole_reads.append(len(records))
        return unpack(records, highest)

    monkeypatch.setattr(redis_wire, "unpack_history", count)

    async def run() -> None:
        async with node("a", redis_server.url) as writer, node("b", redis_server.url) as reader:

            async def write(epochs: int) -> None:
                await writer.coordinator.join("gpt", ShardInventory("a", writer.instance_id, (), EPOCHS[:epochs]))

            await write(2)
            earlier = await reader.coordinator.history("gpt")
            await write(3)
            assert (await reader.coordinator.history("gpt")).epochs() == EPOCHS[:3]
            assert earlier.epochs() == EPOCHS[:2]
            assert 3 not in whole_reads

            with redis_server.client() as client:  # A change as release 0.5.0 has stored it.
                client.hset("baft:{gpt}:history", "epoch.4", msgpack.packb({"k": "epoch", **EPOCHS[3].to_record()}))
                client.hincrby("baft:{gpt}:state", "lineage")
            assert (await writer.coordinator.history("gpt")).epochs() == EPOCHS[:4]
            await write(5)
            assert (await reader.coordinator.history("gpt")).epochs() == EPOCHS

    asyncio.run(run())
