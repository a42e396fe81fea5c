"""Save and restore one attribute of a trainer or callback, whatever kind of state it holds."""

from __future__ import annotations

import copy
from collections import deque
from collections.abc import Callable, Mapping, Sized
from dataclasses import dataclass
from functools import partial, reduce
from typing import Any

import numpy as np
import torch

from baft_client.adapter import rng
from baft_torch._state.aux_state import to_tree, walk_values
from baftd.checkpoint.serialization.state_tree import MAX_DEPTH, validate
from baftd.errors import StateTreeError, UsageError

__all__ = ["MISSING", "Attribute", "has_state", "is_data"]

MISSING = object()

_SCALARS = frozenset((type(None), bool, int, float, str, bytes))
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
        if accessors := _accessors(value):
            return {"state": _copy(accessors[0]())}
        return None if value is MISSING or _equals(value, self.initial) else {"value": _copy(value)}

    def restore(self, saved: Mapping[str, Any]) -> bool:
        """Restore the result of `capture()`. Return False if the object to load it into does not exist yet."""
        value = self.get()
        if "state" in saved:
            if accessors := _accessors(value):
                accessors[1](_copy(saved["state"]))
            return accessors is not None
        loaded = _copy(saved["value"])
        if isinstance(value, torch.Tensor) and isinstance(loaded, torch.Tensor) and value.shape == loaded.shape:
            value.detach().copy_(loaded)  # an optimizer may hold it
        elif isinstance(value, dict | set) and isinstance(loaded, dict if isinstance(value, dict) else set):
            value.clear()
            value.update(loaded)
        elif isinstance(value, list | deque) and isinstance(loaded, list | deque):
            value.clear()
            value.extend(loaded)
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


def _accessors(value: Any) -> tuple[Callable[[], Any], Callable[[Any], Any]] | None:
    if isinstance(value, torch.Generator):
        return value.get_state, value.set_state
    if rng.is_generator(value):
        return partial(rng.state_of, value), partial(rng.set_state, value)
    if all(callable(getattr(type(value), name, None)) for name in ("state_dict", "load_state_dict")):
        return value.state_dict, value.load_state_dict
    return None


def _equals(value: Any, initial: Any) -> bool:
    if type(value) is not type(initial) or (isinstance(value, Sized) and len(value) != len(initial)):
        return False
    return not _has_arrays(value) and bool(value == initial)


def _has_arrays(value: Any) -> bool:
    return any(isinstance(item, torch.Tensor | np.ndarray | deque) for _, item in walk_values(value))


def _copy(value: Any, depth: int = 0) -> Any:
    """Copy plain data, and raise UsageError for anything else."""
    if type(value) in _SCALARS:
        return value
    if depth > MAX_DEPTH // 2:
        raise StateTreeError("it is nested too deeply.")
    if isinstance(value, torch.Tensor):
        if type(value) not in (torch.Tensor, torch.nn.Parameter):
            raise StateTreeError(f"it holds a {type(value).__name__}.")
        return value.detach() if value.numel() * value.element_size() > _MAX_CLONED_BYTES else value.detach().clone()
    if type(value) in (list, tuple):
        if _SCALARS.issuperset(map(type, value)):  # for example, a long history of losses
            return value[:]
        return type(value)(_copy(item, depth + 1) for item in value)
    if type(value) is deque:
        return deque((_copy(item, depth + 1) for item in value), value.maxlen)
    if isinstance(value, dict) and type(value).__module__ in ("builtins", "collections"):
        result = copy.copy(value)
        for key, item in value.items():
            result[_copy(key, depth + 1)] = _copy(item, depth + 1)
        return result
    validate({"value": to_tree(value)})
    return copy.deepcopy(value)
