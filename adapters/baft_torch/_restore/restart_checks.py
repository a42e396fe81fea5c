"""Detect, in the first run, scripts whose restart would fail or continue with different state."""

from __future__ import annotations

import copy
import inspect
import re
import weakref
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from enum import Enum
from typing import Any

import numpy as np
import torch

from baft_client.adapter._large_tensors import MAX_KEPT_BYTES, LiveState
from baft_client.adapter._unsaved.framework import NEW_JOB_NAME
from baft_torch._device.tensors import is_dtensor
from baft_torch._restore.buffers import resizable_buffers
from baft_torch._restore.restore import model_items
from baft_torch._state.aux_state import TorchWalker, keeps_factory, walk_values
from baft_torch._state.state import LARGE_BUFFER, TrainingState
from baftd.checkpoint.serialization.state_tree import decode, encode

__all__ = ["RestartChecks"]

_DATA = (type(None), int, float, str, bytes, dict, list, tuple, set, deque, Enum, np.ndarray, np.generic, torch.Tensor)

_CALIBRATION = re.compile(r"(?!.*cache)(.*_)?(scales?|zero_points?|amax|absmax|mean|std|var|min|max)(_.*)?")
"""Names of values that are computed from weights or data. Only its name tells such a value from a mask or a table."""


class RestartChecks:
    """Compares the training state with the state at `resume()`, which is what a restart loads into."""

    def __init__(self, state: TrainingState, extra: Mapping[str, Any]) -> None:
        self._state = state
        self._extra = extra
        self._modules = set(state.models.extra_modules)
        self._structure = self._read_structure()
        self._initial = set(self._calibrations())
        self._computed: dict[str, weakref.ref[torch.Tensor]] = {}
        self._probes = {name: probe for name, value in extra.items() if (probe := _isolated_copy(value)) is not None}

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

    def _calibrations(self) -> dict[str, torch.Tensor]:
        """Return the tensors in the modules' plain attributes that are named like a calibration and are not saved."""
        return {
            f"{path}.{key}": value
            for name, root in self._state.models.roots.items()
            for path, module in root.named_modules(prefix=name)
            for key, value in vars(module).items()
            if type(value) is torch.Tensor and _CALIBRATION.fullmatch(key) and not _saves_attributes(module)
        }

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
        yield from self._computed_once()

    def _computed_once(self) -> Iterator[tuple[str, str]]:
        """Report the calibrations that appeared after `resume()` and have not been replaced since the last check."""
        found = {name: tensor for name, tensor in self._calibrations().items() if name not in self._initial}
        kept = [name for name, before in self._computed.items() if name in found and before() is found[name]]
        self._computed = {name: weakref.ref(tensor) for name, tensor in found.items()}
        if kept:
            yield (
                "calibration_not_saved",
                f"training computed {len(kept)} tensors once ({', '.join(kept[:3])}), and they are not in the model's "
                "state_dict(). A restart computes them again from later weights and data. Compute them before "
                "attach(), for example with a forward pass on a fixed batch, or keep them in buffers that exist from "
                "the start" + NEW_JOB_NAME,
            )

    def extras(self, saved: Mapping[str, Any], nested: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
        """Yield (event, message) for values in `extra` that would not be restored from `saved` as they are now.

        The `nested` objects are restored in place.
        """
        in_place = set(map(id, nested.values()))
        if isinstance(saved, LiveState):
            self._probes = {k: probe for k, probe in self._probes.items() if saved.sizes.get(k, 0) <= MAX_KEPT_BYTES}
        for name, value in self._extra.items():
            if isinstance(value, dict):
                for path, item in walk_values(dict(value), f"extra.{name}"):
                    if id(item) not in in_place and (change := _type_change(item)):
                        yield "extra_not_restorable", f"{path} {change}"
            elif hasattr(value, "load_state_dict") and (problem := self._try_load(name, saved[name])):
                yield (
                    "extra_not_restorable",
                    f"extra.{name} would not survive a restart: {type(value).__name__}.load_state_dict() {problem}. "
                    "It must restore the result of state_dict() into a newly constructed object",
                )

    def _try_load(self, name: str, saved: Any) -> str:
        """Load `saved` into a copy of the object as it was at `resume()`. Return the problem, if any."""
        try:
            load = self._extra[name].load_state_dict
            if inspect.ismethod(load):
                inspect.signature(load).bind(saved)
            if name not in self._probes:
                return ""
            probe = _isolated_copy(self._probes[name])
            walker = TorchWalker()
            walker.nested = {}
            data = encode(walker.pack(saved))  # copies the large tensors
            walker.load_state(probe, decode(data))
            return "" if encode(walker.pack_state(probe, name)) == data else "does not restore the saved values"
        except Exception as error:  # noqa: BLE001  user code; the caller reports it
            return f"raises {error!r}"


def _saves_attributes(module: torch.nn.Module) -> bool:
    methods = ("state_dict", "_save_to_state_dict", "get_extra_state")
    return any(getattr(type(module), name) is not getattr(torch.nn.Module, name) for name in methods)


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


def _type_change(value: object) -> str:
    """Describe how a value in an `extra` dict differs after a resume, and what to do about it."""
    if isinstance(value, torch.Generator):
        return (
            "is a Generator that was added after attach(), and is restored as a tensor. Create it before attach()"
            + NEW_JOB_NAME
        )
    if isinstance(value, Enum):
        return "is an Enum member and is restored as its value. Store member.value instead"
    if isinstance(value, defaultdict) and not keeps_factory(value):
        return (
            "is a defaultdict and is restored as a dict. Pass it directly: extra={'name': the_defaultdict}"
            + NEW_JOB_NAME
        )
    if isinstance(value, torch.nn.Parameter) or is_dtensor(value):
        return (
            f"is a {type(value).__name__} and is restored as a new plain tensor. Register it in an attached module"
            + NEW_JOB_NAME
        )
    return ""
