"""Serialize auxiliary state as a typed MessagePack tree that preserves types and values.

    4 bytes "BST1", then one MessagePack value. Plain types use MessagePack's own (nil, bool, 64-bit int, float64,
    str, bin, array = list, map = dict). The rest are extension types:

    code  type                      payload (MessagePack unless noted)
    1     tuple                     array
    2     set                       array, sorted by encoded bytes
    3     frozenset                 array, sorted by encoded bytes
    4     int beyond 64 bits        two's complement, big-endian
    5     complex                   two float64, little-endian
    6     bytearray                 the bytes
    7     numpy array               [dtype, shape, "C" or "F", data]
    8     numpy scalar              [dtype, data]; dtype "str" or "bytes" for numpy.str_ and numpy.bytes_
    9     TreeTensor                [dtype, shape, data]
    10    enum member               ["module:Class", value]
    11    OrderedDict               map
    12    defaultdict               [name of the factory, or nil; map]

A numpy dtype is stored as the result of `numpy.lib.format.dtype_to_descr`: a string, or a list for a structured dtype.

Not preserved: object identity, strides other than C and Fortran order, an array's read-only flag, the insertion order
of a set, and the signaling bit of a NaN on processors that drop it. An enum member is decoded as its value unless the
caller passes its class. Other subclasses and all non-data objects are rejected with an error that names their path
(`extra.lr.lr_lambdas[0]: function`).

Decoding never executes code: names in the data are looked up only in this module's tables and the caller's enums.
"""

from __future__ import annotations

import enum
import struct
import sys
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from math import prod
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, cast

import msgpack

from baftd.errors import FormatError, StateTreeError

if TYPE_CHECKING:
    from baftd.checkpoint.serialization.shard import BytesLike

__all__ = [
    "MAX_DEPTH",
    "MAX_TREE_BYTES",
    "TreeTensor",
    "all_equal",
    "check_size",
    "decode",
    "encode",
    "transform",
    "validate",
]

MAGIC: Final = b"BST1"
MAX_DEPTH: Final = 64
"""The maximum nesting of containers. A deeper tree is either cyclic or not training state."""
MAX_TREE_BYTES: Final = 1 << 30
MAX_DIMENSIONS: Final = 64

_TUPLE, _SET, _FROZENSET, _INT, _COMPLEX, _BYTEARRAY, _ARRAY, _SCALAR, _TENSOR, _ENUM, _ORDERED, _DEFAULT = range(1, 13)
_Shortcut = Callable[[object, Callable[[object, int], bytes]], bytes]
_PLAIN = frozenset({NoneType, bool, float, str, bytes})
_SCALARS = frozenset({NoneType, bool, int, float})
_CONTAINERS = frozenset({list, tuple, dict, OrderedDict, defaultdict})
_SIZE_HINT = "Plain data is limited to 1 GiB per rank. Keep large values in tensors, which have no limit."
_PAIR = struct.Struct("<dd")
_LOW, _HIGH = -(1 << 63), (1 << 64) - 1
_FACTORIES: dict[str, type] = {
    factory.__name__: factory for factory in (bool, bytes, complex, dict, float, frozenset, int, list, set, str, tuple)
}
_ARRAY_KINDS = frozenset("biufcSUVmM")
_UNREADABLE = (
    ValueError,
    TypeError,
    LookupError,
    ArithmeticError,
    RecursionError,
    MemoryError,
    SyntaxError,  # Raised by numpy for an invalid dtype string.
    struct.error,
    msgpack.UnpackException,
)


@dataclass(frozen=True)
class TreeTensor:
    """A framework tensor as converted by its adapter.

    Attributes:
        dtype: A safetensors tag or the name of another dtype.
        data: The elements in row-major order. Any buffer is accepted, and it is decoded as bytes.
    """

    dtype: str
    shape: tuple[int, ...]
    data: BytesLike


