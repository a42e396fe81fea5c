"""Check that the work of a coordinator's ordinary calls does not depend on the size of the job.

In Redis, work is the number of commands and of the elements in their replies. In the state machine, it is the number of
executed lines. Each published view adds one unit for every node, because all of them read it.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from types import FrameType
from typing import Any

import pytest

from baftd.checkpoint.commit.events import CommitPolicy, PublishView
from baftd.checkpoint.commit.machine import JobCoordinator
from baftd.checkpoint.model.cadence import CadenceProposal
from baftd.checkpoint.model.ids import CheckpointId, FencingToken, next_incarnation
from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.model.records import Effects
from baftd.checkpoint.model.reports import RankMessage, RestoreReport, ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.checkpoint.node.commands import SendReplicationFailed
from baftd.checkpoint.recovery.planner import RestorePlan
from baftd.coordination import redis_jobs
from baftd.coordination.calls import Propose, Submission, WantDurable, dispatch
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address, Script
from scripts.harness.redis_server import RedisServer

JOB = "job"
POLICY = CommitPolicy(interval_fixed=False, copies=True, durable=True)
INSTANCE = next_incarnation(None, 1)
SMALL, LARGE = 16, 128

COUNTING_CALL = """
local function call(...)
  local result = redis.call(...)
  redis.call('INCRBY', 'work', 1 + (type(result) == 'table' and #result or 0))
  return result
end
"""


class Job:
    """A job with one rank on each node, in the state machine."""

    def __init__(self, nodes: int) -> None:
        self.names = [f"node-{number:04}" for number in range(nodes)]
        self.token = FencingToken(1, "1" * 32)
        self._core = JobCoordinator(JOB, store=INSTANCE, policy=POLICY)
        self._work = 0

    async def work(self) -> int:
        return self._work

    async def view(self) -> JobView:
        return self._core.view

    async def join(self, node: str) -> None:
        self._core.join(node, INSTANCE, None, 0.0)

    async def lose(self, node: str) -> None:
        self._count(lambda: self._core.node_lost(node, INSTANCE, "silent"))

    async def send(self, call: RankMessage | Submission) -> None:
        self._count(lambda: dispatch(self._core, "", call, 0.0))

    async def _open_epoch(self, plan: RestorePlan) -> None:
        token = self.token
        self._core.open_epoch(token.incarnation, plan, world=len(self.names), expected=token.epoch - 1, now=0.0)

    def _count(self, call: Callable[[], Effects[Any]]) -> None:
        def trace(frame: FrameType, event: str, argument: object) -> Any:
            self._work += 1
            return trace

        previous = sys.gettrace()
        sys.settrace(trace)
        try:
            effects = call()
        finally:
            sys.settrace(previous)
        self._work += len(self.names) * sum(isinstance(event, PublishView) for event in effects.actions)

    async def start(self, parent: CheckpointId | None) -> None:
        await self._open_epoch(RestorePlan(parent, None, 0, 0, {}, (), 0))

    async def report(self, step: int, ranks: range) -> None:
        store = (await self.view()).store
        for rank in ranks:
            shard = ShardMetadata(self.token, rank, len(self.names), step, step, b"tree", b"root", 1)
            await self.send(ShardReport(store, self.names[rank], INSTANCE, shard, "memory", step, (step,)))

    async def propose(self, node: str, every: int, probe: int = 0, step: int = 1) -> None:
        await self.send(Propose(self.token, INSTANCE, CadenceProposal(node, every, probe, step=step)))

    async def resume(self, held_by: Callable[[int], int]) -> None:
        """Start an attempt from step 1, in which the node of each rank holds the shard of rank `held_by(rank)`."""
        self.token = FencingToken(2, "2" * 32)
        await self.start(parent := CheckpointId(1, 1))
        store = (await self.view()).store
        for rank, node in enumerate(self.names):
            await self.send(RestoreReport(store, node, INSTANCE, self.token, rank, parent, (held_by(rank),)))
        assert (await self.view()).committed == parent


class RedisJob(Job):
    """The same job in Redis."""

    def __init__(self, nodes: int, server: RedisServer) -> None:
        super().__init__(nodes)
        server.empty()
        self.remote = RedisCoordinator(
            Address(server.url), policy=POLICY, lease=10.0, random_bits=lambda: 1, clock=lambda: 0.0, time=lambda: 0.0
        )
        self.remote._link._timeout = 30.0
        self._server = server

    async def work(self) -> int:
        with self._server.client() as client:
            return int(client.get("work")) + len(self.names) * client.xlen(f"baft:{{{JOB}}}:news")

    async def view(self) -> JobView:
        return await self.remote.view(JOB)

    async def join(self, node: str) -> None:
        await self.remote._call(JOB, "join", node=node, incarnation=INSTANCE)

    async def lose(self, node: str) -> None:
        await self.remote._call(JOB, "lost", nodes=[[node, INSTANCE, "silent"]])

    async def send(self, call: RankMessage | Submission) -> None:
        await (self.remote.report(JOB, [call]) if isinstance(call, RankMessage) else self.remote.submit(JOB, call))

    async def _open_epoch(self, plan: RestorePlan) -> None:
        token = self.token
        await self.remote.open_epoch(JOB, token.incarnation, plan, world=len(self.names), expected=token.epoch - 1)


@asynccontextmanager
async def measuring(job: Job, result: list[float]) -> AsyncIterator[None]:
    """Append the work per node to `result`."""
    before = await job.work()
    yield
    result.append((await job.work() - before) / len(job.names))


async def equal_proposals(job: Job, result: list[float]) -> None:
    async with measuring(job, result):
        for every, probe in ((4, 0), (1, 64), (1, 0), (2, 0)):
            for node in job.names:
                await job.propose(node, every, probe)
            cadence = (await job.view()).cadence
            assert (cadence.every, cadence.probe) == (every, probe)


async def deferred_change(job: Job, result: list[float]) -> None:
    for node in job.names:
        await job.propose(node, 1)
    for every in range(2, 8):
        await job.propose(job.names[0], every, step=every)
    async with measuring(job, result):
        await job.report(2, range(len(job.names)))
        for node in job.names[1:]:
            await job.propose(node, 2, step=3)
    assert (await job.view()).cadence.every == 5


async def failed_replication_of_a_resumed_step(job: Job, result: list[float]) -> None:
    await job.resume(lambda rank: rank)
    await job.send(SendReplicationFailed(job.token, 1, 0, "no memory", 600.0))
    async with measuring(job, result):
        await job.report(2, range(len(job.names) - 1))
    assert (await job.view()).replicating is None


async def resumed_step_on_other_nodes(job: Job, result: list[float]) -> None:
    last = len(job.names) - 1
    await job.resume(lambda rank: {last: last - 1, last - 1: last}.get(rank, rank))
    await job.send(WantDurable(job.token, 1))
    async with measuring(job, result):
        await job.report(2, range(last))
    view = await job.view()
    assert (view.replicating, view.persist) == (None, ())


async def loss_of_all_nodes(job: Job, result: list[float]) -> None:
    for node in job.names:
        await job.propose(node, 2)
    await job.report(2, range(1, len(job.names)))
    async with measuring(job, result):
        for node in job.names:
            await job.lose(node)


@pytest.mark.parametrize("kind", ["redis", "state machine"])
@pytest.mark.parametrize(
    "scenario",
    [
        equal_proposals,
        deferred_change,
        failed_replication_of_a_resumed_step,
        resumed_step_on_other_nodes,
        loss_of_all_nodes,
    ],
)
def test_the_work_per_node_does_not_grow_with_the_job(
    kind: str,
    scenario: Callable[[Job, list[float]], Awaitable[None]],
    redis_server: RedisServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counting = Script(redis_jobs._script().text.replace("local call = redis.call\n", COUNTING_CALL))
    monkeypatch.setattr(redis_jobs, "_script", lambda: counting)
    work: list[float] = []

    async def run(nodes: int) -> None:
        job = RedisJob(nodes, redis_server) if kind == "redis" else Job(nodes)
        try:
            for node in job.names:
                await job.join(node)
            await job.start(None)
            await job.report(1, range(nodes))
            await scenario(job, work)
        finally:
            if isinstance(job, RedisJob):
                await job.remote.close()

    for nodes in (SMALL, LARGE):
        asyncio.run(asyncio.wait_for(run(nodes), 60))
    assert 0 < work[1] <= 1.2 * work[0]
