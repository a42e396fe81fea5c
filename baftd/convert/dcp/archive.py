"""Read and write the `torch.save` archives that a .distcp file consists of.

An archive is an uncompressed zip file with a pickle, `data.pkl`, and one record `data/<key>` per tensor storage.
"""

from __future__ import annotations

import io
import struct
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from math import prod
from typing import IO, Any, NamedTuple

import numpy as np

from baftd.checkpoint.serialization.state_tree import MAX_TREE_BYTES, TreeTensor
from baftd.checkpoint.sharding.ranges import full_box, row_major_strides
from baftd.convert.dcp.dtypes import BY_STORAGE, BY_TORCH_NAME, UNTYPED_STORAGE, DType
from baftd.convert.dcp.pickling import Call, Global, PersistentId, dumps, loads
from baftd.convert.dcp.zip import write_zip
from baftd.convert.strided import StoredBox
from baftd.errors import FormatError
from baftd.limits import MAX_DIMENSIONS

__all__ = [
    "Archive",
    "check_value_size",
    "element_type",
    "parsing",
    "sizes_of",
    "value_archive",
    "write_tensor_archive",
]

_REBUILD_V2 = "torch._utils._rebuild_tensor_v2"
_REBUILD_V3 = "torch._utils._rebuild_tensor_v3"
_BLOCK_BYTES = 1 << 20
_MAX_SHARED_PICKLE = 1024
"""Size up to which a pickle's value is kept for further archives. Tensors of one dtype and shape have equal pickles."""
_LOCAL_HEADER = struct.Struct("<4s22xHH")
"""Precedes a record: a signature, and at last the lengths of the name and the extra field, which follow it."""
_LOCAL_SIGNATURE = b"PK\3\4"
_MALFORMED = (
    zipfile.BadZipFile, struct.error, ArithmeticError, AttributeError, EOFError, LookupError, RuntimeError, TypeError,
    ValueError,
)  # fmt: skip


@contextmanager
def parsing(source: str) -> Iterator[None]:
    """Translate the errors that an unexpected structure causes into a `FormatError` about `source`."""
    try:
        yield
    except _MALFORMED as error:
        raise FormatError(f"{source} is malformed: {type(error).__name__}: {str(error)[:200]}.") from error


def check_value_size(nbytes: int, source: str) -> None:
    """Raise `FormatError` if a value is too large for auxiliary state."""
    if nbytes > MAX_TREE_BYTES:
        raise FormatError(
            f"{source} has {nbytes:,} bytes, but the limit for state other than model and optimizer tensors is "
            f"{MAX_TREE_BYTES >> 20:,} MiB.",
            hint="Save the checkpoint again without it.",
        )


def element_type(dtype: DType) -> np.dtype[Any]:
    """Return an opaque numpy dtype with the element size of `dtype`."""
    return np.dtype(f"u{dtype.itemsize}" if dtype.itemsize <= 8 else f"V{dtype.itemsize}")


def sizes_of(value: Any) -> tuple[int, ...]:
    """Convert a `torch.Size` or a sequence to non-negative integers. Raise `ValueError` for other contents."""
    sizes = tuple(value.args[0] if isinstance(value, Call) and value.name == "torch.Size" else value)
    if len(sizes) > MAX_DIMENSIONS:
        raise ValueError(f"a shape has {len(sizes):,} dimensions, but the limit is {MAX_DIMENSIONS}")
    for size in sizes:
        if type(size) is not int or not 0 <= size < 1 << 63:
            raise ValueError("expected non-negative integers of 64 bits as sizes")
    return sizes


class StoredTensor(NamedTuple):
    """A tensor in an archive. `offset` is that of its first byte in the archive, and `strides` count elements."""

    dtype: DType
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    offset: int