class _UnsupportedValue(Exception):
    """An internal error for a value that cannot be serialized. `steps` is the path to it, innermost first."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem
        self.steps: list[str] = []


# -------------------------------------------------------------------------------------------------- encoding


def encode(value: object, path: str = "", *, shortcut: _Shortcut | None = None) -> bytes:
    """Serialize `value`. `path` is its name in error messages.

    `shortcut` is a faster encoder of common values. Its second argument encodes any other value at a given depth.

    Raises:
        StateTreeError: A value is unsupported (the error names its path) or the result is too large.
    """
    try:
        data = MAGIC + (_encode_at(value, 0) if shortcut is None else shortcut(value, _encode_at))
    except _UnsupportedValue as unsupported:
        if shortcut is not None:  # it does not record the path
            return encode(value, path)
        where = path + "".join(reversed(unsupported.steps))
        where = (where if path else where.removeprefix(".")) or "auxiliary state"
        if len(where) > 200:
            where = f"{where[:100]} ... {where[-80:]}"
        raise StateTreeError(
            f"{where}: {unsupported.problem}.",
            hint="Only plain data can be saved. Store its contents as numbers, strings, lists, dicts or arrays.",
        ) from None
    except (ValueError, MemoryError) as error:
        cause = str(error) or "the process is out of memory"
        raise StateTreeError(f"{path or 'auxiliary state'}: too large to encode ({cause}).", hint=_SIZE_HINT) from error
    if len(data) > MAX_TREE_BYTES:
        raise _too_large(path, len(data))
    return data


def check_size(value: object, path: str = "") -> None:
    """Raise `StateTreeError` if the plain containers, strings and bytes in `value` alone exceed the limit.

    This visits each container once. Encoding repeats a shared one for every reference, which may never end.
    """
    sizes: dict[int, int] = {}

    def min_size(item: object, depth: int) -> int:
        if type(item) in (str, bytes, bytearray):
            return 1 + len(cast("bytes", item))
        if type(item) not in _CONTAINERS or depth >= MAX_DEPTH:
            return 1
        if id(item) not in sizes:
            sizes[id(item)] = 1  # `encode` names a cycle
            parts = item.values() if isinstance(item, dict) else cast("Collection[object]", item)
            is_flat = _SCALARS.issuperset(map(type, parts))
            sizes[id(item)] += len(parts) if is_flat else sum(min_size(part, depth + 1) for part in parts)
        return sizes[id(item)]

    if (size := min_size(value, 0)) > MAX_TREE_BYTES:
        raise _too_large(path, size)


def _too_large(path: str, size: int) -> StateTreeError:
    message = f"{path or 'auxiliary state'}: {size} bytes exceed the limit of {MAX_TREE_BYTES}."
    return StateTreeError(message, hint=_SIZE_HINT)


def validate(value: object, path: str = "") -> None:
    """Raise `StateTreeError` if `encode` would reject `value`."""
    encode(value, path)


def _encode_at(value: Any, depth: int) -> bytes:
    is_array = type(value) is getattr(sys.modules.get("numpy"), "ndarray", None)
    if is_array and value.ndim == 1 and value.size and value.dtype.isbuiltin == 1 and value.dtype.kind in "biuf":
        return _vector_prefix(value.dtype.char, value.size) + cast("bytes", value.tobytes())
    return _pack(_to_wire(value, depth))


@lru_cache(maxsize=64)
def _vector_prefix(code: str, size: int) -> bytes:
    """Return the bytes that precede the elements of a one-dimensional array. RNG state has one at every step."""
    numpy = sys.modules["numpy"]
    zeros = numpy.zeros(size, code)
    return _pack(_array_to_wire(zeros, numpy))[: -zeros.nbytes]


def _pack(value: object) -> bytes:
    return cast("bytes", msgpack.packb(value, use_bin_type=True, strict_types=True, unicode_errors="surrogatepass"))


def _ext(code: int, payload: bytes) -> msgpack.ExtType:
    return msgpack.ExtType(code, payload)


def _to_wire(value: object, depth: int) -> Any:
    """Replace every value that MessagePack does not support with an ExtType."""
    kind = type(value)
    if kind in _PLAIN:
        return value
    if kind is int:
        return _int_to_wire(cast("int", value))
    writer = _WRITERS.get(kind)
    if writer is not None:
        if depth >= MAX_DEPTH:
            raise _UnsupportedValue(f"nested deeper than {MAX_DEPTH} containers (does it contain itself?)")
        return writer(value, depth + 1)
    if isinstance(value, enum.Enum):
        return _enum_to_wire(value, depth)
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        if kind is numpy.ndarray:
            return _array_to_wire(value, numpy)
        if isinstance(value, numpy.generic):
            return _scalar_to_wire(value, numpy)
    raise _UnsupportedValue(_describe(value))


def _describe(value: object) -> str:
    kind = type(value)
    name = kind.__qualname__ if kind.__module__ in ("builtins", None) else f"{kind.__module__}.{kind.__qualname__}"
    for base in (dict, list, tuple, set, frozenset, str, int, float, bytes):
        if isinstance(value, base):
            return f"{name} (a subclass of {base.__name__}, whose type could not be restored)"
    return name


def _int_to_wire(value: int) -> object:
    if _LOW <= value <= _HIGH:
        return value
    return _ext(_INT, value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True))


def _items(values: Iterable[object], depth: int) -> list[Any]:
    """Convert the items of a sequence. Plain items take a fast path, because Python's RNG state has 625 numbers."""
    items = list(values)
    kinds = set(map(type, items))
    if kinds <= _PLAIN:
        return items
    if kinds == {int}:
        numbers = cast("list[int]", items)
        if min(numbers) >= _LOW and max(numbers) <= _HIGH:
            return items
    out = []
    for index, item in enumerate(items):
        try:
            out.append(_to_wire(item, depth))
        except _UnsupportedValue as refused:
            refused.steps.append(f"[{index}]")
            raise
    return out


