"""A strict protobuf wire-format reader and minimal writer, for small files with known messages.

It does not use `.proto` files. It splits a message into fields and decodes integers, packed integers and strings. The
caller lists the field numbers it knows and can keep the rest. Invalid data (truncated, too large, or with a deprecated
wire type) raises a FormatError that names the file, message and offset.

Source: https://protobuf.dev/programming-guides/encoding/
"""

from __future__ import annotations

from typing import Final, NamedTuple, NoReturn

from baftd.errors import FormatError

__all__ = [
    "BYTES",
    "FIXED32",
    "FIXED64",
    "VARINT",
    "Field",
    "Key",
    "Message",
    "bytes_field",
    "bytes_key",
    "number_field",
    "read_key",
    "read_message",
    "read_varint",
    "signed",
]

VARINT: Final = 0
FIXED64: Final = 1
BYTES: Final = 2
FIXED32: Final = 5

_WIRE_NAMES = {VARINT: "a varint", FIXED64: "8 bytes", BYTES: "bytes", FIXED32: "4 bytes"}
_FIXED_WIDTH = {FIXED64: 8, FIXED32: 4}
_MAX_VARINT = 10  # Bytes needed for 64 bits, at seven bits each.
_ALL_BITS = (1 << 64) - 1
_MAX_FIELDS = 4_000_000
_MAX_NUMBER = (1 << 29) - 1


class Field(NamedTuple):
    """A raw field. `value` is an unsigned integer for a varint and bytes otherwise. `offset` is its file offset."""

    number: int
    wire: int
    value: int | bytes
    offset: int


class Key(NamedTuple):
    """A field's key. `length` is the value's size in bytes (0 for a varint), and `at` its offset in the given data."""

    number: int
    wire: int
    length: int
    at: int


class Message:
    """The fields of one message in file order, with validating accessors.

    `what` and `source` name the message and the file in errors. Values are slices of the file and are copied only once.
    """

    __slots__ = ("fields", "offset", "source", "what")

    def __init__(self, fields: tuple[Field, ...], source: str, what: str, offset: int) -> None:
        self.fields = fields
        self.source = source
        self.what = what
        self.offset = offset

    def unknown(self, known: frozenset[int]) -> tuple[Field, ...]:
        """Return the fields whose number is not in `known`, in file order."""
        return tuple(field for field in self.fields if field.number not in known)

    def number(self, number: int, name: str, default: int | None = None) -> int:
        """Return an unsigned integer field, which is required unless `default` is given. The last occurrence wins."""
        field = self._last(number, name, VARINT)
        if field is None:
            if default is None:
                self._missing(name)
            return default
        assert isinstance(field.value, int)
        return field.value

    def text(self, number: int, name: str, limit: int) -> str:
        """Return a required string field of 1 to `limit` bytes."""
        field = self._last(number, name, BYTES)
        if field is None:
            self._missing(name)
        assert isinstance(field.value, bytes)
        if not 0 < len(field.value) <= limit:
            self.refuse(f"expected {name} to have 1 to {limit} bytes, got {len(field.value)}", field.offset)
        try:
            return field.value.decode("utf-8")
        except UnicodeDecodeError:
            self.refuse(f"{name} is not valid UTF-8", field.offset)

    def one(self, number: int, name: str) -> Message:
        """Return a nested message that must occur exactly once."""
        messages = self.many(number, name)
        if len(messages) != 1:
            if not messages:
                self._missing(name)
            self.refuse(f"{name} occurs {len(messages)} times, expected once", messages[1].offset)
        return messages[0]

    def many(self, number: int, name: str) -> tuple[Message, ...]:
        """Return all nested messages with this field number, in file order."""
        return tuple(self._message(field, name) for field in self.fields if field.number == number)

    def numbers(self, number: int, name: str, limit: int) -> tuple[int, ...]:
        """Return at most `limit` unsigned integers from a packed or unpacked repeated field."""
        values: list[int] = []
        for field in self.fields:
            if field.number != number:
                continue
            if isinstance(field.value, int):
                values.append(field.value)
            elif field.wire == BYTES:
                at = 0
                while at < len(field.value) and len(values) <= limit:
                    value, at = read_varint(field.value, at, field.offset, self.source, f"{self.what}.{name}")
                    values.append(value)
            else:
                self._wrong_wire(field, name, VARINT)
            if len(values) > limit:
                self.refuse(f"{name} has more than {limit} numbers", field.offset)
        return tuple(values)

    def refuse(self, why: str, offset: int | None = None) -> NoReturn:
        """Raise a FormatError located in this message."""
        at = self.offset if offset is None else offset
        raise FormatError(f"{self.source}: {self.what}, byte {at}: {why}.")

    def _message(self, field: Field, name: str) -> Message:
        if field.wire != BYTES:
            self._wrong_wire(field, name, BYTES)
        assert isinstance(field.value, bytes)
        return read_message(field.value, self.source, f"{self.what}.{name}", offset=field.offset)

    def _last(self, number: int, name: str, wire: int) -> Field | None:
        last = None
        for field in self.fields:
            if field.number == number:
                if field.wire != wire:
                    self._wrong_wire(field, name, wire)
                last = field
        return last

    def _wrong_wire(self, field: Field, name: str, wanted: int) -> NoReturn:
        self.refuse(f"{name} is stored as {_WIRE_NAMES[field.wire]}, not as {_WIRE_NAMES[wanted]}", field.offset)

    def _missing(self, name: str) -> NoReturn:
        self.refuse(f"{name} is missing; the file is truncated or is another kind of file")


