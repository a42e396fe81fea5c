"""Save what DistributedDataParallel keeps between steps, above all the state of its communication hook.

It is stored like a value of `extra`, because error feedback is as large as the model. An ordinary DDP job has none.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from copy import copy
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from baft_client.adapter._values import DICTS, accessors, restore_in_place
from baft_client.introspect import static_attributes
from baft_torch._dist.buckets import GradientBuckets
from baft_torch._state.models import ModelTree
from baftd.errors import FormatError
from baftd.formats.extra_tensors import ATOMS

__all__ = ["DDP_STATE", "DdpState"]

DDP_STATE = "baftd.ddp"
"""The name among the saved values of `extra`. It may be missing from the checkpoint or from the run."""
VERSION = 1
MAX_DEPTH = 8


class DdpState:
    """The state of all attached DDP wrappers. It is empty before `start()`."""

    def __init__(self) -> None:
        self.loaded: Mapping[str, Any] | None = None
        """The checkpoint's result of `read()`, for `start()`. None if no checkpoint was loaded."""
        self._wrappers: dict[str, _Wrapper] = {}

    def start(self, models: ModelTree, extra: Iterable[object], warn: Callable[[str, str], None]) -> None:
        """Apply what was loaded. This is a collective call. `extra` has the objects that are saved already."""
        loaded, self.loaded, in_extra = self.loaded, None, set(map(id, extra))
        if loaded and loaded["version"] != VERSION:
            raise FormatError(
                f"unsupported DDP state in the checkpoint: expected version {VERSION}, got {loaded['version']}.",
                hint="Resume with the baftd version that wrote the checkpoint.",
            )
        self._wrappers = {name: _Wrapper(name, ddp, in_extra, warn) for name, ddp in models.ddp_wrappers()}
        if loaded is not None:
            for name, wrapper in self._wrappers.items():
                wrapper.load(loaded.get(name, {}))

    def read(self) -> dict[str, Any]:
        """Return the state by module, without copying it."""
        found = {name: state for name, wrapper in self._wrappers.items() if (state := wrapper.read())}
        return {"version": VERSION, **found} if found else {}

    def saved_objects(self) -> list[object]:
        """Return the live objects that `read()` covers."""
        return [value for wrapper in self._wrappers.values() for value in wrapper.saved_objects()]