def _mapping(value: dict[Any, Any], depth: int) -> dict[Any, Any]:
    out: dict[Any, Any] = {}
    named = True
    for key, item in value.items():
        try:
            if type(key) is str:
                out[key] = item if type(item) in _PLAIN else _to_wire(item, depth)
            else:
                named = False
                out[_key(key, depth)] = _to_wire(item, depth)
        except _UnsupportedValue as refused:
            refused.steps.append(f".{key}" if type(key) is str else f"[{_format_key(key)}]")
            raise
    if not named and _keys_collide(value):
        raise _UnsupportedValue("dict with two keys that are equal once an enum member is replaced by its value")
    return out


def _format_key(key: object) -> str:
    return f"<{type(key).__name__}>" if hasattr(type(key), "__array__") else f"{key!r:.80}"


def _key(key: object, depth: int) -> object:
    if not _hashable_when_read(key):
        raise _UnsupportedValue(f"key of type {_describe(key)}")
    try:
        return _to_wire(key, depth)
    except _UnsupportedValue as refused:
        raise _UnsupportedValue(f"key of type {refused.problem}") from None


def _hashable_when_read(key: object) -> bool:
    """Return True if a key is hashable after decoding, when enums become values and structured scalars are writable."""
    numpy = sys.modules.get("numpy")
    if numpy is not None and isinstance(key, numpy.void):
        return False
    if isinstance(key, enum.Enum):
        return _hashable_when_read(key.value)
    if isinstance(key, (tuple, frozenset)):
        return all(_hashable_when_read(item) for item in key)
    try:
        hash(key)
    except TypeError:
        return False
    return True


def _keys_collide(keys: Collection[object]) -> bool:
    """Return True if two keys would be equal when decoded without their enum classes."""
    return any(map(_contains_enum, keys)) and len({_without_enums(key) for key in keys}) != len(keys)


def _contains_enum(key: object) -> bool:
    if isinstance(key, enum.Enum):
        return True
    return type(key) in (tuple, frozenset) and any(map(_contains_enum, cast("Iterable[object]", key)))


def _without_enums(key: object) -> object:
    """Return a key as it would be decoded without enum classes."""
    if isinstance(key, enum.Enum):
        return _without_enums(key.value)
    if type(key) is tuple:
        return tuple(_without_enums(item) for item in key)
    if type(key) is frozenset:
        return frozenset(_without_enums(item) for item in key)
    return key


def _members(value: Collection[object], depth: int) -> bytes:
    """Encode the members of a set in an order that does not depend on hashes."""
    members = sorted(_pack(_key(member, depth)) for member in value)
    if _keys_collide(value):
        raise _UnsupportedValue("set with two members that are equal once an enum member is replaced by its value")
    return cast("bytes", msgpack.Packer().pack_array_header(len(members))) + b"".join(members)


def _enum_to_wire(value: enum.Enum, depth: int) -> object:
    kind = type(value)
    try:
        inner = _to_wire(value.value, depth + 1)
    except _UnsupportedValue as refused:
        refused.steps.append(".value")
        raise
    return _ext(_ENUM, _pack([f"{kind.__module__}:{kind.__qualname__}", inner]))