class Archive:
    """A parsed archive. All methods raise `FormatError` if it is malformed."""

    def __init__(self, data: bytes | IO[bytes], source: str, known: dict[bytes, Any] | None = None) -> None:
        """Parse `data`. `source` describes it in error messages. `known` caches the values of small pickles."""
        self._source = source
        self._tensor_bytes = 0
        self._file = io.BytesIO(data) if isinstance(data, bytes) else data
        with parsing(source):
            self._zip = zipfile.ZipFile(self._file)
            self._root = self._zip.namelist()[0].partition("/")[0]
            if f"{self._root}/byteorder" in self._zip.namelist() and self._record("byteorder") != b"little":
                raise FormatError(f"{source} was saved on a big-endian machine, which is not supported.")
            pickled = self._record("data.pkl")
            if known is None or len(pickled) > _MAX_SHARED_PICKLE:
                known = {}
            if pickled not in known:
                known[pickled] = loads(pickled, source)
            self._value = known[pickled]

    def tensor(self) -> StoredTensor:
        """Locate the tensor that the archive holds, and check its CRC without loading it."""
        with parsing(self._source):
            return self._tensor(self._value)

    def value(self) -> Any:
        """Return the archive's value as plain data, with `TreeTensor` for tensors."""
        with parsing(self._source):
            return self._plain(self._value)

    def _record(self, name: str) -> bytes:
        return self._read(*self._locate(name))

    def _locate(self, name: str) -> tuple[int, int]:
        """Check a record's CRC, and return the offset and length of its data. `ZipFile.open` is four times slower."""
        info = self._zip.getinfo(f"{self._root}/{name}")
        if info.compress_type != zipfile.ZIP_STORED or info.compress_size != info.file_size or info.flag_bits & 1:
            raise ValueError(f"record {name} is compressed or encrypted")
        if info.header_offset < 0:
            raise zipfile.BadZipFile(f"record {name} begins before the archive")
        signature, *skipped = _LOCAL_HEADER.unpack(self._read(info.header_offset, _LOCAL_HEADER.size))
        if signature != _LOCAL_SIGNATURE:
            raise zipfile.BadZipFile(f"record {name} has no header")
        start = info.header_offset + _LOCAL_HEADER.size + sum(skipped)
        self._file.seek(start)
        crc, remaining = 0, info.file_size
        while remaining:
            if not (block := self._file.read(min(remaining, _BLOCK_BYTES))):
                raise EOFError(f"record {name} is truncated")
            crc = zlib.crc32(block, crc)
            remaining -= len(block)
        if info.CRC not in (crc, 0):  # 0 after torch.serialization.set_crc32_options(False)
            raise zipfile.BadZipFile(f"Bad CRC-32 for file {info.filename!r}")
        return start, info.file_size

    def _tensor(self, value: Any) -> StoredTensor:
        if isinstance(value, Call) and value.name == "torch._utils._rebuild_parameter":
            value = value.args[0]
        if not isinstance(value, Call) or value.name not in (_REBUILD_V2, _REBUILD_V3):
            raise ValueError("expected a dense tensor")
        storage, offset, shape, strides, _, _, *rest = value.args
        _, storage_class, key, *_ = storage.value
        dtype = BY_TORCH_NAME[rest.pop(0).name] if value.name == _REBUILD_V3 else BY_STORAGE[storage_class.name]
        if any(rest):
            raise ValueError("tensors with a lazy conjugate or negative bit are not supported")
        (offset,), shape, strides = sizes_of([offset]), sizes_of(shape), sizes_of(strides)
        if not prod(shape):
            return StoredTensor(dtype, shape, strides, 0)
        start, length = self._locate(f"data/{key}")
        last = offset + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
        if (last + 1) * dtype.itemsize > length:
            raise ValueError(f"the tensor needs {(last + 1) * dtype.itemsize} bytes, but its storage has {length}")
        strides = tuple(stride if size > 1 else 0 for size, stride in zip(shape, strides, strict=True))
        return StoredTensor(dtype, shape, strides, start + offset * dtype.itemsize)

    def _read(self, offset: int, length: int) -> bytes:
        self._file.seek(offset)
        return self._file.read(length)

    def _plain(self, value: Any) -> Any:
        if value is None or isinstance(value, str | int | float | bytes):
            return value
        if isinstance(value, dict):
            return {self._plain(key): self._plain(item) for key, item in value.items()}
        if isinstance(value, list | tuple | set | frozenset):
            return type(value)(map(self._plain, value))
        name = getattr(value, "name", "a storage")
        if name == "_codecs.encode":
            return value.args[0].encode("latin1")
        if name == "__builtin__.bytes" and not value.args:
            return b""
        if name == "__builtin__.set":
            return set(map(self._plain, value.args[0]))
        if name == "torch.Size":
            return sizes_of(value)
        if name.startswith("torch._utils."):
            dtype, shape, strides, offset = self._tensor(value)
            self._tensor_bytes += prod(shape) * dtype.itemsize  # with a stride of 0, that exceeds its storage
            check_value_size(self._tensor_bytes, self._source)
            array = np.empty(shape, element_type(dtype))
            StoredBox(full_box(shape), self._read, offset, strides).copy_to(array, full_box(shape))
            return TreeTensor(dtype.tag, array.shape, array.tobytes())
        raise FormatError(f"{self._source} contains {name}, which cannot be imported.")


def value_archive(value: object) -> bytes:
    """Return the archive of a value without tensors. Raise `TypeError` if it is not plain data."""
    data = bytearray()
    _write_archive(data.extend, dumps(value), None)
    return bytes(data)


def write_tensor_archive(
    write: Callable[[memoryview], None], dtype: DType, shape: Sequence[int], blocks: Iterable[memoryview]
) -> int:
    """Stream the archive of a tensor of less than 2 GiB, whose bytes `blocks` yields. Return the archive's size."""
    return _write_archive(write, _tensor_pickle(dtype, tuple(shape)), blocks)


@lru_cache(maxsize=256)
def _tensor_pickle(dtype: DType, shape: tuple[int, ...]) -> bytes:
    untyped = dtype.storage == UNTYPED_STORAGE
    size = prod(shape) * (dtype.itemsize if untyped else 1)
    storage = PersistentId(("storage", Global(dtype.storage), "0", "cpu", size))
    arguments = (storage, 0, shape, tuple(row_major_strides(shape)), False, Call("collections.OrderedDict"))
    return dumps(Call(_REBUILD_V3, *arguments, Global(dtype.torch_name)) if untyped else Call(_REBUILD_V2, *arguments))


def _write_archive(
    write: Callable[[memoryview], None], data_pickle: bytes, storage: Iterable[memoryview] | None
) -> int:
    records: dict[bytes, bytes | Iterable[memoryview]] = {
        b"archive/data.pkl": data_pickle,
        b"archive/byteorder": b"little",
    }
    if storage is not None:
        records[b"archive/data/0"] = storage
    return write_zip(write, {**records, b"archive/version": b"3\n"})
