"""The control channel to other daemons as the settings say: where it listens, and with which keys."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from urllib.parse import urlsplit

from baftd.checkpoint.model.membership import NodeFacts, NodeLease
from baftd.errors import Unreachable
from baftd.settings import Settings
from baftd.settings.addresses import is_loopback, join_address, parse_address
from baftd.telemetry import get_logger
from baftd.telemetry.counters import Counters
from baftd.wire.keys import AllowList, load_keys
from baftd.wire.links import Links
from baftd.wire.messages.nodes import NodeReply, NodeRequest

__all__ = ["CONTROL_PORT", "Registry", "open_links", "where_to_listen"]

CONTROL_PORT = 7411

_REDIS_PORT = 6379
_HERE = ("localhost", "127.0.0.1", "::1")


class Registry:
    """Finds nodes by name. While the coordinator is away they are where they were."""

    def __init__(self, nodes: Callable[[], Awaitable[Sequence[NodeLease]]]) -> None:
        """`nodes`: `Coordinator.nodes`."""
        self._nodes = nodes
        self._known: dict[str, NodeFacts] = {}

    async def find(self, node: str) -> NodeFacts:
        """Raises `Unreachable` for a node that is not registered, or not known while the coordinator is away."""
        try:
            self._known = {lease.facts.name: lease.facts for lease in await self._nodes()}
        except Unreachable:
            if node not in self._known:
                raise
        if node not in self._known:
            raise Unreachable(f"node {node} is not registered.", hint="Does its daemon run, with the same `redis`?")
        return self._known[node]


async def open_links(
    settings: Settings,
    *,
    nodes: Callable[[], Awaitable[Sequence[NodeLease]]],
    answer: Callable[[str, NodeRequest], Awaitable[NodeReply]],
    counters: Counters | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Links:
    """The control channel, listening: its `address` and `key` are what `NodeFacts.control` and `.key` say.

    `nodes`: `Coordinator.nodes`. `answer` and `counters`: those of `Links`; the first request of another daemon may
    come at once.

    Raises:
        UsageError: the keys are unsafe or damaged, the address cannot be had, or it needs keys and there are none.
        Unreachable: the host of Redis is not known, so that it cannot be told which address faces it.
    """
    keys = load_keys(settings.keys)
    if keys is None and (urlsplit(settings.redis).hostname or "localhost") not in _HERE:
        hint = "For jobs over several hosts run `baftd keygen` on each."
        get_logger("links").warning("no_keys", why="only daemons of this host can speak to this one", hint=hint)
    links = Links(
        settings.node,
        listen=await where_to_listen(settings.listen, CONTROL_PORT, settings.redis, keys=keys is not None),
        find=Registry(nodes).find,
        answer=answer,
        keys=keys,
        allowed=AllowList(settings.keys / "allowed", clock=clock) if keys is not None else None,
        counters=counters,
        clock=clock,
    )
    await links.start()
    return links


async def where_to_listen(setting: str, port: int, redis: str, *, keys: bool) -> str:
    """The address, as host:port, that a setting such as `listen` stands for.

    With keys "auto" is this `port` of the address that faces Redis; without keys, or where Redis runs on this host for
    itself, it is any port of the loopback address. For a wildcard (0.0.0.0, ::) the address that faces Redis is taken:
    others must be told one that they can connect to.
    """
    if setting != "auto":
        host, port = parse_address(setting)
        return join_address(await _facing(redis), port) if host in ("0.0.0.0", "::") else setting
    host = await _facing(redis) if keys else "127.0.0.1"
    return join_address(host, 0 if is_loopback(host) else port)


async def _facing(redis: str) -> str:
    """The address of this host from which it reaches Redis, as the kernel's routes say. Nothing is sent."""
    parts = urlsplit(redis)
    if not parts.hostname:
        return "127.0.0.1"  # a Unix socket, or no Redis: all daemons are on this host
    try:
        found = await asyncio.get_running_loop().getaddrinfo(
            parts.hostname, parts.port or _REDIS_PORT, type=socket.SOCK_DGRAM
        )
        family, kind, protocol, _, address = found[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.connect(address)
            return str(probe.getsockname()[0])
    except OSError as error:
        raise Unreachable(
            f"the address of this host that faces Redis ({parts.hostname}) is not known: {error.strerror}.",
            hint="Set `listen` and `bulk_listen` to addresses that other nodes reach.",
        ) from error
