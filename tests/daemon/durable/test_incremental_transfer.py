"""A node serves an incremental shard from its own disk to another node."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from baftd.daemon.slots.fetch import ShardTransfer
from baftd.errors import VerificationFailed
from baftd.peers.file_range import FileRange
from baftd.storage.base.recovery import durable_inventory
from baftd.storage.filesystem.tier import DirectoryTier
from tests.support.bulk_nodes import JOB, two_nodes
from tests.support.images import make_slot
from tests.support.incremental import Model


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_the_shard_is_reassembled_while_it_is_sent(shm_path: Path, tmp_path: Path, tls: bool) -> None:
    tier, model = DirectoryTier(tmp_path, node="node-a"), Model(shm_path, table=5 << 20, bias=100)
    for _ in range(3):
        model.touch_rows("table", 0.01)
        model.save(tier)
    shard = durable_inventory(list(tier.list(JOB)), None, "node-a").shards[0].shard
    (shared,) = tmp_path.glob(f"{JOB}/step-1.e1/*.data")

    async def body() -> None:
        async with two_nodes(shm_path, make_slot(shm_path), bulk_tls=(tls, tls)) as (a, b, _):
            a.context.tier = tier

            def fetch() -> bytes:
                transfer = ShardTransfer(b.context, JOB, "node-a", shard)
                with (shm_path / "target").open("w+b") as file:
                    transfer.receive(transfer.request_offer(), FileRange(file.fileno(), 0, shard.image_length))
                    return file.read()

            assert await asyncio.to_thread(fetch) == model.saved[shard.checkpoint]
            with shared.open("r+b") as file:
                os.pwrite(file.fileno(), bytes(4096), 1 << 20)
            with pytest.raises(VerificationFailed, match="sent corrupt data"):
                await asyncio.to_thread(fetch)

    asyncio.run(body())
    assert (tmp_path / JOB / f"DAMAGED-{shared.name}").exists()