def read_message(data: bytes, source: str, what: str, *, offset: int = 0) -> Message:
    """Split a message into fields. `offset` is the position of `data` in the file `source`.

    Raises:
        FormatError: A field extends past the message, has number 0, or has an unsupported wire type.
    """
    fields: list[Field] = []
    at = 0
    end = len(data)
    while at < end:
        start = at
        number, wire, length, at = read_key(data, at, source, what, offset=offset)
        begin = at
        value: int | bytes
        if wire == VARINT:
            value, at = read_varint(data, at, offset, source, what)
        else:
            if length > end - at:
                why = f"field {number} has length {length}, but only {end - at} bytes remain; the file is truncated"
                _fail(source, what, offset + start, why)
            value = data[at : at + length]
            at += length
        fields.append(Field(number, wire, value, offset + begin))
        if len(fields) > _MAX_FIELDS:
            _fail(source, what, offset + start, f"more than {_MAX_FIELDS} fields")
    return Message(tuple(fields), source, what, offset)


def read_key(data: bytes, at: int, source: str, what: str, *, offset: int = 0) -> Key:
    """Read the field key at `at`. The value need not be in `data`, so a large one can stay on disk.

    Raises:
        FormatError: The field number is invalid or the wire type is unsupported.
    """
    start = at
    key, at = read_varint(data, at, offset, source, what)
    number, wire = key >> 3, key & 7
    if not 0 < number <= _MAX_NUMBER:
        _fail(source, what, offset + start, f"invalid field number {number}")
    if wire == BYTES:
        length, at = read_varint(data, at, offset, source, what)
        return Key(number, wire, length, at)
    if wire != VARINT and wire not in _FIXED_WIDTH:
        _fail(source, what, offset + start, f"field {number} has unsupported wire type {wire}")
    return Key(number, wire, _FIXED_WIDTH.get(wire, 0), at)


def signed(value: int) -> int:
    """Interpret a 64-bit varint as a signed integer, which is how both int32 and int64 are stored."""
    return value - (1 << 64) if value >> 63 else value


def number_field(number: int, value: int) -> bytes:
    """Encode a signed or unsigned 64-bit integer field."""
    return _encode_varint(number << 3 | VARINT) + _encode_varint(value & _ALL_BITS)


def bytes_field(number: int, value: bytes) -> bytes:
    """Encode a field that holds bytes, UTF-8 text or a nested message."""
    return bytes_key(number, len(value)) + value


def bytes_key(number: int, length: int) -> bytes:
    """Encode the key and length that precede the value of a length-delimited field."""
    return _encode_varint(number << 3 | BYTES) + _encode_varint(length)


def _encode_varint(value: int) -> bytes:
    """Encode an unsigned varint: seven bits per byte, least significant first."""
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def read_varint(data: bytes, at: int, base: int, source: str, what: str) -> tuple[int, int]:
    """Return the varint at `at` and the next offset. `base` is the position of `data` in the file.

    Raises:
        FormatError: The varint is truncated or has more than 64 bits.
    """
    value = 0
    for index, byte in enumerate(data[at : at + _MAX_VARINT]):
        value |= (byte & 0x7F) << (7 * index)
        if byte < 0x80:
            if value >> 64:
                break
            return value, at + index + 1
    truncated = len(data) - at < _MAX_VARINT and not value >> 64
    return _fail(source, what, base + at, "a number is truncated" if truncated else "a number has more than 64 bits")


def _fail(source: str, what: str, offset: int, why: str) -> NoReturn:
    raise FormatError(f"{source}: {what}, byte {offset}: {why}.")
