"""The node registry in Redis: members, their addresses, and their heartbeat leases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from functools import cache
from importlib.resources import files
from typing import Any

import msgpack

from baftd.checkpoint.model.membership import NodeInfo, NodeLease
from baftd.coordination.redis_link import MAX_BACKOFF, RedisLink, Script, parsing_reply
from baftd.errors import FormatError, TryAgain
from baftd.telemetry import get_logger

__all__ = ["HEARTBEATS_PER_LEASE", "ExpiredNode", "HeartbeatReply", "NodeRegistry"]

_KEYS = ("baft:nodes", "baft:nodes:seen", "baft:nodes:unsure", "baft:nodes:server")
HEARTBEATS_PER_LEASE = 3
"""Heartbeats per lease period."""
_POLL = 0.25
"""Seconds between polls of a lease that may be about to expire."""


@cache
def _script() -> Script:
    return Script((files("baftd.coordination") / "lua" / "registry.lua").read_text())


@dataclass(frozen=True)
class ExpiredNode:
    """A node whose last heartbeat was `seconds` ago, which is longer than its lease."""

    name: str
    incarnation: str
    seconds: float


@dataclass(frozen=True)
class HeartbeatReply:
    """The reply to a heartbeat."""

    expired: tuple[ExpiredNode, ...] = ()
    late: bool = False
    """This node's own lease had expired, so others may have declared it lost."""
    forgotten: bool = False
    """The server no longer knew this node."""


class NodeRegistry:
    """Registers this node, renews its lease and lists the other nodes. Use it from a single event loop."""

    def __init__(self, link: RedisLink, *, lease: float, time: Callable[[], float] | None) -> None:
        """Create the client. A node is lost after `lease` seconds without a heartbeat. `time` None is server time."""
        self.lease = lease
        self._link = link
        self._time = time
        self._node_info = NodeInfo("", "")
        self._registered = False
        self._log = get_logger("coordination")

    async def register(self, facts: NodeInfo) -> None:
        """Claim the node name. Wait for a dead daemon's lease to expire, or raise `TryAgain` if it is alive."""
        self._node_info = facts
        previous_age: float | None = None
        while True:
            reply = await self._execute("register")
            if reply[0] == b"lives":
                self._registered = True
                return
            name, incarnation, _, age, lease, _ = reply[1]
            if previous_age is not None and age < previous_age:
                raise TryAgain(
                    f"a daemon for node {name.decode()!r} is already running (instance {incarnation.decode()[:16]}) "
                    "with different shared memory.",
                    hint="Node names must be unique: set node = ... in baftd.toml on one of the machines.",
                )
            previous_age = age
            await asyncio.sleep(min(max(lease - age, 0.01), _POLL))

    async def heartbeat(self) -> HeartbeatReply:
        """Renew this node's lease. Raise `TryAgain` if another daemon has taken its name."""
        reply = await self._execute("beat")
        if reply[0] == b"taken":
            raise TryAgain(f"another daemon has taken the name of node {self._node_info.name!r}.")
        expired = tuple(ExpiredNode(entry[0].decode(), entry[1].decode(), float(entry[2])) for entry in reply[1])
        return HeartbeatReply(expired, bool(reply[2]), bool(reply[3]))

    async def leave(self) -> None:
        """Record a clean shutdown, so that the node counts as stopped and not lost once its lease expires."""
        if self._registered:
            await self._execute("leave")

    async def all(self, *, sure: bool = False) -> Sequence[NodeLease]:
        """Return all known nodes, sorted by name.

        With `sure`, wait after a server outage or data loss until all live nodes have had time to send a heartbeat.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + self._grace_period
        nodes, unsure = await self._execute("nodes")
        while sure and unsure and loop.time() < until:
            await asyncio.sleep(min(unsure, _POLL))
            nodes, unsure = await self._execute("nodes")
        leases = []
        for name, incarnation, packed, age, lease, stopped in nodes:
            try:
                with parsing_reply(f"node {name!r}", self._link.address):
                    fields: dict[str, Any] = msgpack.unpackb(packed)
                    known = {name: str(fields[name]) for name in NodeInfo.__dataclass_fields__ if name in fields}
                    known |= {"name": name.decode(), "incarnation": incarnation.decode()}
                    leases.append(NodeLease(NodeInfo(**known), age < lease, age, bool(stopped)))
            except FormatError as error:  # Still return the other nodes.
                self._log.warning("node_unreadable", why=str(error))
        return sorted(leases, key=lambda node: node.info.name)

    @property
    def _grace_period(self) -> float:
        """Return the seconds within which every live node sends a heartbeat to a recovered server."""
        return self.lease / HEARTBEATS_PER_LEASE + MAX_BACKOFF

    async def _execute(self, command: str) -> Any:
        node = self._node_info
        now = "" if self._time is None else repr(self._time())
        packed = msgpack.packb(asdict(node))
        grace = self._grace_period if self._registered else 0.0
        arguments = (command, node.name, node.incarnation, packed, self.lease, now, grace)
        reply = await self._link.evaluate(_script(), _KEYS, lambda server: (*arguments, self._link.run_id))
        with parsing_reply("the node registry", self._link.address):
            return msgpack.unpackb(reply, raw=True)
