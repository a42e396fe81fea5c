"""Parse and format network addresses, such as `10.0.0.3:7411`, `[fd00::3]:7411` and `gpu-03:7411`."""

from __future__ import annotations

import ipaddress
import re

__all__ = ["is_loopback", "join_address", "parse_address"]

_ADDRESS = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.]+(?:%\w+)?)\]|(?P<host>[A-Za-z0-9._-]+)):(?P<port>[0-9]{1,5})")


def parse_address(text: str) -> tuple[str, int]:
    """Return the host, without IPv6 brackets, and the port. Raise `ValueError` for an invalid address."""
    match = _ADDRESS.fullmatch(text.strip())
    if match is None or int(match["port"]) > 0xFFFF:
        raise ValueError(f'{text!r} is not a valid address; expected one such as "10.0.0.3:7411" or "[fd00::3]:7411"')
    return match["six"] or match["host"], int(match["port"])


def join_address(host: str, port: int) -> str:
    """Format a host and port. This is the inverse of `parse_address`."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return True for a loopback IP address. Return False for host names, which can resolve to anything."""
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False
