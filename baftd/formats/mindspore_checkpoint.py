"""Locate parameters in MindSpore `.ckpt` files and encode their record headers, without MindSpore.

A file is a sequence of protobuf `Checkpoint` messages. Each is one record: the name, shape, type and data of a
parameter, or the next 512 MiB of a larger one. An optional trailer has "crc_num" and the CRC-32 of everything before
it, in 10 big-endian bytes. Without the trailer, truncation between two records cannot be detected.

Sources: checkpoint.proto, `save_checkpoint` and `load_checkpoint` of MindSpore 2.10.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from math import prod
from typing import NoReturn

from baftd.errors import FormatError, UsageError
from baftd.formats.mindspore_types import element_bytes
from baftd.formats.protobuf import (
    BYTES,
    VARINT,
    Key,
    bytes_field,
    bytes_key,
    number_field,
    read_key,
    read_varint,
    signed,
)
from baftd.limits import MAX_DIMENSIONS

__all__ = [
    "RECORD_BYTES",
    "CheckpointFile",
    "Parameter",
    "Reading",
    "check_parameter",
    "crc_ending",
    "read_records",
    "record_beginning",
]

RECORD_BYTES = 512 << 20
"""Maximum bytes of parameter data in one record."""
MAX_RECORDS = 1 << 22
MAX_NAME = 1024

_CRC = b"crc_num"
_CRC_BYTES = 10
_WINDOW = 4096  # Large enough for any record header.

Reading = Callable[[int, int], bytes]
"""A function that reads `length` bytes at `offset`, or fewer at the end of the file."""


@dataclass(frozen=True)
class Parameter:
    """A parameter in a file. `dtype` is MindSpore's type name, and `spans` are the (offset, length) of its data."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    spans: tuple[tuple[int, int], ...]

    @property
    def nbytes(self) -> int:
        """Return the total length of the spans."""
        return sum(length for _, length in self.spans)


@dataclass(frozen=True)
class CheckpointFile:
    """The contents of a checkpoint file.

    Attributes:
        parameters: The tensors in the file.
        crc: The stored CRC-32, or None if there is none.
        covered: The input of the CRC, as literal bytes and (offset, length) spans of the file.
        left_out: Names of entries that are not tensors (strings from `append_dict`).
        shared: True if parameters that other ranks hold may be missing (`remove_redundancy`).
        is_marked: False for a safetensors file whose metadata does not show that MindSpore wrote it.
    """

    parameters: tuple[Parameter, ...]
    crc: int | None
    covered: tuple[bytes | tuple[int, int], ...]
    left_out: tuple[str, ...] = ()
    shared: bool = False
    is_marked: bool = True


# ---------------------------------------------------------------------------------------------- writing


def record_beginning(name: str, dtype: str, shape: tuple[int, ...], nbytes: int) -> bytes:
    """Return the header that precedes the `nbytes` of data in a record. Records have no trailer.

    `shape` is the shape of the entire parameter, in each of its records.

    Raises:
        UsageError: MindSpore cannot load the type, the parameter is empty (MindSpore reads shape (0,) as a scalar), or
            `nbytes` is too large.
    """
    if element_bytes(dtype) is None:
        raise UsageError(f"MindSpore cannot load parameter {name!r} of type {dtype}.")
    if not prod(shape) or not 0 < nbytes <= RECORD_BYTES:
        raise UsageError(f"a record of parameter {name!r} of shape {shape} cannot have {nbytes} bytes.")
    header = b"".join(number_field(1, size) for size in shape) + bytes_field(2, dtype.encode())
    header += bytes_key(3, nbytes)
    tag = bytes_field(1, name.encode())
    tensor = bytes_key(2, len(header) + nbytes)
    return bytes_key(1, len(tag) + len(tensor) + len(header) + nbytes) + tag + tensor + header


def crc_ending(crc: int) -> bytes:
    """Return the file trailer for records with this CRC-32."""
    return _CRC + crc.to_bytes(_CRC_BYTES, "big")


# ---------------------------------------------------------------------------------------------- reading


