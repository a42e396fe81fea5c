"""List this host's network interfaces, with their addresses and link speeds."""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path

SYSFS = Path("/sys/class/net")
_IFF_UP = 1
_ADDRESS_FIELDS: dict[int, tuple[int, int]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}
"""The offset and size of the address in a `struct sockaddr` of each family."""


@dataclass(frozen=True)
class Interface:
    """A network interface."""

    name: str
    addresses: tuple[IPv4Address | IPv6Address, ...]
    """IPv4 first, and none if it is down. Link-local IPv6 addresses are omitted: their scope is valid only here."""
    mbit: int = 0
    """The link speed in Mb/s, or 0 if it is unknown."""


class _IfAddrs(ctypes.Structure):
    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def list_interfaces() -> list[Interface]:
    """Return all interfaces, the fastest first. Raises `OSError`."""
    addresses: dict[str, list[IPv4Address | IPv6Address]] = {}
    for entry in _entries():
        found = addresses.setdefault(os.fsdecode(entry.name).partition(":")[0], [])  # "eth0:1" is an alias
        family = ctypes.c_ushort.from_address(entry.address).value if entry.address else socket.AF_UNSPEC
        if entry.flags & _IFF_UP and family in _ADDRESS_FIELDS:
            offset, size = _ADDRESS_FIELDS[family]
            address = ip_address(ctypes.string_at(entry.address + offset, size))
            if address.version == 4 or not address.is_link_local:
                found.append(address)
    interfaces = [
        Interface(name, tuple(sorted(found, key=lambda address: address.version)), link_speed(SYSFS / name))
        for name, found in addresses.items()
    ]
    return sorted(interfaces, key=lambda interface: (-interface.mbit, interface.name))


def _entries() -> Iterator[_IfAddrs]:
    libc, first = ctypes.CDLL(None, use_errno=True), ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)) != 0:
        raise OSError(code := ctypes.get_errno(), os.strerror(code))
    try:
        pointer = first.value
        while pointer:
            yield (entry := _IfAddrs.from_address(pointer))
            pointer = entry.next
    finally:
        libc.freeifaddrs(first)


def link_speed(directory: Path) -> int:
    """Return the Mb/s of the interface with this sysfs directory, or 0. Virtual ones report a made-up speed."""
    try:
        return max(0, int((directory / "speed").read_text())) if _has_device(directory) else 0
    except (OSError, ValueError):  # the link is down, or its driver reports no speed
        return 0


def _has_device(directory: Path) -> bool:
    return (directory / "device").exists() or any(map(_has_device, directory.glob("lower_*")))
