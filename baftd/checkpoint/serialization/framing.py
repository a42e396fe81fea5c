"""CRC-framed MessagePack records, the on-disk framing of journals and manifests.

A record is a 12-byte header followed by the payload. All numbers are little-endian.

    0  2  magic b"BR"
    2  1  version, 1
    3  1  zero
    4  4  length of the payload in bytes
    8  4  CRC-32 of bytes 0-7 and the payload
    12    payload: one MessagePack value without extension types

A journal is a sequence of records, possibly with a torn tail. A manifest is exactly a fixed number of records.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass
from typing import Any

import msgpack

from baftd.errors import FormatError

__all__ = ["HEADER_BYTES", "MAX_RECORD", "ReplayResult", "encode_record", "read_manifest", "replay", "salvage"]

HEADER_BYTES = 12
MAX_RECORD = 64 << 20
"""The maximum payload size in bytes. A larger length field is treated as corruption."""

_MAGIC = b"BR"
_VERSION = 1
_HEADER = struct.Struct("<2sBBII")
_START = _MAGIC + bytes((_VERSION, 0))


@dataclass(frozen=True)
class ReplayResult:
    """The records read from a buffer. `good_bytes` is the length of its intact prefix."""

    records: tuple[Any, ...]
    good_bytes: int
    problem: str | None
    """The reason why reading stopped early, or None if all data was read."""
    torn: bool = False
    """True if the problem looks like an interrupted append, and False for corruption before the end.

    Either the data ends inside the last record, or only zeros follow because the file size was persisted before its
    data.
    """


def encode_record(value: Any) -> bytes:
    """Frame one value, which may consist of None, bool, int, float, str, bytes, list, tuple and dict.

    Raises:
        FormatError: The value cannot be encoded as MessagePack or exceeds `MAX_RECORD`.
    """
    try:
        payload: bytes = msgpack.packb(value, use_bin_type=True)
    except (TypeError, ValueError, OverflowError) as error:
        raise FormatError(f"cannot encode record: {error}") from error
    if len(payload) > MAX_RECORD:
        raise FormatError(f"a record of {len(payload)} bytes is longer than the limit of {MAX_RECORD}")
    start = _HEADER.pack(_MAGIC, _VERSION, 0, len(payload), 0)[:8]
    return start + struct.pack("<I", zlib.crc32(payload, zlib.crc32(start))) + payload


def replay(data: bytes | memoryview) -> ReplayResult:
    """Read records up to the end or the first corrupt one. Corrupt data never raises."""
    view = memoryview(data)
    records: list[Any] = []
    offset = 0
    while offset < len(view):
        result = _read_record(view, offset)
        if isinstance(result, str):
            return ReplayResult(tuple(records), offset, f"{result} at byte {offset}", torn=_is_torn(view, offset))
        value, offset = result
        records.append(value)
    return ReplayResult(tuple(records), offset, None)


def salvage(data: bytes | memoryview, damaged_at: int) -> tuple[Any, ...]:
    """Return the intact records after the corruption at byte `damaged_at`, located by magic and checksum."""
    view = memoryview(data)
    raw = bytes(view)
    records: list[Any] = []
    offset = raw.find(_START, damaged_at + 1)
    while offset >= 0:
        result = _read_record(view, offset)
        if isinstance(result, str):
            offset = raw.find(_START, offset + 1)
            continue
        value, end = result
        records.append(value)
        offset = raw.find(_START, end)
    return tuple(records)


def read_manifest(data: bytes | memoryview, where: str, records: int | None = 1) -> list[Any]:
    """Read exactly `records` intact records, or at least one if None. Otherwise raise `FormatError` naming `where`."""
    result = replay(data)
    if result.problem is not None:
        raise FormatError(f"{where} is damaged: {result.problem} of {len(data)}.")
    if not result.records or records not in (None, len(result.records)):
        raise FormatError(
            f"{where} is damaged: expected {records or 'one or more'} records, got {len(result.records)}."
        )
    return list(result.records)


def _read_record(view: memoryview, offset: int) -> tuple[Any, int] | str:
    """Return the value at `offset` and the offset of the next record, or a description of the corruption."""
    if len(view) - offset < HEADER_BYTES:
        return "truncated record header"
    magic, version, zero, length, crc = _HEADER.unpack_from(view, offset)
    if magic != _MAGIC or zero != 0:
        return "invalid record magic"
    if version != _VERSION:
        return f"unsupported framing version {version} (expected {_VERSION})"
    if length > MAX_RECORD:
        return f"invalid record length {length}"
    end = offset + HEADER_BYTES + length
    if end > len(view):
        return "truncated record payload"
    payload = view[offset + HEADER_BYTES : end]
    if zlib.crc32(payload, zlib.crc32(view[offset : offset + 8])) != crc:
        return "record checksum mismatch"
    try:
        value = msgpack.unpackb(payload, raw=False, strict_map_key=False, ext_hook=_refuse_extension)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        return f"record payload is not valid MessagePack ({type(error).__name__})"
    return value, end


def _is_torn(view: memoryview, offset: int) -> bool:
    rest = bytes(view[offset:])
    written = rest.rstrip(b"\0")  # The file size may have been persisted before its data.
    if len(rest) < HEADER_BYTES or len(written) < len(_START):
        return _START.startswith(written[: len(_START)])
    magic, version, _, length, _ = _HEADER.unpack_from(rest)
    begun = magic == _MAGIC and version == _VERSION and length <= MAX_RECORD
    return bool(begun and HEADER_BYTES + length >= len(written))


def _refuse_extension(code: int, data: bytes) -> Any:
    raise ValueError(f"extension type {code} ({len(data)} bytes) is not allowed here")