def read_records(read: Reading, size: int, source: str) -> CheckpointFile:
    """Locate all parameters in the file `source` of `size` bytes, without reading their data.

    Raises:
        FormatError: The file is truncated or not a checkpoint. The message names the file, parameter and offset.
    """
    end, crc = size, None
    last = read(max(0, size - len(_CRC) - _CRC_BYTES), len(_CRC) + _CRC_BYTES)
    if last.startswith(_CRC) and len(last) == len(_CRC) + _CRC_BYTES:
        end, crc = size - len(last), int.from_bytes(last[len(_CRC) :], "big")
    parameters: dict[str, Parameter] = {}
    spans: dict[str, list[tuple[int, int]]] = {}
    texts: dict[str, None] = {}
    offset = records = 0
    previous = ""
    while offset < end:
        record = _Record(read(offset, min(_WINDOW, end - offset)), offset, end, source).parameter()
        earlier = parameters.get(record.name)
        if record.name in texts or (
            earlier is not None and (record.name, record.dtype, record.shape) != (previous, *_kind(earlier))
        ):
            _fail(source, offset, f"duplicate parameter {record.name!r}")
        offset = record.spans[-1][0] + record.spans[-1][1]
        previous = record.name
        if record.dtype == "str":
            texts[record.name] = None
        else:
            parameters[record.name] = record
            spans.setdefault(record.name, []).extend(record.spans)
        records += 1
        if records > MAX_RECORDS:
            _fail(source, offset, f"more than {MAX_RECORDS} records")
    if not parameters:
        raise FormatError(f"{source}: no parameters found: the file is empty or is not a MindSpore checkpoint.")
    joined = tuple(Parameter(name, *_kind(record), tuple(spans[name])) for name, record in parameters.items())
    for record in joined:
        check_parameter(record, source)
    return CheckpointFile(joined, crc, ((0, end),), tuple(texts))


def _kind(parameter: Parameter) -> tuple[str, tuple[int, ...]]:
    return parameter.dtype, parameter.shape


def check_parameter(one: Parameter, source: str) -> None:
    """Raise FormatError if a parameter's type is unknown or its size does not match its type and shape."""
    size = element_bytes(one.dtype)
    if size is None:
        _fail(source, one.spans[0][0], f"parameter {one.name!r} has unknown type {one.dtype!r}")
    if one.nbytes != size * prod(one.shape):
        why = (
            f"parameter {one.name!r} {one.dtype} {list(one.shape)}: expected {size * prod(one.shape)} bytes, got "
            f"{one.nbytes}"
        )
        _fail(source, one.spans[-1][0], f"{why}: the file is truncated or corrupt")


class _Record:
    """Parses a record header from `head`, the bytes at file offset `at`. `end` is where the last record ends."""

    def __init__(self, head: bytes, at: int, end: int, source: str) -> None:
        self.head = head
        self.start = at
        self.end = end
        self.source = source
        self.at = 0

    def parameter(self) -> Parameter:
        """Return the part of a parameter that this record contains."""
        record = self.key(1, BYTES, "expected the start of a record")
        stop = record.at + record.length
        if self.start + stop > self.end:
            left = self.end - self.start - record.at
            self.fail(f"a record has length {record.length}, but only {left} bytes remain; the file is truncated")
        name = self.text(1, MAX_NAME, "a record has no name")
        tensor = self.key(2, BYTES, f"{name!r} is not a tensor (MapParameter is not supported)")
        if tensor.at + tensor.length != stop:
            self.fail(f"unexpected data after the tensor of {name!r}")
        shape: list[int] = []
        while self.head[self.at : self.at + 1] == _DIMENSION:
            self.key(1, VARINT, "")
            shape.append(self.number())
        dtype = self.text(2, MAX_NAME, f"{name!r} has no type")
        content = self.key(3, BYTES, f"{name!r} has no data")
        if content.at + content.length != stop:
            self.fail(f"the data of {name!r} does not end at the end of its record")
        if len(shape) > MAX_DIMENSIONS or min(shape, default=0) < 0:
            self.fail(f"{name!r} has invalid shape {shape}")
        # MindSpore writes a scalar from `append_dict` with shape (0,).
        dims = () if shape == [0] else tuple(shape)
        return Parameter(name, dtype, dims, ((self.start + content.at, content.length),))

    def key(self, number: int, wire: int, problem: str) -> Key:
        """Read the next key. Fail with `problem` unless it has this field number and wire type."""
        if self.at >= len(self.head):
            self.fail(problem)
        key = read_key(self.head, self.at, self.source, "Checkpoint", offset=self.start)
        if (key.number, key.wire) != (number, wire):
            self.fail(problem)
        self.at = key.at
        return key

    def text(self, number: int, limit: int, problem: str) -> str:
        key = self.key(number, BYTES, problem)
        data = self.head[key.at : key.at + key.length]
        if not 0 < key.length <= limit or len(data) < key.length:
            self.fail(f"expected a name of 1 to {limit} bytes, got {key.length}")
        self.at += key.length
        try:
            return data.decode("utf-8")
        except UnicodeDecodeError:
            self.fail("a name is not valid UTF-8")

    def number(self) -> int:
        value, self.at = read_varint(self.head, self.at, self.start, self.source, "Checkpoint")
        return signed(value)

    def fail(self, why: str) -> NoReturn:
        _fail(self.source, self.start + self.at, why)


_DIMENSION = number_field(1, 0)[:1]


def _fail(source: str, at: int, why: str) -> NoReturn:
    raise FormatError(f"{source}: byte {at}: {why}.")
