"""What baftd knows about the types that a dataset may hold. Anything that is not listed here must be compared."""

from __future__ import annotations

import array
import ctypes
import enum
import io
import mmap
import struct
import sys
import threading
import types
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import cached_property, lru_cache
from typing import Any, TypeVar

import numpy as np
import torch

from baft_client.introspect import has_type, package_of, slot_descriptors

__all__ = [
    "ARRAYS", "cached_properties", "container_base", "has_native_state", "is_constant", "is_constant_type",
    "is_custom", "is_file", "is_known_package", "is_mapped", "may_be_shared", "scratch_attributes", "slots_of",
]  # fmt: skip

_Result = TypeVar("_Result")

ARRAYS = (np.ndarray, torch.Tensor, bytearray, array.array, memoryview, mmap.mmap, ctypes.Array, ctypes._SimpleCData)

_KNOWN_PACKAGES = frozenset((
    "accelerate", "albumentations", "cv2", "datasets", "lightning", "lightning_fabric", "megatron", "numpy",
    "pycocotools", "pytorch_lightning", "timm", "torch", "torch_npu", "torchaudio", "torchdata", "torchvision",
    "transformers", "trl",
))  # fmt: skip
"""Their datasets and transforms only read their large data, and keep no state in their classes or modules."""
_SCRATCH_ATTRIBUTES = {"albumentations": ("params",)}
"""Attributes that each call overwrites before it reads them, by package."""

_FILE_PACKAGES = frozenset((
    "boto3", "botocore", "filelock", "fsspec", "h5py", "lmdb", "pyarrow", "requests", "safetensors", "socket",
    "sqlite3", "tarfile", "tempfile", "urllib3", "zarr", "zipfile",
))  # fmt: skip
_FILE_CLASSES = frozenset(("builtins.Environment", "builtins.Transaction", "builtins.safe_open"))
"""The native classes of lmdb and safetensors, which do not name their package."""

_CONSTANT_TYPES = (
    type(None), type(...), int, float, complex, str, bytes, range, slice, enum.Enum, struct.Struct, types.CodeType,
    types.GenericAlias, types.UnionType, types.GetSetDescriptorType, types.MemberDescriptorType,
    types.MethodDescriptorType, types.WrapperDescriptorType, np.generic, np.dtype, type(threading.Lock()),
    type(threading.RLock()),
)  # fmt: skip
_CONSTANT_PACKAGES = frozenset((
    "_abc", "baft_client", "baft_torch", "baftd", "datetime", "decimal", "fractions", "logging", "loguru", "operator",
    "pathlib", "re", "regex", "_regex", "sentencepiece", "structlog", "tiktoken", "tokenizers", "typing",
))  # fmt: skip
_CONSTANT_CLASSES = frozenset((
    "Accelerator", "Optimizer", "PreTrainedTokenizerBase", "SemLock", "SystemRandom", "Trainer", "_BaseDataLoaderIter",
    "_Environ", "_tuplegetter",
))  # fmt: skip
"""Classes of the standard library and the known packages that have no state, or none that belongs to loading."""

_CONTAINERS = (OrderedDict, dict, list, deque, set, tuple, frozenset)
_POINTER_BYTES = ctypes.sizeof(ctypes.c_void_p)


def _cached(function: Callable[[Any], _Result]) -> Callable[[type], _Result]:
    return lru_cache(maxsize=1024)(function)


def is_custom(value: object) -> bool:
    """Return True if the type of `value` is neither built in nor from a known package."""
    package = package_of(type(value))
    return package != "builtins" and not is_known_package(package)


def is_known_package(package: str) -> bool:
    """Return True if loading is known not to write to the large or native data in this package's objects."""
    return package in _KNOWN_PACKAGES


def scratch_attributes(kind: type) -> list[str]:
    """Return the attributes of a library's class that change without affecting any later batch."""
    return [name for base in kind.__mro__ for name in _SCRATCH_ATTRIBUTES.get(package_of(base), ())]


def is_constant(value: Any) -> bool:
    """Return True if nothing within `value` needs to be compared."""
    return is_constant_type(type(value)) or _is_read_only(value)


@_cached
def is_constant_type(kind: type) -> bool:
    """Return True if `is_constant` holds for every instance."""
    if _is_file_type(kind) or issubclass(kind, _CONSTANT_TYPES):
        return True
    if issubclass(kind, type):
        return False
    if package_of(kind) in _CONSTANT_PACKAGES:
        return not hasattr(kind, "__next__")
    packages = (package_of(base) for base in kind.__mro__ if base.__name__ in _CONSTANT_CLASSES)
    return any(is_known_package(package) or package in sys.stdlib_module_names for package in packages)


def is_file(value: Any) -> bool:
    """Return True for an open file, a connection or a read-only map, which a new process opens again."""
    return _is_file_type(type(value)) or (is_mapped(value) and _is_read_only(value))


@_cached
def _is_file_type(kind: type) -> bool:
    if issubclass(kind, io.IOBase):
        return not issubclass(kind, io.BytesIO | io.StringIO)
    if issubclass(kind, np.lib.npyio.NpzFile) or f"{kind.__module__}.{kind.__name__}" in _FILE_CLASSES:
        return True
    return any(package_of(base) in _FILE_PACKAGES for base in kind.__mro__)


def _is_read_only(value: Any) -> bool:
    if has_type(value, np.ndarray):
        return not (value.flags.writeable or value.dtype.hasobject)
    if has_type(value, mmap.mmap) and value.closed:
        return True
    return has_type(value, (mmap.mmap, memoryview)) and memoryview(value).readonly


def is_mapped(value: Any) -> bool:
    """Return True for a memory map, or for an array within one."""
    return has_type(_memory_owner(value), mmap.mmap)


def may_be_shared(value: Any) -> bool:
    """Return True if a worker's change to `value` may outlive that worker."""
    owner = _memory_owner(value)
    if has_type(owner, torch.Tensor):
        if not owner.is_cpu or owner.layout is not torch.strided:
            return False
        borrows_memory = not owner.untyped_storage().resizable()
        return bool(owner.is_shared() or borrows_memory)
    if has_type(owner, (mmap.mmap, ctypes.Array, ctypes._SimpleCData)):
        return True
    return package_of(type(owner)) == "multiprocessing"


def _memory_owner(value: Any) -> Any:
    if has_type(value, np.ndarray) and value.base is not None:
        return _memory_owner(value.base)
    return _memory_owner(value.obj) if has_type(value, memoryview) else value


@_cached
def container_base(kind: type) -> Any:
    """Return the built-in container that `kind` is or derives from, or None."""
    return next((base for base in _CONTAINERS if issubclass(kind, base)), None)


@_cached
def slots_of(kind: type) -> dict[str, Any]:
    """Return the descriptors of the `__slots__` of a class and its bases, by name."""
    return dict(slot_descriptors(kind))


@_cached
def cached_properties(kind: type) -> list[str]:
    """Return the attributes that `functools.cached_property` sets on instances."""
    return [name for base in kind.__mro__ for name, member in vars(base).items() if type(member) is cached_property]


@_cached
def has_native_state(kind: Any) -> bool:
    """Return True if instances have state besides their attributes: in native code, or in another process."""
    if issubclass(kind, threading.local):
        return False
    if any(base.__module__ in ("multiprocessing.managers", "multiprocessing.queues") for base in kind.__mro__):
        return True
    pointers = len(slots_of(kind)) + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    return bool(kind.__basicsize__ > object.__basicsize__ + pointers * _POINTER_BYTES)
