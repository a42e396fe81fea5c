"""Read and hash objects without running their code. Checkpoints store the result of `value_digest`."""

from __future__ import annotations

import ctypes
import enum
import operator
import threading
from collections.abc import Collection, Iterable, Iterator
from itertools import chain
from pathlib import PurePath
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
import xxhash

from baft_client.introspect import has_type, instance_dict, read_slots
from baft_torch._data.changes import kinds
from baft_torch._data.holdings import is_generator
from baft_torch._state.rng import get_generator_state

__all__ = ["MISSING", "SCALARS", "array_bytes", "array_digest", "attributes_of", "contents_of", "value_digest"]

SCALARS = frozenset((type(None), bool, int, float, str, bytes))
CHUNK_BYTES = 1 << 16
_CODE = (type, FunctionType, BuiltinFunctionType, MethodType, ModuleType)
_copy_memory = ctypes.PYFUNCTYPE(ctypes.py_object, ctypes.c_void_p, ctypes.c_ssize_t)(
    ("PyBytes_FromStringAndSize", ctypes.pythonapi)
)


class _Missing(enum.Enum):
    MISSING = 0


MISSING = _Missing.MISSING
"""The value of a variable that does not exist."""


def attributes_of(value: Any) -> dict[str, Any]:
    """Return a copy of an object's `__dict__`, followed by its slots. `value_digest` depends on that order."""
    kind: Any = type(value)
    attributes = dict(vars(value) if issubclass(kind, threading.local) else instance_dict(value))
    if slots := kinds.slots_of(kind):
        attributes |= read_slots(value, slots.items())
    return attributes


def contents_of(base: Any, containers: Iterable[Any]) -> Iterator[Any]:
    """Iterate over the items, or the keys and values, of containers that derive from `base`."""
    if base is np.ndarray:
        return chain.from_iterable(array.flat for array in containers)
    items = chain.from_iterable(map(base.__iter__, containers))
    if issubclass(base, dict):
        return chain(items, chain.from_iterable(map(dict.values, containers)))
    return items


def array_bytes(array: Any) -> int:
    """Return the number of bytes that `array_digest` reads."""
    if not has_type(array, torch.Tensor):
        return int(array.nbytes if has_type(array, np.ndarray) else memoryview(array).nbytes)
    if not array.numel():
        return 0
    last = sum((size - 1) * stride for size, stride in zip(array.shape, array.stride(), strict=True))
    return int((last + 1) * array.element_size())


def array_digest(array: Any) -> int:
    """Hash every element of an array, a buffer or a dense tensor on the CPU."""
    if has_type(array, torch.Tensor):
        return _tensor_digest(array)
    if has_type(array, np.ndarray):
        array = np.asarray(array).ravel(order="K").view(np.uint8)
    return int(xxhash.xxh3_64_intdigest(array))


def _tensor_digest(tensor: torch.Tensor) -> int:
    size = array_bytes(tensor)
    storage_end = tensor.storage_offset() * tensor.element_size() + size
    if size and (not tensor.data_ptr() or storage_end > tensor.untyped_storage().nbytes()):
        raise ValueError("the tensor has no memory of its own")
    digest = xxhash.xxh3_64()
    for offset in range(0, size, CHUNK_BYTES):
        # A worker's queue thread moves a tensor to shared memory when a batch has a view of it. These nested maps run
        # no bytecode between reading the address and copying from it, so that thread cannot free the memory meanwhile.
        addresses = map(operator.add, map(torch.Tensor.data_ptr, [tensor]), [offset])
        digest.update(next(map(_copy_memory, addresses, [min(CHUNK_BYTES, size - offset)])))
    return int(digest.intdigest())


def value_digest(root: object, max_values: int, max_bytes: int, saved_objects: Collection[object] = ()) -> int | None:
    """Hash a value so that an equal one in another process matches. Return None if it is too large or unreadable.

    The states of the generators among `saved_objects` are left out.
    """
    digest = xxhash.xxh3_64()
    pending: list[Any] = [root]
    visited: set[int] = set()
    while pending:
        value = pending.pop()
        kind: Any = type(value)
        digest.update(kind.__name__.encode())
        children: list[Any] = []
        if kind in SCALARS or issubclass(kind, np.generic | enum.Enum | PurePath | range):
            text = repr(value).encode()
            max_bytes -= len(text)
            digest.update(text)
        elif kinds.is_constant_type(kind) or kinds.is_file(value) or issubclass(kind, _CODE):
            continue
        elif is_generator(value):
            if all(value is not saved for saved in saved_objects):
                digest.update(get_generator_state(value))
        elif issubclass(kind, np.ndarray) and value.dtype.hasobject:
            children = list(value.flat[: max_values + 1])
        elif issubclass(kind, kinds.ARRAYS):
            is_readable = not issubclass(kind, torch.Tensor) or (value.is_cpu and value.layout is torch.strided)
            if not is_readable or (max_bytes := max_bytes - array_bytes(value)) < 0:
                return None
            digest.update(repr(array_digest(value)).encode())
        elif base := kinds.container_base(kind):
            if base.__len__(value) > max_values:
                return None
            children = list(contents_of(base, [value]))
            if base in (set, frozenset):
                children.sort(key=repr)  # the hashes of strings differ between processes
        elif kinds.has_native_state(kind):
            return None
        elif id(value) not in visited:
            visited.add(id(value))
            children = [attributes_of(value)]
        max_values -= len(children)
        if max_values < 0 or max_bytes < 0:
            return None
        digest.update(repr(len(children)).encode())
        pending += children
    return int(digest.intdigest())
