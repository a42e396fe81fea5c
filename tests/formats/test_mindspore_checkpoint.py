"""Test MindSpore checkpoint files: round trips, and errors for truncated or corrupt files.

`tests/mindspore` checks compatibility with MindSpore itself.
"""

from __future__ import annotations

import json
import zlib
from math import prod

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from baftd.errors import FormatError, UsageError
from baftd.formats.mindspore_checkpoint import (
    RECORD_BYTES,
    CheckpointFile,
    crc_ending,
    read_records,
    record_beginning,
)
from baftd.formats.mindspore_safetensors import read_header, render_header
from baftd.formats.mindspore_types import element_bytes, tag_of, type_of

TYPES = {"Bool": 1, "Int4": 1, "Int8": 1, "BFloat16": 2, "Float32": 4, "Int64": 8}
Given = dict[str, tuple[str, tuple[int, ...]]]

parameters = st.dictionaries(
    st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=20),
    st.tuples(st.sampled_from(sorted(TYPES)), st.lists(st.integers(1, 4), max_size=3).map(tuple)),
    min_size=1,
    max_size=4,
)


def content(dtype: str, shape: tuple[int, ...], salt: int) -> bytes:
    return bytes((salt + at) % 256 for at in range(TYPES[dtype] * prod(shape)))


def ckpt(given: Given, most: int = 9) -> tuple[bytes, list[int]]:
    """A file whose records have `most` bytes of content at most, and where each record ends."""
    data, ends = b"", []
    for salt, (name, (dtype, shape)) in enumerate(given.items()):
        whole = content(dtype, shape, salt)
        for at in range(0, len(whole), most):
            part = whole[at : at + most]
            data += record_beginning(name, dtype, shape, len(part)) + part
            ends.append(len(data))
    return data, ends


def read(data: bytes) -> CheckpointFile:
    return read_records(lambda at, length: data[at : at + length], len(data), "f.ckpt")


def check(found: CheckpointFile, given: Given, data: bytes) -> None:
    assert {one.name: (one.dtype, one.shape) for one in found.parameters} == given
    order = list(given)
    for one in found.parameters:
        whole = b"".join(data[at : at + length] for at, length in one.spans)
        assert whole == content(one.dtype, one.shape, order.index(one.name))


@settings(max_examples=80, deadline=None)
@given(parameters, st.booleans())
def test_what_is_written_is_read(given: Given, sealed: bool) -> None:
    data, _ = ckpt(given)
    crc = zlib.crc32(data)
    data += crc_ending(crc) if sealed else b""
    found = read(data)
    check(found, given, data)
    assert found.crc == (crc if sealed else None)
    assert found.covered == ((0, len(data) - 17 * sealed),)


@settings(max_examples=80, deadline=None)
@given(parameters, st.data())
def test_a_file_that_is_cut_off_is_refused_or_has_fewer_parameters(given: Given, data: st.DataObject) -> None:
    whole, ends = ckpt(given)
    cut = data.draw(st.integers(0, len(whole) - 1))
    try:
        found = read(whole[:cut])
    except FormatError:
        return
    assert cut in ends
    assert len(found.parameters) < len(given)


@settings(max_examples=100, deadline=None)
@given(parameters, st.data())
def test_damage_is_one_error_or_another_file(given: Given, data: st.DataObject) -> None:
    whole = bytearray(ckpt(given)[0])
    whole[data.draw(st.integers(0, len(whole) - 1))] ^= data.draw(st.integers(1, 255))
    try:
        found = read(bytes(whole))
    except FormatError:
        return
    assert all(at + length <= len(whole) for one in found.parameters for at, length in one.spans)


def test_what_mindspore_could_not_load_is_not_written() -> None:
    for shape, dtype, nbytes in [((0,), "Float32", 0), ((4,), "Float8E5M2", 4), ((1 << 30,), "Int8", RECORD_BYTES + 1)]:
        with pytest.raises(UsageError, match="'w'"):
            record_beginning("w", dtype, shape, nbytes)
    assert [type_of(tag_of(name)) for name in TYPES] == list(TYPES)
    assert {name: element_bytes(name) for name in TYPES} == TYPES


@settings(max_examples=60, deadline=None)
@given(parameters, st.data())
def test_safetensors_go_both_ways(given: Given, data: st.DataObject) -> None:
    listed = [(name, dtype, shape, TYPES[dtype] * prod(shape)) for name, (dtype, shape) in given.items()]
    body = b"".join(content(dtype, shape, salt) for salt, (dtype, shape) in enumerate(given.values()))
    whole = render_header(listed) + body
    if "__metadata__" in given or "format" in given:
        return
    found = read_header(lambda at, length: whole[at : at + length], len(whole), "f")
    check(found, given, whole)
    cut = data.draw(st.integers(0, len(whole) - 1))
    with pytest.raises(FormatError, match="f: "):
        read_header(lambda at, length: whole[:cut][at : at + length], cut, "f")


ONE = {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}


@pytest.mark.parametrize(
    ("header", "says"),
    [
        ([], "not a JSON object"),
        ({"__metadata__": {"a": 1}}, "not an object of strings"),
        (
            {"__metadata__": {"crc_num": "x"}, "w": {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}},
            "is not a number",
        ),
        ({"w": 3}, "parameter 'w' has an invalid header entry: 3"),
        ({"w": {"dtype": "U8", "shape": [2], "data_offsets": [0, 1]}}, "expected 2 bytes, got 1"),
        ({"w": {"dtype": "F7", "shape": [1], "data_offsets": [0, 1]}}, "unknown type 'F7'"),
        ({}, "it has no parameters"),
    ],
)
def test_headers_that_make_no_sense(header: object, says: str) -> None:
    text = json.dumps(header).encode()
    whole = len(text).to_bytes(8, "little") + text + b"\0"
    with pytest.raises(FormatError, match=says):
        read_header(lambda at, length: whole[at : at + length], len(whole), "f")
