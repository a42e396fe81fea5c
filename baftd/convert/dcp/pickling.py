"""Read and write the pickles of a DCP directory without importing or calling anything that they name.

This is the only module of baftd that may import pickle, and only the `baftd` command may reach it. `loads` accepts a
fixed list of names and replaces each with an inert placeholder. `dumps` emits references to torch's classes by name.
"""

from __future__ import annotations

import io
import pickle
import struct
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

from baftd.convert.dcp.dtypes import BY_STORAGE, BY_TORCH_NAME, UNTYPED_STORAGE
from baftd.errors import FormatError

__all__ = ["DCP_METADATA", "STORAGE_INFO", "Call", "Global", "Instance", "PersistentId", "dumps", "loads"]

DCP_METADATA = "torch.distributed.checkpoint.metadata"
STORAGE_INFO = "torch.distributed.checkpoint.filesystem._StorageInfo"

_METADATA_CLASSES = (
    "BytesStorageMetadata", "ChunkStorageMetadata", "Metadata", "MetadataIndex", "StorageMeta", "TensorProperties",
    "TensorStorageMetadata", "_MEM_FORMAT_ENCODING",
)  # fmt: skip
_ALLOWED = frozenset(
    {
        *(f"{DCP_METADATA}.{name}" for name in _METADATA_CLASSES),
        STORAGE_INFO,
        *BY_TORCH_NAME,
        *BY_STORAGE,
        UNTYPED_STORAGE,
        "torch.Size",
        "torch.device",
        "torch.serialization._get_layout",
        "torch._utils._rebuild_parameter",
        "torch._utils._rebuild_tensor_v2",
        "torch._utils._rebuild_tensor_v3",
        "_codecs.encode",
        "__builtin__.bytes",
        "__builtin__.set",
        # StorageMeta.checkpoint_id
        *(f"{module}.{name}" for module in ("pathlib", "pathlib._local") for name in ("PosixPath", "WindowsPath")),
    }
)


