"""A test bed for either kind of coordinator, and builders for the messages that the contract tests send."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

from baftd.checkpoint.commit.events import CommitPolicy, PublishView
from baftd.checkpoint.model.ids import FencingToken
from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.metadata import EpochMetadata, ShardAddress, ShardInventory, ShardMetadata, StoredShard
from baftd.checkpoint.model.reports import CoordinatorReply, RankMessage, ShardReport
from baftd.checkpoint.model.view import JobView
from baftd.coordination.inprocess import InProcessCoordinator
from baftd.coordination.interface import Coordinator
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.daemon.runtime.state_files import JournalFiles
from baftd.memory.journal import FileOps

__all__ = [
    "FACTORIES",
    "INSTANCE_ID",
    "NODE",
    "Stage",
    "begin",
    "in_process",
    "inventory_of",
    "report",
    "run",
    "send_report",
    "shard",
]

NODE, INSTANCE_ID = "node-a", "1" * 32
T = TypeVar("T")


@dataclass
class Stage:
    """The storage, clock and received events of a coordinator. Reopening it simulates a daemon restart."""

    make: Callable[[Stage], Coordinator]
    directory: Path
    redis: str
    policy: CommitPolicy = field(default_factory=CommitPolicy)
    received: list[tuple[str, Any]] = field(default_factory=list)
    now: float = 0.0
    ops: FileOps = field(default_factory=FileOps)
    bits: Iterator[int] = field(default_factory=lambda: itertools.count(1))

    async def open(self, instance_id: str = INSTANCE_ID) -> Coordinator:
        coordinator = self.make(self)
        await coordinator.start(NodeInfo(NODE, instance_id), lambda job, event: self.received.append((job, event)))
        return coordinator

    def events_of(self, kind: type[T]) -> list[T]:
        return [event for _, event in self.received if isinstance(event, kind)]

    @property
    def view(self) -> JobView:
        return self.events_of(PublishView)[-1].view


def in_process(stage: Stage) -> Coordinator:
    return InProcessCoordinator(
        stage.directory,
        policy=stage.policy,
        files=JournalFiles(stage.ops),
        random_bits=lambda: next(stage.bits),
        clock=lambda: stage.now,
    )


def in_redis(stage: Stage) -> Coordinator:
    return RedisCoordinator(
        Address(stage.redis),
        policy=stage.policy,
        lease=10.0,
        random_bits=lambda: next(stage.bits),
        clock=time.monotonic,
        time=lambda: stage.now,
    )


FACTORIES = {"in-process": in_process, "redis": in_redis}


def run(work: Awaitable[T]) -> T:
    async def bounded() -> T:
        return await asyncio.wait_for(work, 30)

    return asyncio.run(bounded())


def shard(token: FencingToken, rank: int, step: int, world: int, content: bytes = b"") -> ShardMetadata:
    root = (content or b"%d/%d" % (rank, step)).ljust(16, b".")
    return ShardMetadata(token, rank, world, step, step, b"tree".ljust(16, b"."), root, 4096)


def report(
    stage: Stage, token: FencingToken, rank: int, step: int, world: int, tier: Any = "memory", content: bytes = b""
) -> ShardReport:
    return ShardReport(
        stage.view.store,
        NODE,
        INSTANCE_ID,
        shard(token, rank, step, world, content),
        tier,
        step,
        (step,),
        {"path": f"r{rank}"},
    )


def inventory_of(*shards: ShardMetadata, epochs: tuple[EpochMetadata, ...] = (), highest: int = 0) -> ShardInventory:
    held = tuple(StoredShard(one, ShardAddress("memory", NODE, {"slot": 0})) for one in shards)
    return ShardInventory(NODE, INSTANCE_ID, held, epochs, highest)


async def begin(
    coordinator: Coordinator, incarnation: str, world: int, inventory: ShardInventory | None = None, **options: Any
) -> FencingToken:
    """Join, plan and open a fencing epoch, as a daemon does once all ranks have arrived."""
    found = inventory or inventory_of()
    await coordinator.join("gpt", found)
    expected = (await coordinator.history("gpt")).epoch
    plan = await coordinator.plan("gpt", [found], world=world, **options)
    view = await coordinator.open_epoch("gpt", incarnation, plan, world=world, expected=expected)
    assert view.token is not None
    return view.token


async def send_report(coordinator: Coordinator, message: RankMessage) -> CoordinatorReply:
    (answer,) = await coordinator.report("gpt", [message])
    return answer
