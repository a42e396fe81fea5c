"""Restore an object once, although the checkpoint has its state in several places.

A trainer's `load_state_dict()` may load a scheduler that also has its own name in `extra`, or the attached optimizer. A
second load is not harmless: some objects step forward to their state, and an optimizer casts its state to the type of
the parameters. While a checkpoint loads, a further call is therefore skipped if it would change nothing.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from copy import copy
from functools import wraps
from inspect import getattr_static, isfunction
from typing import Any

import numpy as np
import torch
from torch.nn.modules.module import _IncompatibleKeys

from baft_torch._data.loader import is_data_source
from baft_torch._state.comparison import is_same_state

__all__ = ["SingleLoads"]

_READERS = {"load_state_dict": "state_dict", "set_state": "get_state"}
_HEAP_TYPE, _IMMUTABLE_TYPE = 1 << 9, 1 << 8


class SingleLoads:
    """Follows the loads of some objects during one resume.

    Attributes:
        positions: The last state that each loader, sampler or dataset was given, by its `id()`.
    """

    def __init__(self) -> None:
        self.positions: dict[int, Any] = {}
        self._loaded: set[int] = set()
        self._idle: set[int] = set()
        """The followed objects that are not inside a load, which may call that of a base class."""

    @contextmanager
    def following(self, objects: Iterable[Any], *, are_loaded: bool = False) -> Iterator[None]:
        """Skip the repeated loads of `objects` inside the block."""
        objects = [value for value in objects if id(value) not in self._idle]
        self._idle.update(map(id, objects))
        if are_loaded:
            self._loaded.update(map(id, objects))
        with ExitStack() as patches:
            for kind in set(map(type, objects)):
                # The class is patched, because the state of many objects is their `__dict__`.
                is_writable = kind.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) == _HEAP_TYPE
                for writer, reader in _READERS.items() if is_writable else ():
                    if isfunction(getattr_static(kind, writer, None)) and hasattr(kind, reader):
                        self._patch(patches, kind, writer)
            yield
        self._idle.difference_update(map(id, objects))

    def _patch(self, patches: ExitStack, kind: type, writer: str) -> None:
        original = getattr(kind, writer)

        @wraps(original)
        def load(*args: Any, **kwargs: Any) -> Any:
            if id(args[0]) not in self._idle or len(args) < 2:
                return original(*args, **kwargs)
            return self._load(args[0], args[1], _READERS[writer], lambda: original(*args, **kwargs))

        if writer in vars(kind):
            patches.callback(setattr, kind, writer, original)
        else:
            patches.callback(delattr, kind, writer)
        setattr(kind, writer, load)

    def _load(self, value: Any, state: Any, reader: str, load: Callable[[], Any]) -> Any:
        key = id(value)
        if is_data_source(value):  # reading its state may start a pass, or give an outdated position
            is_repeated = key in self.positions and is_same_state(self.positions[key], state)
            self.positions[key] = _copy_containers(state)
        else:
            is_repeated = key in self._loaded and is_same_state(getattr(value, reader)(), state)
        if is_repeated:
            return _IncompatibleKeys([], []) if isinstance(value, torch.nn.Module) else None
        self._loaded.add(key)
        self._idle.remove(key)
        try:
            return load()
        finally:
            self._idle.add(key)


def _copy_containers(state: Any) -> Any:
    """Copy a state that its object may go on to change. It can also hold live objects, which stay as they are."""
    if type(state) in (list, tuple):
        return type(state)(map(_copy_containers, state))
    if isinstance(state, dict):
        copied = copy(state)
        for key, item in state.items():
            copied[key] = _copy_containers(item)
        return copied
    if isinstance(state, torch.Tensor):
        return state.clone()
    return copy(state) if isinstance(state, deque | set | np.ndarray) else state
