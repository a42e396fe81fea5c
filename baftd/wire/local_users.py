"""Lookup of the user at the other end of a loopback TCP connection, through `/proc/net/tcp`.

Daemons without keys communicate over loopback, which every user of the host can reach.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path

__all__ = ["listener_user", "peer_user"]

_ESTABLISHED, _CLOSE_WAIT, _LISTEN = "01", "08", "0A"
"""Socket states in `/proc/net/tcp`. In other states a socket may have no owner, which is shown as uid 0."""


def peer_user(descriptor: int) -> int | None:
    """Return the uid of the peer of the socket `descriptor`, or None if it has disconnected or is on another host."""
    try:
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            local, remote = connection.getsockname(), connection.getpeername()
    except OSError:
        return None
    return _socket_owner(_format_address(*remote[:2]), _format_address(*local[:2]), (_ESTABLISHED, _CLOSE_WAIT))


def listener_user(host: str, port: int) -> int | None:
    """Return the uid that listens on a numeric local address, or None if nothing does."""
    try:
        addresses = [_format_address(candidate, port) for candidate in (host, "0.0.0.0", "::")]
    except OSError:
        return None
    users = (_socket_owner(address, None, (_LISTEN,)) for address in addresses)
    return next((user for user in users if user is not None), None)


def _socket_owner(local: str, remote: str | None, states: tuple[str, ...]) -> int | None:
    table = Path("/proc/net/tcp6" if len(local) > 13 else "/proc/net/tcp")
    for line in table.read_text().splitlines()[1:]:
        _, own, other, state, _, _, _, user, *_ = line.split()
        if own == local and state in states and remote in (None, other):
            return int(user)
    return None


def _format_address(host: str, port: int) -> str:
    """Format an address as in `/proc/net/tcp`: 32-bit words in host byte order."""
    packed = socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    words = (int.from_bytes(packed[at : at + 4], "little") for at in range(0, len(packed), 4))
    return f"{''.join(f'{word:08X}' for word in words)}:{port:04X}"
