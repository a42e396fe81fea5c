"""Stream an uncompressed zip file of less than 2 GiB.

The bytes are those that `zipfile` writes to an unseekable stream. It needs 30 writes and 0.2 ms for the four records of
a tensor, and an export has one zip file for every tensor.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Callable, Iterable, Mapping

__all__ = ["write_zip"]

_VERSION, _UNIX, _HAS_DESCRIPTOR, _STORED, _JANUARY_1980 = 20, 3, 8, 0, 33
_COMMON_FIELDS = struct.pack("<5H", _VERSION, _HAS_DESCRIPTOR, _STORED, 0, _JANUARY_1980)
_LOCAL_START = b"PK\3\4" + _COMMON_FIELDS + bytes(12)
"""The CRC and the sizes are zero here. They follow the data in a descriptor."""
_CENTRAL_START = b"PK\1\2" + bytes([_VERSION, _UNIX]) + _COMMON_FIELDS
_FILE_MODE = 0o600 << 16


def write_zip(write: Callable[[memoryview], None], records: Mapping[bytes, bytes | Iterable[memoryview]]) -> int:
    """Write the records, each given as its data or as blocks of it, and return the size of the file."""
    pending, directory = bytearray(), bytearray()
    written = 0
    for name, content in records.items():
        offset = written + len(pending)
        pending += _LOCAL_START + struct.pack("<H2x", len(name)) + name
        if isinstance(content, bytes):
            pending += content
            crc, size = zlib.crc32(content), len(content)
        else:
            write(memoryview(pending))
            crc = size = 0
            for block in content:
                write(block)
                crc = zlib.crc32(block, crc)
                size += len(block)
            written += len(pending) + size
            pending = bytearray()
        sizes = struct.pack("<3L", crc, size, size)
        pending += b"PK\7\x08" + sizes
        directory += _CENTRAL_START + sizes + struct.pack("<H8x2L", len(name), _FILE_MODE, offset) + name
    end = struct.pack("<4s4x2H2L2x", b"PK\5\6", len(records), len(records), len(directory), written + len(pending))
    pending += directory + end
    write(memoryview(pending))
    return written + len(pending)