def _default_to_wire(value: defaultdict[Any, Any], depth: int) -> object:
    factory = value.default_factory
    name = None if factory is None else getattr(factory, "__name__", "")
    if name is not None and _FACTORIES.get(name) is not factory:
        raise _UnsupportedValue(f"defaultdict whose factory is {_describe(factory)}, not a built-in type")
    return _ext(_DEFAULT, _pack([name, _mapping(value, depth)]))


def _tensor_to_wire(value: TreeTensor, _: int) -> object:
    if type(value.dtype) is not str or not _is_shape(value.shape):
        raise _UnsupportedValue(f"TreeTensor of dtype {value.dtype!r} and shape {value.shape!r}")
    data = value.data if type(value.data) is bytes else memoryview(value.data).tobytes()
    return _ext(_TENSOR, _pack([value.dtype, list(value.shape), data]))


_WRITERS: dict[type, Callable[[Any, int], Any]] = {
    list: _items,
    dict: _mapping,
    tuple: lambda value, depth: _ext(_TUPLE, _pack(_items(value, depth))),
    set: lambda value, depth: _ext(_SET, _members(value, depth)),
    frozenset: lambda value, depth: _ext(_FROZENSET, _members(value, depth)),
    complex: lambda value, _: _ext(_COMPLEX, _PAIR.pack(value.real, value.imag)),
    bytearray: lambda value, _: _ext(_BYTEARRAY, bytes(value)),
    OrderedDict: lambda value, depth: _ext(_ORDERED, _pack(_mapping(value, depth))),
    defaultdict: _default_to_wire,
    TreeTensor: _tensor_to_wire,
}


def _dtype_to_wire(dtype: Any, numpy: Any) -> object:
    """Encode a numpy dtype as a string or list, and reject it if it would not round-trip."""
    if dtype.kind in "biuf" and numpy.dtype(dtype.str) is dtype:
        return dtype.str  # Fast path for built-in dtypes, which RNG state contains at every step.
    problem = f"numpy array of dtype {dtype!s}, which cannot be restored"
    if dtype.hasobject or dtype.kind not in _ARRAY_KINDS or _has_metadata(dtype):
        raise _UnsupportedValue(problem)
    try:
        described = _plain_descr(numpy.lib.format.dtype_to_descr(dtype))
        again = _dtype_from_wire(described)
        if again != dtype or again.type is not dtype.type:
            raise _UnsupportedValue(problem)
    except (TypeError, ValueError, FormatError) as error:
        raise _UnsupportedValue(f"{problem} ({error})") from None
    return described


def _has_metadata(dtype: Any) -> bool:
    fields = dtype.fields or {}
    return bool(dtype.metadata or dtype.base.metadata or any(_has_metadata(field[0]) for field in fields.values()))


def _plain_descr(described: object) -> object:
    if isinstance(described, (list, tuple)):
        return [_plain_descr(item) for item in described]
    return described


def _array_to_wire(value: Any, numpy: Any) -> object:
    order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
    dtype = _dtype_to_wire(value.dtype, numpy)
    return _ext(_ARRAY, _pack([dtype, list(value.shape), order, value.tobytes(order)]))


def _scalar_to_wire(value: Any, numpy: Any) -> object:
    if isinstance(value, numpy.str_):
        return _ext(_SCALAR, _pack(["str", str(value)]))
    if isinstance(value, numpy.bytes_):
        return _ext(_SCALAR, _pack(["bytes", bytes(value)]))
    return _ext(_SCALAR, _pack([_dtype_to_wire(value.dtype, numpy), value.tobytes()]))


# -------------------------------------------------------------------------------------------------- decoding


def all_equal(trees: Iterable[object]) -> bool:
    """Return True if all trees have the same encoding. Unlike `==`, this tells 1 from 1.0 and accepts NaN."""
    encodings = map(encode, trees)
    first = next(encodings, None)
    return all(other == first for other in encodings)


def decode(data: BytesLike, *, enums: Iterable[type[enum.Enum]] = ()) -> Any:
    """Deserialize a value. Members of the classes in `enums` are restored, and other enums become their values.

    The result shares no memory with `data`.

    Raises:
        FormatError: The data is not a valid result of `encode`.
    """
    if len(data) > MAX_TREE_BYTES:
        raise FormatError(f"auxiliary state of {len(data)} bytes exceeds the limit of {MAX_TREE_BYTES} bytes.")
    if bytes(data[:4]) != MAGIC:
        raise FormatError(f"invalid auxiliary state magic: expected {MAGIC!r}, got {bytes(data[:4])!r}.")
    known = {f"{kind.__module__}:{kind.__qualname__}": kind for kind in enums}
    try:
        return _TreeDecoder(known).read(memoryview(data)[4:])
    except FormatError:
        raise
    except _UNREADABLE as error:
        raise FormatError(f"auxiliary state cannot be read: {type(error).__name__}: {error}") from error


