"""The node registry in Redis: members, their addresses, and their heartbeat leases."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import cache
from typing import Any

import msgpack

from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.node_view import NodeView
from baftd.coordination.node_cache import NodeCache
from baftd.coordination.redis_link import MAX_BACKOFF, RedisLink, Script, Text, parsing_reply
from baftd.coordination.script_clock import ScriptClock
from baftd.errors import FormatError, TryAgain
from baftd.telemetry import get_logger

__all__ = ["HEARTBEATS_PER_LEASE", "HeartbeatReply", "NodeRegistry"]

_NODES = "baft:nodes"
_KEYS = (_NODES, *(f"{_NODES}:{name}" for name in ("seen", "unsure", "server", "log", "audits", "clock")))
HEARTBEATS_PER_LEASE = 3
"""Heartbeats per lease period."""
_POLL = 0.25
"""Seconds between polls of a lease that may be about to expire."""
_ENTRIES_PER_REQUEST = 512
"""This keeps a reply near 200 kB, which bounds Redis's output buffers while a whole cluster starts."""


@cache
def _script() -> Script:
    return Script.read("clock", "registry_log", "registry")


@dataclass(frozen=True)
class HeartbeatReply:
    """The reply to a heartbeat."""

    late: bool = False
    """This node's own lease had expired, so others may have declared it lost."""
    forgotten: bool = False
    """The server no longer knew this node."""


class NodeRegistry:
    """Registers this node, renews its lease and keeps a view of all nodes. Use it from a single event loop."""

    def __init__(self, link: RedisLink, *, lease: float, time: Callable[[], float] | None) -> None:
        """Create the client. A node is lost after `lease` seconds without a heartbeat. `time` None is server time."""
        self.lease = lease
        self.cache = NodeCache()
        self.lease_extension: Callable[[], float] = lambda: 0.0
        """Returns the seconds by which Redis may have held up the other nodes' heartbeats."""
        self._link = link
        self._time = time
        self._script_clock = ScriptClock()
        self._node_info = NodeInfo("", "")
        self._metadata = b""
        self._registered = False
        self._reading = asyncio.Lock()
        self._read_at = -math.inf
        """The event loop's time when the last read of the changes was sent."""
        self._current_at = -math.inf
        """The latest time of the event loop at which the view is known to have been current."""
        self._uncertain_for = 0.0
        """The seconds after the last read within which live nodes may still have to register again."""
        self._log = get_logger("coordination")

    @property
    def grace_period(self) -> float:
        """Return the seconds within which every live node sends a heartbeat to a recovered server."""
        return self.lease / HEARTBEATS_PER_LEASE + MAX_BACKOFF

    async def register(self, facts: NodeInfo) -> None:
        """Claim the node name. Wait for a dead daemon's lease to expire, or raise `TryAgain` if it is alive."""
        self._node_info = facts
        self._metadata = msgpack.packb(asdict(facts))
        previous_age: float | None = None
        while True:
            reply = await self._execute(self._link, "register", self._metadata)
            if reply[0] == b"lives":
                self._registered = True
                return
            _, incarnation, age, lease = reply
            if previous_age is not None and age < previous_age:
                raise TryAgain(
                    f"a daemon for node {facts.name!r} is already running (instance {incarnation.decode()[:16]}) "
                    "with different shared memory.",
                    hint="Node names must be unique: set node = ... in baftd.toml on one of the machines.",
                )
            previous_age = age
            await asyncio.sleep(min(max(lease - age, 0.01), _POLL))

    async def heartbeat(self, link: RedisLink | None = None) -> HeartbeatReply:
        """Renew this node's lease, by default over the registry's link. The reply also shows if the view is current.

        Raises `TryAgain` if another daemon has taken this node's name.
        """
        sent_at = asyncio.get_running_loop().time()
        reply = await self._execute(link or self._link, "beat", self._metadata)
        if reply[0] == b"taken":
            raise TryAgain(f"another daemon has taken the name of node {self._node_info.name!r}.")
        _, cursor, now, late, forgotten = reply
        if cursor != self.cache.cursor or self.cache.outdated:
            self._current_at = -math.inf
        elif sent_at > self._read_at:
            self.cache.advance(now, self.lease_extension())
            self._current_at = sent_at
        return HeartbeatReply(bool(late), bool(forgotten))

    async def leave(self) -> None:
        """Record a clean shutdown, so that the node counts as stopped and not lost once its lease expires."""
        if self._registered:
            await self._execute(self._link, "leave", b"")

    async def all(self, *, sure: bool = False, max_age: float = 0.0) -> NodeView:
        """Return all known nodes. See `Coordinator.nodes`."""
        loop = asyncio.get_running_loop()
        if not sure and loop.time() - self._current_at < max_age:
            return self.cache.view
        until = loop.time() + self.grace_period
        await self._refresh()
        while sure and self._uncertain_for and loop.time() < until:
            await asyncio.sleep(min(self._uncertain_for, until - loop.time()))
            await self._refresh()
        return self.cache.view

    async def _refresh(self) -> None:
        """Bring the view up to date. The callers that wait for one read share the next."""
        loop = asyncio.get_running_loop()
        asked_at = loop.time()
        async with self._reading:
            if self._read_at > asked_at:
                return
            sent_at = loop.time()
            extension = self.lease_extension()
            cursor, now, uncertain_for, rows, is_whole = await self._execute(self._link, "changes", self.cache.cursor)
            with parsing_reply("the node registry", self._link.address):
                self.cache.apply_rows(rows, cursor, is_whole=is_whole)
            await self._fetch_entries(sorted(self.cache.outdated))
            self.cache.advance(now, max(extension, self.lease_extension()))
            self._read_at = self._current_at = sent_at
            self._uncertain_for = uncertain_for

    async def _fetch_entries(self, names: list[bytes]) -> None:
        for start in range(0, len(names), _ENTRIES_PER_REQUEST):
            batch = names[start : start + _ENTRIES_PER_REQUEST]
            for name, packed in zip(batch, await self._link.request("HMGET", _NODES, *batch), strict=True):
                if packed is None:  # Its removal is logged next.
                    continue
                try:
                    with parsing_reply(f"node {name!r}", self._link.address):
                        self.cache.add_entry(name, packed)
                except FormatError as error:  # Still return the other nodes.
                    self._log.warning("node_unreadable", why=str(error))

    async def _execute(self, link: RedisLink, command: str, payload: bytes) -> Any:
        node = self._node_info
        now = "" if self._time is None else repr(self._time())
        grace = self.grace_period if self._registered else 0.0
        arguments = (command, node.name, node.incarnation, payload, self.lease, now, grace)
        sent_at = 0.0

        def complete(server: str) -> tuple[Text, ...]:
            nonlocal sent_at
            sent_at = self._script_clock.local_time()
            return *arguments, link.run_id, self._script_clock.expected() or ""

        packed = await link.evaluate(_script(), _KEYS, complete)
        with parsing_reply("the node registry", link.address):
            reply = msgpack.unpackb(packed, raw=True)
            if reply[0] == b"lives":
                self._script_clock.observe(reply[2], sent_at)
            return reply
