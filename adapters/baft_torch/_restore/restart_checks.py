"""Detect, in the first run, scripts whose restart would fail or continue with different state."""

from __future__ import annotations

import copy
import inspect
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import islice
from typing import Any

import numpy as np
import torch

from baft_client.adapter._large_tensors import MAX_KEPT_BYTES, LiveState
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_client.policy import Finding, subject_of
from baft_torch._device.tensors import is_dtensor
from baft_torch._restore.buffers import resizable_buffers
from baft_torch._restore.model_tensors import model_items
from baft_torch._state.aux_state import TorchWalker, keeps_factory, walk_values
from baft_torch._state.comparison import is_same_state
from baft_torch._state.training_state import LARGE_BUFFER, TrainingState
from baftd.checkpoint.serialization.state_tree import decode, encode

__all__ = ["RestartChecks"]

_EVENT = "extra_not_restorable"
_MAX_ITEMS = 4096
"""The most items of a dict in `extra` that each of a new job's first steps looks at."""
_DATA = (type(None), int, float, str, bytes, dict, list, tuple, set, deque, Enum, np.ndarray, np.generic, torch.Tensor)


class RestartChecks:
    """Compares the training state with the state at `resume()`, which is what a restart loads into."""

    def __init__(self, state: TrainingState, extra: Mapping[str, Any]) -> None:
        self._state = state
        self._extra = extra
        self._modules = set(state.models.extra_modules)
        self._structure = self._read_structure()
        self._probes = {name: probe for name, value in extra.items() if (probe := _isolated_copy(value)) is not None}
        self._initial = {path: type(item) for path, item in self._items(None) if _type_change(path, item)}
        """The items of dicts whose type a restart takes from its own script."""
        self._reported: set[str] = set()

    def _items(self, limit: int | None) -> Iterator[tuple[str, object]]:
        for name, value in self._extra.items():
            if isinstance(value, dict):
                yield from islice(walk_values(dict(value), f"extra.{name}"), limit)

    def _read_structure(self) -> dict[str, str]:
        found: dict[str, str] = {}
        for name, item in model_items(self._state).items():
            if item.outer is None:
                found[name] = f"{item.entry.dtype}{list(item.extent.shape)}"
            else:  # a restore creates optional inner tensors
                found[item.outer.name] = f"{type(item.outer.wrapper).__name__}{list(item.outer.wrapper.shape)}"
        # A resume finds or creates the attribute tensors that were saved.
        found = {name: value for name, value in found.items() if name not in self._state.models.attribute_names}
        for tree in self._state.optimizers:
            for g, names in enumerate(tree.group_param_names):
                found[f"{tree.prefix}param_groups[{g}]"] = f"{len(names)} parameters"
        return found

    def structure(self) -> Iterator[tuple[str, str]]:
        """Yield (event, message) if tensors or parameter groups were added, removed or resized since `resume()`."""
        before, now = self._structure, self._read_structure()
        added = tuple(f"extra.{name}." for name in self._state.models.extra_modules if name not in self._modules)
        adopted = self._state.models.converted_names() | (resizable_buffers(self._state).keys() & before.keys())
        changes = [
            f"{name}: {before.get(name, 'absent')} -> {now.get(name, 'absent')}"
            for name in {**before, **now}
            if before.get(name) != now.get(name) and not name.startswith(added) and name not in adopted
        ]
        if changes:
            yield (
                "structure_changed",
                f"the model or optimizer changed after resume() ({'; '.join(changes[:5])}). A restart fails unless the "
                "script builds the same structure before attach(). Create these tensors and groups up front, and "
                "register caches with persistent=False" + NEW_JOB_NAME,
            )

    def types(self, nested: Mapping[str, Any], limit: int | None = _MAX_ITEMS) -> Iterator[Finding]:
        """Yield each item of a dict in `extra` that would be restored with another type, once.

        The `nested` objects are restored in place.
        """
        in_place = set(map(id, nested.values()))
        for path, item in self._items(limit):
            finding = None if id(item) in in_place or path in self._reported else _type_change(path, item)
            if finding is not None and not self._keeps_type(path, item):
                self._reported.add(path)
                yield finding

    def _keeps_type(self, path: str, item: object) -> bool:
        """Return True if `Walker.restore_like` finds an item like this one."""
        if isinstance(item, defaultdict):  # the factory of an outer one creates it
            outer = (f"{name}." for name, kind in self._initial.items() if kind is defaultdict)
            attached = (f"extra.{name}." for name, value in self._extra.items() if isinstance(value, defaultdict))
            if path.startswith((*outer, *attached)):
                return True
        is_restorable = isinstance(item, Enum) or type(item) in (defaultdict, torch.nn.Parameter)
        return is_restorable and self._initial.get(path) is type(item)

    def extras(self, saved: Mapping[str, Any], nested: Mapping[str, Any]) -> Iterator[Finding]:
        """Yield each value in `extra` that would not be restored from `saved` as it is now, once."""
        yield from self.types(nested, None)
        if isinstance(saved, LiveState):
            self._probes = {k: probe for k, probe in self._probes.items() if saved.sizes.get(k, 0) <= MAX_KEPT_BYTES}
        for name, value in self._extra.items():
            if isinstance(value, dict) or not hasattr(value, "load_state_dict") or name in self._reported:
                continue
            problem, is_evidence = self._try_load(name, saved[name])
            if problem:
                self._reported.add(name)
                yield Finding(
                    _EVENT,
                    subject_of(name),
                    f"extra.{name} would not survive a restart: {type(value).__name__}.load_state_dict() {problem}",
                    "It must restore the result of state_dict() into a newly constructed object",
                    is_evidence,
                )

    def _try_load(self, name: str, saved: Any) -> tuple[str, bool]:
        """Load `saved` into a copy of the object as it was at `resume()`. Return any problem, and if it is evidence."""
        try:
            load = self._extra[name].load_state_dict
            if inspect.ismethod(load):
                inspect.signature(load).bind(saved)
        except TypeError as error:
            return f"raises {error!r}", True
        if name not in self._probes:
            return "", False
        try:
            probe = _isolated_copy(self._probes[name])
            walker = TorchWalker()
            walker.nested = {}
            data = encode(walker.pack(saved))  # copies the large tensors
            walker.load_state(probe, decode(data))
            loaded = encode(walker.pack_state(probe, name))
            if loaded == data:
                return "", False
            is_steady = loaded == encode(walker.pack_state(probe, name))  # unlike a state that has the time
        except Exception as error:  # noqa: BLE001  user code; the caller reports it
            return f"raises {error!r}", False  # the script may complete the object before a real load
        is_evidence = is_steady and _has_forgotten(vars(probe), vars(self._probes[name]), vars(self._extra[name]))
        return "does not restore the saved values", is_evidence