class Global:
    """A class, function or constant, identified by its qualified name."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name


class Call:
    """The result of calling the global `name` with `args`."""

    __slots__ = ("args", "name")

    def __init__(self, name: str, *args: Any) -> None:
        self.name, self.args = name, args


class Instance:
    """An object of the class `name`, with the result of its `__getstate__()`."""

    __slots__ = ("name", "state")

    def __init__(self, name: str, state: Any = None) -> None:
        self.name, self.state = name, state


class PersistentId:
    """A reference to data outside the pickle. `torch.save` uses it for storages."""

    __slots__ = ("value",)

    def __init__(self, value: Any) -> None:
        self.value = value


# ---------------------------------------------------------------------------------------------- reading


class _Placeholder:
    """Base of the classes that replace allowed names. An instance records how the pickle tried to build it."""

    name = ""
    args: tuple[Any, ...] | None = None
    """The arguments, if the pickle called the name instead of creating an uninitialized instance."""
    state: Any = None

    def __init__(self, *args: Any) -> None:
        self.args = args

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _RestrictedUnpickler(pickle.Unpickler):
    def __init__(self, data: bytes, source: str) -> None:
        super().__init__(io.BytesIO(data))
        self._source = source

    def find_class(self, module: str, name: str) -> Any:
        qualified = f"{module}.{name}"
        if qualified == "collections.OrderedDict":
            return OrderedDict
        if qualified not in _ALLOWED:
            raise FormatError(
                f"{self._source} names {qualified[:200]!r}, which is not on the allow-list. Nothing was executed.",
                hint="Only tensors and plain data that dcp.save() wrote with the default planner can be imported.",
            )
        # A new class each time, so that a pickle that sets attributes on it cannot affect another one.
        return type("Placeholder", (_Placeholder,), {"name": qualified})

    def persistent_load(self, value: Any) -> Any:
        return PersistentId(value)


def loads(data: bytes, source: str) -> Any:
    """Parse a pickle into plain data and `Global`, `Call`, `Instance` and `PersistentId` objects.

    Args:
        data: The pickle.
        source: Its description in error messages.

    Raises:
        FormatError: The pickle is truncated or malformed, or names something that is not allowed.
    """
    try:
        return _describe(_RestrictedUnpickler(data, source).load(), {})
    except FormatError:
        raise
    except Exception as error:  # a malformed pickle can raise nearly any exception
        raise FormatError(
            f"{source} is truncated or is not a valid pickle: {type(error).__name__}: {str(error)[:200]}."
        ) from error


def _describe(value: Any, done: dict[int, Any]) -> Any:
    """Replace the placeholders in `value`. `done` keeps shared objects shared; a cycle raises `RecursionError`."""
    if value is None or isinstance(value, str | int | float | bytes):
        return value
    if id(value) not in done:
        done[id(value)] = _describe_object(value, done)
    return done[id(value)]


def _describe_object(value: Any, done: dict[int, Any]) -> Any:
    if isinstance(value, dict):
        return {_describe(key, done): _describe(item, done) for key, item in dict.items(value)}
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(_describe(item, done) for item in value)
    if isinstance(value, PersistentId):
        return PersistentId(_describe(value.value, done))
    if isinstance(value, _Placeholder):
        if value.args is None:
            return Instance(value.name, _describe(value.state, done))
        return Call(value.name, *(_describe(each, done) for each in value.args))
    if isinstance(value, type) and issubclass(value, _Placeholder):
        return Global(value.name)
    raise TypeError(f"unexpected {type(value).__name__}")


# ---------------------------------------------------------------------------------------------- writing


def dumps(value: object) -> bytes:
    """Serialize what `loads` returns, with only the opcodes that `torch.load(weights_only=True)` accepts.

    Raises:
        TypeError: A value has an unsupported type.
    """
    out = bytearray(pickle.PROTO + b"\x02")
    _write(out, value)
    return bytes(out + pickle.STOP)


def _write(out: bytearray, value: object) -> None:
    if value is None:
        out += pickle.NONE
    elif type(value) is bool:
        out += pickle.NEWTRUE if value else pickle.NEWFALSE
    elif type(value) is int:
        data = value.to_bytes(value.bit_length() // 8 + 1, "little", signed=True)
        out += pickle.LONG1 + bytes([len(data)]) if len(data) < 256 else pickle.LONG4 + struct.pack("<i", len(data))
        out += data
    elif type(value) is float:
        out += pickle.BINFLOAT + struct.pack(">d", value)
    elif type(value) is str:
        data = value.encode("utf-8", "surrogatepass")
        out += pickle.BINUNICODE + struct.pack("<I", len(data)) + data
    elif type(value) is bytes:
        _write(out, Call("_codecs.encode", value.decode("latin1"), "latin1"))
    elif isinstance(value, tuple):
        _write_items(out, b"", value, pickle.TUPLE)
    elif isinstance(value, list):
        _write_items(out, pickle.EMPTY_LIST, value, pickle.APPENDS)
    elif isinstance(value, dict):
        _write_items(out, pickle.EMPTY_DICT, (each for item in value.items() for each in item), pickle.SETITEMS)
    elif isinstance(value, set):
        _write(out, Call("__builtin__.set", list(value)))
    else:
        _write_object(out, value)


def _write_items(out: bytearray, start: bytes, items: Iterable[object], end: bytes) -> None:
    out += start + pickle.MARK
    for item in items:
        _write(out, item)
    out += end


def _write_object(out: bytearray, value: object) -> None:
    if isinstance(value, PersistentId):
        _write(out, value.value)
        out += pickle.BINPERSID
        return
    if not isinstance(value, Global | Call | Instance):
        raise TypeError(f"a value of type {type(value).__name__} cannot be stored")
    module, _, name = value.name.rpartition(".")
    out += pickle.GLOBAL + f"{module}\n{name}\n".encode()
    if isinstance(value, Call):
        _write(out, value.args)
        out += pickle.REDUCE
    elif isinstance(value, Instance):
        out += pickle.EMPTY_TUPLE + pickle.NEWOBJ
        if value.state is not None:
            _write(out, value.state)
            out += pickle.BUILD
