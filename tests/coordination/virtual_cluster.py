"""Coordinators in virtual time, whose calls queue for one real Redis server that takes a set time for each."""

from __future__ import annotations

import asyncio
import contextlib
import selectors
from collections import Counter
from collections.abc import Awaitable, Callable
from importlib.resources import files
from typing import Any

import msgpack
import pytest
import redis

from baftd.checkpoint.commit.events import CommitPolicy
from baftd.checkpoint.model.membership import NodeInfo
from baftd.coordination.redis_coordinator import RedisCoordinator
from baftd.coordination.redis_link import Address
from baftd.coordination.redis_nodes import _KEYS

LEASE = 10.0
_LUA = files("baftd.coordination") / "lua"
_SCRIPT = (_LUA / "registry_log.lua").read_text() + (_LUA / "registry.lua").read_text()


class _SkippingSelector(selectors.SelectSelector):
    now = 0.0

    def select(self, timeout: float | None = None) -> list[Any]:
        assert timeout is not None, "nothing is left to wait for"
        self.now += timeout
        return []


class _VirtualLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        self._clock = _SkippingSelector()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


class VirtualCluster:
    """The nodes, and the way in which Redis serves them."""

    def __init__(self, client: redis.Redis) -> None:
        self.client = client
        self.nodes: dict[str, RedisCoordinator] = {}
        self.service_time = 0.0001
        """The seconds that Redis takes for one call."""
        self.is_down = False
        """Whether connections are refused."""
        self.cut_off: set[str] = set()
        """The nodes whose packets are dropped."""
        self.max_connections: int | None = None
        """Further connections of a node are refused."""
        self.connections: Counter[str] = Counter()
        self.calls = 0
        self.reply_bytes = 0
        self.reported_lost: dict[str, float] = {}
        """When a node was first reported to a job as lost."""
        self.busy_until = 0.0
        self._loop = _VirtualLoop()

    @property
    def now(self) -> float:
        return self._loop.time()

    def run(self, test: Callable[[], Awaitable[None]]) -> None:
        async def guarded() -> None:
            try:
                await asyncio.wait_for(test(), 200_000)
            finally:
                await asyncio.gather(*(node.close() for node in self.nodes.values()))

        with pytest.MonkeyPatch.context() as patch, contextlib.closing(self._loop):
            patch.setattr(Address, "connection", lambda address, timeout: _Connection(self, address.password, timeout))
            self._loop.run_until_complete(guarded())

    async def add(self, name: str, *, incarnation: str = "1" * 32, joins: bool = False) -> RedisCoordinator:
        """Start a node. With `joins`, it joins a job, to which it then reports lost nodes."""
        self.nodes[name] = node = RedisCoordinator(
            Address("redis://virtual", password=name),
            policy=CommitPolicy(),
            lease=LEASE,
            random_bits=lambda: 1,
            clock=self._loop.time,
            time=self._loop.time,
        )
        await node.start(NodeInfo(name, incarnation, key="k" * 400), lambda job, event: None)
        if joins:
            await node.join("gpt", None)
        return node

    async def add_many(self, count: int, *, joins: bool = False) -> None:
        """Start nodes n0, n1, ... with their heartbeats spread over the interval."""
        for number in range(count):
            await self.add(f"n{number}", joins=joins)
            await asyncio.sleep(LEASE / 3 / count)

    def call_registry(self, command: str, name: str, incarnation: str = "1" * 32, **metadata: str) -> Any:
        """Run a command of the registry's script for a node that is not in `nodes`."""
        arguments = (command, name, incarnation, msgpack.packb(metadata), LEASE, repr(self.now), 0, "")
        return msgpack.unpackb(self.client.eval(_SCRIPT, len(_KEYS), *_KEYS, *arguments), raw=True)

    def count_commands(self) -> int:
        """Return how many commands Redis has run, including those within scripts."""
        return int(self.client.info("stats")["total_commands_processed"])

    def execute(self, command: tuple[Any, ...]) -> Any:
        if command[0] == "EVALSHA" and command[4] == "lost":
            for name, *_ in msgpack.unpackb(command[-1])["nodes"]:
                self.reported_lost.setdefault(name, self.now)
        connection = self.client.connection
        connection.send_command(*command)
        try:
            reply = connection.read_response()
        except redis.ResponseError as error:
            return error
        self.calls += 1
        self.reply_bytes += len(msgpack.packb(reply))
        return reply


class _Connection:
    """Replaces `redis.asyncio.Connection`. Reads of event streams take no time, and find nothing."""

    _writer = None

    def __init__(self, cluster: VirtualCluster, node: str, timeout: float) -> None:
        self._cluster = cluster
        self._node = node
        self._timeout = timeout
        self._replies: asyncio.Queue[Any] = asyncio.Queue()
        self._is_open = False

    async def connect(self) -> None:
        cluster = self._cluster
        if cluster.is_down or cluster.connections[self._node] == cluster.max_connections:
            raise redis.ConnectionError("Connection refused.")
        cluster.connections[self._node] += 1
        self._is_open = True

    async def disconnect(self, nowait: bool) -> None:
        self._cluster.connections[self._node] -= self._is_open
        self._is_open = False

    async def send_command(self, *command: Any) -> None:
        cluster, loop = self._cluster, asyncio.get_running_loop()
        if cluster.is_down:
            raise redis.ConnectionError("Connection closed by server.")
        if command[0] == "XREAD":
            loop.call_later(5, self._replies.put_nowait, None)
        elif self._node not in cluster.cut_off:
            cluster.busy_until = max(cluster.busy_until, cluster.now) + cluster.service_time
            loop.call_at(cluster.busy_until, lambda: self._replies.put_nowait(cluster.execute(command)))

    async def read_response(self) -> Any:
        reply = await asyncio.wait_for(self._replies.get(), self._timeout)
        if isinstance(reply, Exception):
            raise reply
        return reply