def _has_forgotten(loaded: Mapping[str, Any], initial: Mapping[str, Any], live: Mapping[str, Any]) -> bool:
    """Return True if a load has skipped some attributes, and has not put their values aside to apply them later."""
    differing = [key for key in {*loaded, *live} if not is_same_state(loaded.get(key), live.get(key))]
    return bool(differing) and all(is_same_state(loaded.get(key), initial.get(key)) for key in differing)


def _isolated_copy(value: Any) -> Any:
    """Copy a small object that holds only data. Return None if loading into a copy could affect training."""
    kind: Any = type(value)
    if kind.__new__ is not object.__new__ or hasattr(kind, "__del__") or not hasattr(value, "__dict__"):
        return None
    items = [item for _, item in walk_values(vars(value))]
    arrays = [item for item in items if isinstance(item, torch.Tensor | np.ndarray)]
    if not all(isinstance(item, _DATA) for item in items) or any(map(_is_special_tensor, arrays)):
        return None
    if not vars(value) or sum(each.nbytes for each in arrays) > LARGE_BUFFER:
        return None
    probe = object.__new__(kind)
    try:
        vars(probe).update(copy.deepcopy(vars(value)))
    except (TypeError, RuntimeError):  # a set or deque holds something that cannot be copied
        return None
    return probe


def _is_special_tensor(value: object) -> bool:
    return isinstance(value, torch.Tensor) and (
        type(value) is not torch.Tensor or value.requires_grad or value.layout is not torch.strided
    )


def _type_change(path: str, value: object) -> Finding | None:
    """Describe how an item of a dict in `extra` differs after a resume, if the restarted script has none like it."""
    is_evidence = True
    if isinstance(value, torch._C.Generator):
        problem = "is a Generator that was added after attach(), and is restored as a tensor"
        remedy = "Create it before attach()" + NEW_JOB_NAME
    elif isinstance(value, Enum):
        problem = "is an Enum member and is restored as its value"
        remedy = "Give it a member as its initial value, or store member.value instead"
        is_evidence = value != value.value
    elif isinstance(value, defaultdict) and not keeps_factory(value):
        problem = "is a defaultdict that was added after resume(), and is restored as a dict"
        remedy = "Create it before attach()"
    elif isinstance(value, torch.nn.Parameter) or is_dtensor(value):
        problem = f"is a {type(value).__name__} and is restored as a new plain tensor"
        remedy = "Register it in an attached module" + NEW_JOB_NAME
        is_evidence = False  # the script may copy the values back
    else:
        return None
    return Finding(_EVENT, subject_of(path), f"{path} {problem}", remedy, is_evidence)