def decode_lossless(data: bytes) -> Any:
    """Decode a result of `encode` so that it can be encoded again without losing the classes of enums."""
    return _LosslessDecoder({}).read(memoryview(data)[len(MAGIC) :])


def transform(data: bytes, change: Callable[[Any], object]) -> bytes:
    """Decode a result of `encode`, apply `change` to it, and encode it again without losing the classes of enums."""
    return encode(change(decode_lossless(data)))


class _TreeDecoder:
    """Decodes nested extension payloads and tracks their depth."""

    def __init__(self, enums: dict[str, type[enum.Enum]]) -> None:
        self.enums = enums
        self.depth = 0

    def read(self, data: BytesLike) -> Any:
        """Decode one MessagePack value that spans all of `data`."""
        self.depth += 1
        if self.depth > MAX_DEPTH + 4:
            raise FormatError(f"auxiliary state is nested deeper than {MAX_DEPTH} containers.")
        size = max(len(data), 1)
        value = msgpack.unpackb(
            data,
            use_list=True,
            raw=False,
            strict_map_key=False,
            unicode_errors="surrogatepass",
            ext_hook=self.extension,
            list_hook=_checked_list,
            object_pairs_hook=_checked_map,
            max_str_len=size,
            max_bin_len=size,
            max_ext_len=size,
            max_array_len=size,
            max_map_len=size,
        )
        self.depth -= 1
        if type(value) is msgpack.Timestamp:
            raise FormatError("auxiliary state contains a timestamp, which is not a supported type.")
        return value

    def extension(self, code: int, payload: bytes) -> Any:
        """Decode an extension type."""
        reader = _READERS.get(code)
        if reader is None:
            raise FormatError(f"auxiliary state contains extension type {code}, which this version does not support.")
        return reader(self, payload)

    def fields(self, payload: bytes, *kinds: type | tuple[type, ...]) -> list[Any]:
        """Decode a list of values with the given types."""
        value = self.read(payload)
        if type(value) is not list or len(value) != len(kinds) or not all(map(isinstance, value, kinds)):
            raise FormatError(f"malformed auxiliary state: expected a list of {len(kinds)} fields, got {value!r:.80}.")
        return value

    def read_as(self, payload: bytes, kind: type) -> Any:
        """Decode a value of the given type."""
        value = self.read(payload)
        if type(value) is not kind:
            raise FormatError(f"malformed auxiliary state: expected {kind.__name__}, got {type(value).__name__}.")
        return value

    def enum(self, payload: bytes) -> Any:
        """Decode an enum member if its class is known, and otherwise its value."""
        name, value = self.fields(payload, str, object)
        kind = self.enums.get(name)
        return value if kind is None else kind(value)

    def default(self, payload: bytes) -> Any:
        """Decode a defaultdict whose factory is in `_FACTORIES`."""
        name, items = self.fields(payload, (str, NoneType), dict)
        return defaultdict(None if name is None else _FACTORIES[name], items)

    def array(self, payload: bytes) -> Any:
        """Decode a writable numpy array that owns its memory."""
        import numpy as np  # Imported lazily, because most auxiliary state has no arrays.

        descr, shape, order, data = self.fields(payload, (str, list), list, str, bytes)
        dtype = _dtype_from_wire(descr)
        if order not in ("C", "F") or not _is_shape(shape) or prod(shape) * dtype.itemsize != len(data):
            raise FormatError(f"malformed auxiliary state: invalid array {descr} {shape} {order} of {len(data)} bytes.")
        array = np.empty(tuple(shape), dtype=dtype, order=cast("Any", order))
        if len(data):
            flat = np.frombuffer(data, dtype=np.uint8)
            array.reshape(-1, order=cast("Any", order)).view(np.uint8)[:] = flat
        return array

    def scalar(self, payload: bytes) -> Any:
        """Decode a numpy scalar."""
        import numpy as np

        descr, data = self.fields(payload, (str, list), (str, bytes))
        if descr == "str" and type(data) is str:
            return np.str_(data)
        if type(data) is not bytes:
            raise FormatError("malformed auxiliary state: a numpy scalar has no bytes.")
        if descr == "bytes":
            return np.bytes_(data)
        dtype = _dtype_from_wire(descr)
        if dtype.itemsize != len(data):
            raise FormatError(f"malformed auxiliary state: invalid scalar {descr} of {len(data)} bytes.")
        return np.ndarray((), dtype=dtype, buffer=bytearray(data))[()] if data else np.zeros((), dtype=dtype)[()]

    def tensor(self, payload: bytes) -> TreeTensor:
        """Decode a `TreeTensor`."""
        dtype, shape, data = self.fields(payload, str, list, bytes)
        if not _is_shape(shape):
            raise FormatError(f"malformed auxiliary state: invalid tensor shape {shape!r:.80}.")
        return TreeTensor(dtype, tuple(shape), data)


