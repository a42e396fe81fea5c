"""Find this node's address on the network that `bulk_listen` names."""

from __future__ import annotations

import asyncio
from ipaddress import ip_network

from baftd.daemon.runtime.peer_links import resolve_listen_address
from baftd.errors import Degraded
from baftd.settings.addresses import join_address
from baftd.settings.network import BULK_PORT, parse_network
from baftd.system.interfaces import list_interfaces


async def resolve_bulk_address(setting: str, redis: str, *, keys: bool) -> str:
    """Resolve `bulk_listen` to host:port. An interface takes precedence over a host of the same name.

    Raises `Degraded` if this node is not on that network, otherwise as `resolve_listen_address`.
    """
    if setting != "auto":
        network, port = parse_network(setting)
        setting = join_address(await _find_host(network), port)
    return await resolve_listen_address(setting, BULK_PORT, redis, keys=keys)


async def _find_host(network: str) -> str:
    try:
        interfaces = list_interfaces()
        known = ", ".join(f"{one.name} ({one.addresses[0]})" for one in interfaces if one.addresses)
        hint = f"Configure that network, or choose one of this node's interfaces: {known}."
    except OSError as error:  # addresses and host names still work
        interfaces = []
        hint = f"The interfaces cannot be listed ({error.strerror}): allow AF_NETLINK sockets, or give an address."
    if "/" in network:
        found = [address for one in interfaces for address in one.addresses if address in ip_network(network)]
        problem = f"this node has no address in {network}"
    elif named := [one for one in interfaces if one.name == network]:
        found, problem = list(named[0].addresses), f"interface {network} is down or has no routable address"
    else:
        try:
            await asyncio.get_running_loop().getaddrinfo(network, None)
        except (OSError, UnicodeError):
            found, problem = [], f"{network} is neither an interface of this node nor a known host name"
        else:
            return network
    if not found:
        raise Degraded(f"cannot use bulk_listen: {problem}.", hint=hint)
    return str(found[0])
