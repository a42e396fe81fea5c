"""A daemon that begins beside slots, and another one that asks what it has before it knows."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from baftd.daemon.job.local_job import LocalJob
from baftd.daemon.service import Service
from baftd.settings import Settings
from baftd.wire.messages.nodes.inventory import InventoryReply, InventoryRequest
from scripts.harness.daemon import Daemon, RunDirs
from scripts.harness.redis_server import RedisServer
from tests.support.fakes.wire_rank import WireRank, start_of, train


class Slow(Service):
    """Takes jobs up when it is told to."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self.begun, self.may = asyncio.Event(), asyncio.Event()

    async def job(self, name: str) -> LocalJob:
        """As usual, but later."""
        self.begun.set()
        await self.may.wait()
        return await super().job(name)


@pytest.fixture
def other() -> Iterator[RunDirs]:
    dirs = RunDirs()
    yield dirs
    dirs.close()


def test_nobody_hears_that_nothing_is_there(run_dirs: RunDirs, other: RunDirs, redis_server: RedisServer) -> None:
    redis_server.empty()
    with Daemon(run_dirs, redis=redis_server.url) as daemon:
        with start_of(run_dirs, 2, "1" * 32) as ranks:
            train(ranks, 1, 2)
        daemon.kill()

    async def scenario() -> None:
        slow = Slow(run_dirs.settings(redis=redis_server.url))
        asking = Service(other.settings(redis=redis_server.url, node="node-b"))
        serving = [asyncio.ensure_future(service.serve()) for service in (slow, asking)]
        try:
            await asyncio.wait_for(slow.begun.wait(), 20)
            await asyncio.wait_for(asking._jobs_reopened.wait(), 20)
            request = InventoryRequest(node="node-b", job=WireRank.job)
            answer = asyncio.ensure_future(asking.context.ask("node-a", request, timeout=20))
            done, _ = await asyncio.wait({answer}, timeout=0.5)
            assert not done
            slow.may.set()
            found = await answer
            assert isinstance(found, InventoryReply)
            assert found.reached == 2
            assert found.inventories
        finally:
            slow.may.set()
            for service in (slow, asking):
                service.stop()
            await asyncio.gather(*serving)

    asyncio.run(asyncio.wait_for(scenario(), 60))
