"""The wire format of bulk connections. All integers are little-endian.

The receiver starts with HELLO: 8 bytes of magic, then a ticket. It then pipelines requests, each a 64-bit
offset and a 64-bit length within the offered data. The sender answers HELLO with one byte (`Answer`), and each request
with the raw data, in order and without framing. A zero-length request (HAS_ALL or ABORT) ends the transfer and
invalidates the ticket.

With `bulk_tls`, the whole exchange runs inside TLS. A plaintext client is then answered with ENCRYPTED. A TLS client of
a daemon without TLS is answered with NO_TLS.

The format has no version of its own: only a daemon of the same protocol can get a ticket.
"""

from __future__ import annotations

import struct
from enum import IntEnum

__all__ = [
    "ABORT",
    "HAS_ALL",
    "HELLO_BYTES",
    "MAGIC",
    "MAX_REQUEST_BYTES",
    "NO_TLS",
    "REQUEST",
    "TICKET_BYTES",
    "Answer",
    "hello",
    "parse_hello",
]

MAGIC = b"BAFTBLK1"
TICKET_BYTES = 32
HELLO_BYTES = len(MAGIC) + TICKET_BYTES
REQUEST = struct.Struct("<QQ")
HAS_ALL = REQUEST.pack(0, 0)
ABORT = REQUEST.pack(1, 0)
MAX_REQUEST_BYTES = 64 << 20
"""Maximum length of one request."""
NO_TLS = bytes.fromhex("15030300020246")
"""A fatal TLS "protocol version" alert."""


class Answer(IntEnum):
    """The answer to HELLO."""

    READY = 1
    UNKNOWN = 2
    """The ticket is used, expired or was never issued."""
    ENCRYPTED = 3
    """The server accepts only encrypted connections."""


def hello(ticket: bytes) -> bytes:
    """Return the HELLO message that opens a connection."""
    return MAGIC + ticket


def parse_hello(data: bytes) -> bytes | None:
    """Return the ticket of a HELLO message, or None if the message is invalid."""
    return data[len(MAGIC) :] if len(data) == HELLO_BYTES and data.startswith(MAGIC) else None
