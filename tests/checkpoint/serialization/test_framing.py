"""Record framing: appended records are read back and all corruption is detected."""

from __future__ import annotations

import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.checkpoint.serialization.framing import HEADER_BYTES, encode_record, read_manifest, replay, salvage
from baftd.errors import FormatError

scalars = st.none() | st.booleans() | st.integers(-(1 << 63), (1 << 64) - 1) | st.floats(allow_nan=False)
plain = scalars | st.text(max_size=8) | st.binary(max_size=8)
values = st.recursive(
    plain,
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4) | st.integers(0, 9), inner, max_size=4)
    ),
    max_leaves=12,
)


@given(records=st.lists(values, max_size=6))
def test_records_round_trip(records: list[object]) -> None:
    data = b"".join(encode_record(record) for record in records)
    found = replay(data)
    assert (list(found.records), found.good_bytes, found.problem, found.torn) == (records, len(data), None, False)


@settings(max_examples=60)
@given(records=st.lists(values, min_size=1, max_size=4), data=st.data())
def test_truncation_at_any_byte_is_a_torn_tail(records: list[object], data: st.DataObject) -> None:
    frames = [encode_record(record) for record in records]
    encoded = b"".join(frames)
    cut = data.draw(st.integers(0, len(encoded) - 1))
    zeros = data.draw(st.integers(0, 30))
    truncated = encoded[:cut] + bytes(zeros)
    complete = [n for n in range(len(frames) + 1) if truncated.startswith(b"".join(frames[:n]))][-1]
    good = len(b"".join(frames[:complete]))
    found = replay(truncated)
    assert (list(found.records), found.good_bytes) == (records[:complete], good)
    if len(truncated) > good:
        assert found.problem is not None
        assert found.torn, f"{cut} of {len(encoded)} and {zeros} zeros: {found.problem}"


def test_every_flipped_bit_is_detected_and_later_records_are_salvaged() -> None:
    frames = [encode_record({"k": "slot", "step": n, "digest": bytes(range(16))}) for n in range(3)]
    encoded = b"".join(frames)
    for position in range(len(frames[0]), len(frames[0]) + len(frames[1])):
        for bit in range(8):
            damaged = bytearray(encoded)
            damaged[position] ^= 1 << bit
            found = replay(bytes(damaged))
            assert len(found.records) == 1
            assert found.good_bytes == len(frames[0])
            assert found.problem is not None
            assert f"at byte {len(frames[0])}" in found.problem
            assert salvage(bytes(damaged), found.good_bytes)[-1] == {"k": "slot", "step": 2, "digest": bytes(range(16))}


@settings(max_examples=300)
@given(data=st.binary(max_size=64))
def test_garbage_never_raises(data: bytes) -> None:
    for rest in (data, b"BR\x01\x00" + data, encode_record(1) + data):
        found = replay(rest)
        assert found.good_bytes <= len(rest)
        assert found.problem is not None or found.good_bytes == len(rest)
        salvage(rest, 0)


def test_unencodable_values_invalid_payloads_and_unknown_versions_are_refused() -> None:
    for value in (object(), {1, 2}, 1 << 64, "\ud800", [object()]):
        with pytest.raises(FormatError, match="cannot encode"):
            encode_record(value)
    deep: list[object] = []
    for _ in range(5000):
        deep = [deep]
    with pytest.raises(FormatError):
        encode_record(deep)
    import struct
    import zlib

    def framed(payload: bytes, version: int = 1) -> bytes:
        start = struct.pack("<2sBBI", b"BR", version, 0, len(payload))
        return start + struct.pack("<I", zlib.crc32(payload, zlib.crc32(start))) + payload

    for payload in (b"\xc1", b"\xd4\x01x", b"\x92\x01", b"\x01\x02", b"\xa1\xff", b"\x81\x90\x01", b"", b"\x91" * 5000):
        found = replay(framed(payload))
        assert found.problem is not None
        assert "not valid MessagePack" in found.problem, payload
    other = replay(framed(b"\x01", version=2))
    assert other.problem == "unsupported framing version 2 (expected 1) at byte 0"
    assert not replay(encode_record(random.Random(0).randbytes(100))[: HEADER_BYTES + 5] + b"\xff" * 200).torn


def test_a_manifest_with_missing_or_extra_data_is_refused() -> None:
    one = encode_record("x")
    assert read_manifest(one, "/m") == ["x"]
    assert read_manifest(one + one, "/m", records=None) == ["x", "x"]
    for data in (b"", one + one, one + b"\0", one[:-1]):
        with pytest.raises(FormatError, match="/m is damaged"):
            read_manifest(data, "/m")
