"""Convert the value of a callback's attribute to and from plain data, at a bounded cost."""

from __future__ import annotations

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import Any

import numpy as np
from mindspore import Parameter, Tensor

from baft_mindspore._util.values import from_tree, to_tree

__all__ = ["Packer", "Unsupported", "unpack"]

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
_FACTORIES = {kind.__name__: kind for kind in (int, float, list, dict, set)}
_TAG = "\0baftd"
"""The first item of a tuple (tag, kind, payload) that stands for a value which the state tree has no type for."""
_MAX_DEPTH = 12
_ARRAY_COST = 25
_BYTES_PER_UNIT = 64


class Unsupported(Exception):
    """A value cannot be saved. The message completes the sentence "The attribute ..."."""


class Packer:
    """Copies one value into plain data.

    Args:
        references: Names by `id()`, for objects that a restart creates itself. Only the name is stored.
        budget: The most work to do, in units of one Python number.
    """

    def __init__(self, references: Mapping[int, str], budget: int) -> None:
        self._references = references
        self._budget = budget

    def pack(self, value: Any, depth: int = 0) -> Any:
        """Return a copy of `value` for the state tree. Raise Unsupported if it is too large or not data."""
        kind = type(value)
        self._spend(1 + len(value) // _BYTES_PER_UNIT if kind in (str, bytes) else 1)
        if kind in _SCALARS:
            return value
        if id(value) in self._references:
            return _TAG, "reference", self._references[id(value)]
        if depth > _MAX_DEPTH:
            raise Unsupported("is nested too deeply")
        if (kind is np.ndarray or isinstance(value, np.generic)) and value.dtype.kind in "biufc":
            self._spend(_ARRAY_COST + value.nbytes // _BYTES_PER_UNIT)
            return value.copy()
        if isinstance(value, Tensor) and not isinstance(value, Parameter) and _has_data(value):
            self._spend(_ARRAY_COST + value.nbytes // _BYTES_PER_UNIT)
            return to_tree(value)
        if kind is list:
            return self._pack_list(value, depth + 1)
        if kind is tuple:
            return tuple(self.pack(item, depth + 1) for item in value)
        if kind in (set, frozenset):
            self._spend(len(value))
            if _SCALARS.issuperset(map(type, value)):
                return kind(value)
        elif kind is deque:
            return _TAG, "deque", [self._pack_list(list(value), depth + 1), value.maxlen]
        elif kind in (dict, OrderedDict, Counter, defaultdict):
            return self._pack_dict(value, depth + 1)
        elif isinstance(value, PurePath):
            return _TAG, "path", str(value)
        raise Unsupported(f"holds a {kind.__name__}")

    def _pack_list(self, items: list[Any], depth: int) -> Any:
        """Pack a list. A history of losses is one of Python or NumPy numbers, and takes a fast path."""
        self._spend(len(items))
        kinds = set(map(type, items))
        if kinds <= _SCALARS:
            return items[:]
        if len(kinds) == 1 and isinstance(items[0], np.floating | np.integer):
            return _TAG, "scalars", np.array(items)
        forms = {(item.shape, item.dtype) for item in items} if kinds == {np.ndarray} else ()
        if len(forms) == 1 and not items[0].ndim and items[0].dtype.kind in "iuf":
            return _TAG, "arrays", np.array(items)
        return [self.pack(item, depth) for item in items]

    def _pack_dict(self, value: dict[Any, Any], depth: int) -> Any:
        self._spend(len(value))
        for key in value:
            if not _SCALARS.issuperset(map(type, key if type(key) is tuple else (key,))):
                raise Unsupported(f"has a key of type {type(key).__name__}")
        items = {key: self.pack(item, depth) for key, item in value.items()}
        if not isinstance(value, defaultdict):
            return items if type(value) is dict else (_TAG, type(value).__name__, items)
        factory = getattr(value.default_factory, "__name__", "")
        if factory not in _FACTORIES or _FACTORIES[factory] is not value.default_factory:
            raise Unsupported("holds a defaultdict with a custom factory")
        return _TAG, "defaultdict", [factory, items]

    def _spend(self, units: int) -> None:
        self._budget -= units
        if self._budget < 0:
            raise Unsupported("is too large to copy at every snapshot")


def _has_data(tensor: Any) -> bool:
    """Return False for a lazy tensor, or a placeholder such as those of `set_inputs`."""
    return not tensor.has_init and all(size >= 0 for size in tensor.shape) and bool(tensor._data_ptr())


def unpack(data: Any, references: Mapping[str, Any]) -> Any:
    """Invert `Packer.pack`, using new memory. `references` has this run's objects by name."""
    if type(data) is tuple and len(data) == 3 and type(data[0]) is str and data[0] == _TAG:
        return _unpack_tagged(data[1], unpack(data[2], references), references)
    if type(data) in (list, tuple):
        return type(data)(unpack(item, references) for item in data)
    if type(data) is dict:
        return {key: unpack(item, references) for key, item in data.items()}
    return data.copy() if isinstance(data, np.ndarray | set) else from_tree(data)


def _unpack_tagged(kind: str, payload: Any, references: Mapping[str, Any]) -> Any:
    builders: dict[str, Any] = {
        "reference": references.get,
        "path": Path,
        "scalars": list,
        "arrays": lambda array: [np.array(item) for item in array],
        "deque": lambda pair: deque(*pair),
        "defaultdict": lambda pair: defaultdict(_FACTORIES[pair[0]], pair[1]),
        "OrderedDict": OrderedDict,
        "Counter": Counter,
    }
    return builders[kind](payload)