class _LosslessDecoder(_TreeDecoder):
    """Decodes each enum member as that of a new class with the original's name, which encodes to the same bytes."""

    def enum(self, payload: bytes) -> Any:
        name, value = self.fields(payload, str, object)
        module, _, qualname = name.partition(":")
        return cast("Any", enum.Enum)("StandIn", [("MEMBER", value)], module=module, qualname=qualname).MEMBER


_READERS: dict[int, Callable[[_TreeDecoder, bytes], Any]] = {
    _TUPLE: lambda reader, payload: tuple(reader.read_as(payload, list)),
    _SET: lambda reader, payload: _checked_set(set, reader.read_as(payload, list)),
    _FROZENSET: lambda reader, payload: _checked_set(frozenset, reader.read_as(payload, list)),
    _INT: lambda _, payload: int.from_bytes(payload, "big", signed=True),
    _COMPLEX: lambda _, payload: complex(*_PAIR.unpack(payload)),
    _BYTEARRAY: lambda _, payload: bytearray(payload),
    _ARRAY: _TreeDecoder.array,
    _SCALAR: _TreeDecoder.scalar,
    _TENSOR: _TreeDecoder.tensor,
    _ENUM: lambda reader, payload: reader.enum(payload),
    _ORDERED: lambda reader, payload: OrderedDict(reader.read_as(payload, dict)),
    _DEFAULT: _TreeDecoder.default,
}


def _checked_list(items: list[Any]) -> list[Any]:
    if msgpack.Timestamp in map(type, items):
        raise FormatError("auxiliary state contains a timestamp, which is not a supported type.")
    return items


def _checked_map(pairs: Iterable[tuple[Any, Any]]) -> dict[Any, Any]:
    pairs = list(pairs)
    found = dict(pairs)
    if len(found) != len(pairs):
        raise FormatError("malformed auxiliary state: a dict has a duplicate key.")
    for pair in pairs:
        _checked_list(list(pair))
    return found


def _checked_set(kind: Callable[[list[Any]], Any], members: list[Any]) -> Any:
    found = kind(members)
    if len(found) != len(members):
        raise FormatError("malformed auxiliary state: a set has a duplicate member.")
    return found


def _is_shape(shape: Sequence[Any]) -> bool:
    return len(shape) <= MAX_DIMENSIONS and all(type(size) is int and size >= 0 for size in shape)


def _dtype_from_wire(described: object) -> Any:
    import numpy as np

    dtype = np.lib.format.descr_to_dtype(_descr_from_wire(described, 0))  # type: ignore[no-untyped-call]
    if dtype.hasobject or dtype.kind not in _ARRAY_KINDS:
        raise FormatError(f"auxiliary state contains an array of unsupported dtype {described!r:.80}.")
    return dtype


def _descr_from_wire(described: object, depth: int) -> object:
    """Rebuild a dtype description: a string, or a list of (name, type[, shape]) where a name may be (title, name)."""
    if isinstance(described, str):
        return described
    if not isinstance(described, list) or depth > 8:
        raise FormatError(f"malformed auxiliary state: invalid numpy dtype {described!r:.80}.")
    fields = []
    for item in described:
        if not isinstance(item, list) or len(item) not in (2, 3):
            raise FormatError(f"malformed auxiliary state: invalid numpy field {item!r:.80}.")
        name = tuple(item[0]) if isinstance(item[0], list) else item[0]
        shape = [tuple(item[2])] if len(item) == 3 else []
        fields.append((name, _descr_from_wire(item[1], depth + 1), *shape))
    return fields
