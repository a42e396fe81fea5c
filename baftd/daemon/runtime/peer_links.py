"""Setup of the control channel to other daemons: its listen address and its keys."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from baftd.checkpoint.model.membership import NodeInfo
from baftd.checkpoint.model.node_view import NodeView
from baftd.errors import Unreachable
from baftd.settings import Settings
from baftd.settings.addresses import is_loopback, join_address, parse_address
from baftd.settings.redis_url import redis_endpoints
from baftd.telemetry import get_logger
from baftd.telemetry.counters import Counters
from baftd.wire.keys import AllowList, load_keys
from baftd.wire.links import Links
from baftd.wire.messages.nodes import NodeReply, NodeRequest

__all__ = ["CONTROL_PORT", "find_node", "open_links", "resolve_listen_address"]

CONTROL_PORT = 7411

_LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")


async def find_node(
    nodes: Callable[[], Awaitable[NodeView]], node: str, *, vanished: Callable[[], Mapping[str, NodeInfo]] = dict
) -> NodeInfo:
    """Return a node's metadata from `nodes`, which is `Coordinator.nodes`. Raises `Unreachable` if it is not listed.

    `vanished` returns the nodes that an emptied Redis has forgotten. They may only be cut off from it.
    """
    if lease := (await nodes()).get(node):
        return lease.info
    if info := vanished().get(node):
        return info
    raise Unreachable(
        f"node {node} is not registered.",
        hint="Check that its daemon is running, and that its `redis` setting names the same server and database.",
    )


async def open_links(
    settings: Settings,
    *,
    nodes: Callable[[], Awaitable[NodeView]],
    answer: Callable[[str, NodeRequest], Awaitable[NodeReply]],
    vanished: Callable[[], Mapping[str, NodeInfo]] = dict,
    counters: Counters | None = None,
    clock: Callable[[], float] = time.monotonic,
) -> Links:
    """Open the control channel and start listening.

    The `address` and `key` of the result go into `NodeInfo.control` and `NodeInfo.key`. `nodes` and `vanished` are
    passed to `find_node`, and `answer` and `counters` to `Links`. Requests from other daemons may arrive immediately.

    Raises:
        UsageError: The keys are insecure, corrupt, or missing but required, or the address cannot be bound.
        Unreachable: The Redis host cannot be resolved, so the local address that routes to it is unknown.
    """
    keys = load_keys(settings.keys)
    if keys is None and any(host not in _LOCAL_HOSTS for host, _ in redis_endpoints(settings.redis)):
        hint = "For multi-host jobs, run `baftd keygen` on each host."
        get_logger("links").warning("no_keys", why="only daemons on this host can connect", hint=hint)

    async def read_nodes() -> NodeView:
        view = await nodes()
        links.cluster_size = len(view)
        return view

    links = Links(
        settings.node,
        listen=await resolve_listen_address(settings.listen, CONTROL_PORT, settings.redis, keys=keys is not None),
        find=partial(find_node, read_nodes, vanished=vanished),
        answer=answer,
        keys=keys,
        allowed=AllowList(settings.keys / "allowed", clock=clock) if keys is not None else None,
        counters=counters,
        clock=clock,
    )
    await links.start()
    return links


async def resolve_listen_address(setting: str, port: int, redis: str, *, keys: bool) -> str:
    """Resolve a setting such as `listen` to host:port.

    With keys, "auto" means `port` on the local address that routes to Redis. Without keys, or if Redis is reached over
    loopback, it means any port on the loopback address. A wildcard (0.0.0.0, ::) also resolves to the address that
    routes to Redis, because other nodes need an address that they can connect to.
    """
    if setting != "auto":
        host, port = parse_address(setting)
        return join_address(await _local_address_toward(redis), port) if host in ("0.0.0.0", "::") else setting
    host = await _local_address_toward(redis) if keys else "127.0.0.1"
    return join_address(host, 0 if is_loopback(host) else port)


async def _local_address_toward(redis: str) -> str:
    """Return the local address that the kernel would use to reach Redis. No packet is sent.

    With Sentinel, use the first Sentinel that has a route, preferring one that is not reached over loopback.
    """
    errors: list[str] = []
    loopback = ""
    for host, port in redis_endpoints(redis):
        try:
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_DGRAM)
            family, kind, protocol, _, address = found[0]
            with socket.socket(family, kind, protocol) as probe:
                probe.connect(address)
                local = str(probe.getsockname()[0])
        except OSError as error:
            errors.append(f"({host}): {error.strerror}")
            continue
        if not is_loopback(local):
            return local
        loopback = loopback or local
    if errors:
        raise Unreachable(
            f"cannot determine the local address that routes to Redis {', '.join(errors)}.",
            hint="Set `listen` and `bulk_listen` to addresses that other nodes can reach.",
        )
    return loopback or "127.0.0.1"  # with a Unix socket or without Redis, all daemons are on this host
