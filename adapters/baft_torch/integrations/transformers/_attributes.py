"""Save and restore one attribute of a trainer or callback, whatever kind of state it holds."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Mapping, Sized
from dataclasses import dataclass
from functools import reduce
from typing import Any

import numpy as np
import torch

from baft_client.adapter import rng
from baft_client.adapter._values import DICTS, Accessors, Walker, accessors, restore_in_place
from baft_torch._state.aux_state import check_data, walk_values
from baftd.checkpoint.serialization.state_tree import MAX_DEPTH, validate
from baftd.errors import StateTreeError, UsageError
from baftd.formats.extra_tensors import ATOMS

__all__ = ["MISSING", "Attribute", "has_state", "is_data"]

MISSING = object()

_MAX_CLONED_BYTES = 1 << 20
"""Larger tensors are read only when a snapshot is taken, instead of at every step."""


@dataclass
class Attribute:
    """The value at the end of `path` from `root`."""

    root: Any
    path: tuple[str, ...]
    initial: Any = MISSING
    """If set, the value may be an option of the script, so it is saved only while it differs from this one."""

    def get(self) -> Any:
        """Return the current value, or `MISSING`."""
        return reduce(lambda owner, name: getattr(owner, name, MISSING), self.path, self.root)

    def save_only_changes(self) -> None:
        """Set `initial` to the current value, unless that holds tensors, which are expensive to compare."""
        if not has_state(value := self.get()) and not _has_arrays(value):
            self.initial = copy.deepcopy(value)

    def capture(self) -> dict[str, Any] | None:
        """Return a copy of the state, or None if there is nothing to save. Raise UsageError if it is not data."""
        value = self.get()
        if found := _accessors(value):
            return {"state": _copy(found.read())}
        return None if value is MISSING or _equals(value, self.initial) else {"value": _copy(value)}

    def restore(self, saved: Mapping[str, Any]) -> bool:
        """Restore the result of `capture()`. Return False if the object to load it into does not exist yet."""
        value = self.get()
        if "state" in saved:
            if found := _accessors(value):
                found.write(_copy(saved["state"]))
            return found is not None
        loaded = _copy(saved["value"])
        if isinstance(value, torch.Tensor) and isinstance(loaded, torch.Tensor) and value.shape == loaded.shape:
            value.detach().copy_(loaded)  # an optimizer may hold it
        elif restore_in_place(value, loaded):
            return True
        elif isinstance(value, np.ndarray) and value.shape == getattr(loaded, "shape", None):
            value[...] = loaded
        elif self.path and (owner := Attribute(self.root, self.path[:-1]).get()) not in (None, MISSING):
            setattr(owner, self.path[-1], loaded)
        else:
            return False
        return True


def has_state(value: Any) -> bool:
    """Return True for a random generator, or an object with `state_dict()` and `load_state_dict()`."""
    return _accessors(value) is not None


def is_data(value: Any) -> bool:
    """Return True if `value` can be stored as it is."""
    try:
        _copy(value)
    except UsageError:
        return False
    return True


def _accessors(value: Any) -> Accessors | None:
    """Like `accessors`, but only for the kinds of object that are certainly state, since the user listed none."""
    is_state = isinstance(value, torch._C.Generator) or rng.is_generator(value) or hasattr(type(value), "state_dict")
    return accessors(value) if is_state else None


def _equals(value: Any, initial: Any) -> bool:
    if type(value) is not type(initial) or (isinstance(value, Sized) and len(value) != len(initial)):
        return False
    return not _has_arrays(value) and bool(value == initial)


def _has_arrays(value: Any) -> bool:
    return any(isinstance(item, torch.Tensor | np.ndarray | deque) for _, item in walk_values(value))


def _copy(value: Any) -> Any:
    """Copy plain data, and raise UsageError for anything else."""
    return _Copier().pack(value)


class _Copier(Walker):
    """Copies a value with its own types, and leaves tensors on their devices."""

    _depth = 0

    def pack(self, value: Any, path: str = "") -> Any:
        if self._depth > MAX_DEPTH // 2:
            raise StateTreeError("it is nested too deeply.")
        if type(value) in DICTS and not ATOMS.issuperset(map(type, value)):
            validate(dict.fromkeys(value))
        self._depth += 1
        copied = super().pack(value, path)
        self._depth -= 1
        return copied

    def pack_collection(self, packed: Any) -> Any:
        return packed

    def pack_leaf(self, value: Any, path: str) -> Any:
        if isinstance(value, torch.Tensor):
            if type(value) not in (torch.Tensor, torch.nn.Parameter):
                raise StateTreeError(f"it holds a {type(value).__name__}.")
            is_large = value.numel() * value.element_size() > _MAX_CLONED_BYTES
            return value.detach() if is_large else value.detach().clone()
        check_data({"value": value})
        return copy.deepcopy(value)