class _Wrapper:
    def __init__(self, name: str, ddp: Any, in_extra: Collection[int], warn: Callable[[str, str], None]) -> None:
        self._ddp, self._warn, self._in_extra = ddp, warn, in_extra
        self._what = f"the communication hook of {name}"
        self._buckets = GradientBuckets(ddp)
        self._params = list(ddp.module.parameters())
        self._indices = {id(param): index for index, param in enumerate(self._params)}
        self._has_buffers = next(ddp.module.buffers(), None) is not None
        self._initial = {key: copy(value) for key, value in self._fields() if _is_flat(value)}
        """A field that keeps its initial value is configuration, which the script may change between runs."""
        self._had_state = any(self._fields())

    @property
    def _state(self) -> Any:
        ddp = self._ddp  # mixed precision registers a hook of its own
        return ddp._comm_hooks[0][1] if ddp._comm_hooks and ddp.mixed_precision is None else None

    def _fields(self) -> Iterator[tuple[Any, Any]]:
        """Yield the savable items or attributes of the hook's state. The key None stands for the state itself."""
        state = self._state
        if type(state) in ATOMS or isinstance(state, dist.ProcessGroup | DeviceMesh):
            return
        items: Iterable[tuple[Any, Any]]
        is_record = type(state) is dict and bool(state) and all(type(key) is str for key in state)
        if not is_record and not isinstance(state, tuple) and (accessors(state) or self._is_savable(state)):
            items = [(None, state)]
        elif isinstance(state, dict):
            items = state.items()
        else:
            items = enumerate(state) if isinstance(state, list | tuple) else static_attributes(state).items()
        yield from ((key, value) for key, value in items if type(key) in ATOMS and self._is_savable(value))

    def _is_savable(self, value: Any) -> bool:
        if isinstance(value, type | nn.Module) or hasattr(type(value), "zero_grad"):
            return False
        return bool(accessors(value)) or _is_data(list(value.values()) if self._is_by_param(value) else value)

    def _is_by_param(self, value: Any) -> bool:
        """Return True for a dict whose keys are parameters, or their `id()`."""
        return type(value) in DICTS and bool(value) and all(_id_of(key) in self._indices for key in value)

    def _own_fields(self) -> dict[Any, Any]:
        is_saved = id(self._state) in self._in_extra
        return {key: value for key, value in self._fields() if not is_saved and id(value) not in self._in_extra}

    def saved_objects(self) -> list[object]:
        return [value for _, value in self._fields()]

    def read(self) -> dict[str, Any]:
        ddp = self._ddp
        found: dict[str, Any] = {}
        if self._has_buffers and not (ddp.require_backward_grad_sync or ddp.require_forward_param_sync):
            found["no_sync"] = True  # a new wrapper would replace every rank's buffers with the first rank's
        if self._had_state:
            found["buckets"] = self._buckets.record()
            found["hook"] = {
                key: packed
                for key, value in self._own_fields().items()
                if not (key in self._initial and _is_flat(value) and self._initial[key] == value)
                and (packed := self._pack(value))
            }
        elif ddp._comm_hooks and any(self._fields()):
            self._warn(
                "state_not_saved",
                f"{self._what} got its state after resume(), so it is not saved. Create the state and call "
                "register_comm_hook() before resume()",
            )
        return found

    def _pack(self, value: Any) -> dict[str, Any]:
        if found := accessors(value):
            if _is_data(state := found.read()):
                return {"state": state}
            problem = f"the {type(value).__name__} in {self._what} is not saved"
            self._warn("state_not_saved", f"{problem}. Return only tensors and plain data from its state_dict()")
            return {}
        if self._is_by_param(value):
            kind = "by_id" if type(next(iter(value))) is int else "by_param"
            return {kind: {self._indices[_id_of(key)]: item for key, item in value.items()}}
        return {"value": value}

    def load(self, saved: Mapping[str, Any]) -> None:
        if saved.get("no_sync"):
            self._ddp.require_forward_param_sync = False
        fields = self._own_fields()
        if "hook" not in saved:
            problem = "starts with its initial state, because the checkpoint has none for this rank" if fields else ""
        elif not self._had_state:
            problem = "was saved, but is not registered. If this run uses it, call register_comm_hook() before resume()"
        elif self._buckets.restore(saved["buckets"]) or ATOMS.issuperset(map(type, fields.values())):
            unknown = [key for key, each in saved["hook"].items() if not self._load_field(key, fields.get(key), each)]
            problem = f"has no place for the saved values {unknown}, so they are dropped" if unknown else ""
        else:
            problem = (
                "starts with its initial state, because the gradient buckets differ from the saved ones. Keep DDP's "
                "arguments the same in every run. With sparse gradients, pass find_unused_parameters=True"
            )
        if problem:
            self._warn("state_not_loaded", f"{self._what} {problem}")

    def _load_field(self, key: Any, live: Any, saved: Mapping[str, Any]) -> bool:
        """Restore one result of `_pack`, in place if possible. Return False if the state cannot take it."""
        state, ((kind, value),) = self._state, saved.items()
        live = state if key is None else live
        if kind == "state":
            if found := accessors(live):
                found.write(value)
            return found is not None
        if kind != "value":
            value = {id(self._params[i]) if kind == "by_id" else self._params[i]: item for i, item in value.items()}
        if type(live) is type(value) and isinstance(live, torch.Tensor | np.ndarray) and live.shape == value.shape:
            live[...] = value
        elif restore_in_place(live, value):
            return True
        elif key is not None and (isinstance(state, dict) or (isinstance(state, list) and key in range(len(state)))):
            state[key] = value
        elif type(key) is str and (hasattr(state, "__dict__") or key in getattr(state, "__slots__", ())):
            object.__setattr__(state, key, value)
        else:
            return False
        return True


def _id_of(key: object) -> int:
    return key if type(key) is int else id(key)


def _is_flat(value: Any) -> bool:
    """Return True for a number or a string, or for a container of these."""
    items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
    return ATOMS.issuperset(map(type, items))


def _is_data(value: Any, depth: int = MAX_DEPTH) -> bool:
    kind = type(value)
    if kind in DICTS:
        return all(type(key) in (*ATOMS, tuple) for key in value) and _is_data([*value, *value.values()], depth)
    if kind in (list, tuple, deque, set):
        return depth > 0 and all(_is_data(item, depth - 1) for item in value)
    if isinstance(value, np.ndarray | np.generic):
        return value.dtype.kind in "biufc"
    return kind in ATOMS or kind is torch.Size or (kind is torch.Tensor and not value.requires_grad)
