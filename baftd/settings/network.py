"""Parse `bulk_listen`, which can name an interface or a subnet so that one value serves all nodes."""

from __future__ import annotations

import re
from ipaddress import ip_network

from baftd.settings.addresses import parse_address

BULK_PORT = 7412

_INTERFACE = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,14}")
_SUBNET = re.compile(r"(?P<bracket>\[)?(?P<subnet>[0-9A-Fa-f:.]+/[0-9.]+)(?(bracket)\])(?::(?P<port>[0-9]{1,5}))?")


def parse_network(text: str) -> tuple[str, int]:
    """Return the interface, subnet or host, and the port. Raise `ValueError` for anything else."""
    text = text.strip()
    if _INTERFACE.fullmatch(text) and text.lower() not in ("off", "none"):
        return text, BULK_PORT
    try:
        if (match := _SUBNET.fullmatch(text)) and (port := int(match["port"] or BULK_PORT)) <= 0xFFFF:
            return str(ip_network(match["subnet"], strict=False)), port
        return parse_address(text)
    except ValueError:
        raise ValueError(
            f'{text!r} is not a valid address, interface or subnet; expected one such as "10.0.0.3:7412", "ib0", '
            '"10.1.0.0/16" or "[fd00::/64]:7412"'
        ) from None
