"""Find the tensors that a model's `state_dict()` takes from plain attributes, such as quantization scales.

The call is traced, because an entry can be a copy of such a tensor or hold a number that was read from one.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain
from types import ModuleType
from typing import Any, TypeAlias

import numpy as np
import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from baft_torch._device.tensors import is_dtensor
from baft_torch._state.aux_state import walk_values
from baft_torch._util.dtypes import tag_of

__all__ = [
    "MAX_DEPTH",
    "AttributeTensor",
    "Slot",
    "TensorTrace",
    "attribute_tensors",
    "converted_parameters",
    "find_attribute_tensors",
    "is_quantized",
    "scalar_slots",
]  # fmt: skip

MAX_DEPTH = 3
"""Number of objects that may be between a module and a tensor, as in `weight.quant_state.state2.absmax`."""
MAX_ITEMS = 4096
"""Larger dicts are data, such as vocabularies, and are not searched."""

_COPIES = frozenset({"detach", "clone", "cpu", "contiguous"})
_MODULE_INTERNALS = frozenset(vars(nn.Module()))

Slot: TypeAlias = "tuple[dict[str, Any], str]"
"""A dict, usually an object's `__dict__`, and a key in it."""


@dataclass(frozen=True, eq=False)
class AttributeTensor:
    """A tensor that `state_dict()` reads and that is neither a parameter nor a persistent buffer."""

    path: str
    """Its `state_dict()` key, or else its attribute path in the model."""
    tensor: torch.Tensor
    slots: tuple[Slot, ...]
    """The attributes that lead from `module` to the tensor."""
    module: nn.Module
    prefix: str
    """The prefix of the module's `state_dict()` keys."""
    is_entry: bool
    """True if `path` is a key of `state_dict()`."""
    is_shown: bool
    """True if an entry is the tensor, a copy or a view of it, and False if entries are only computed from it."""
    weight: torch.Tensor | None
    """The frozen parameter that it describes, if any."""
    is_frozen: bool
    """True if it has a `weight`, and training is not known to change it."""

    @property
    def is_scale(self) -> bool:
        """Return True if it describes a quantized weight."""
        return self.weight is not None and is_quantized(self.weight)


class TensorTrace(TorchFunctionMode):
    """Records which existing tensors the code in its block reads. It keeps no temporary tensor alive."""

    def __init__(self) -> None:
        super().__init__()
        self.operands: dict[int, torch.Tensor] = {}
        """The existing tensors that something was computed from, by `id()`. Copying does not count."""
        self._origins: Any = WeakIdKeyDictionary()
        """For each new tensor, the existing one that it is a copy of, or None."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        name, inputs, outputs = getattr(func, "__name__", ""), _tensors([args, kwargs]), _tensors(result)
        is_getter = name == "__get__"
        is_copy = name in _COPIES or (is_getter and func.__self__ is torch.Tensor.data)  # type: ignore[attr-defined]
        origins = [origin for each in inputs if (origin := self.origin(each)) is not None]
        if not is_copy and (outputs or not is_getter):
            self.operands.update((id(each), each) for each in origins)
        for each in outputs:
            if not any(each is given for given in inputs):
                self._origins[each] = origins[0] if is_copy and origins else None
            elif name.endswith("_") and each in self._origins:  # a copy that was modified in place
                self._origins[each] = None
        return result

    def origin(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Return the existing tensor that `tensor` is or is a copy of, or None if it was computed."""
        found: torch.Tensor | None = self._origins.get(tensor, tensor)
        return found

    def inputs(self, entries: Mapping[Any, Any]) -> set[int]:
        """Return the `id()` of each existing tensor that the given results of the block may depend on."""
        origins = (self.origin(each) for each in _tensors(entries))
        return {*self.operands, *(id(each) for each in origins if each is not None)}


def is_quantized(param: torch.Tensor) -> bool:
    """Return True for a frozen parameter whose elements are codes. Some libraries pack them into a float type."""
    if param.requires_grad:
        return False
    return param.element_size() == 1 or not param.is_floating_point() or hasattr(param, "quant_state")


def converted_parameters(module: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that a quantized layer may convert in place to the type of its input, such as its bias."""
    params = module.parameters(recurse=False)
    return [each for each in params if each.is_floating_point() and not (is_quantized(each) or is_dtensor(each))]


def find_attribute_tensors(
    model: nn.Module, entries: Mapping[Any, Any], trace: TensorTrace, changing: Container[str]
) -> Iterator[AttributeTensor]:
    """Yield the attribute tensors that `entries`, a part of a traced `state_dict()`, may depend on.

    `changing` has the paths of tensors that the forward pass is known to change.
    """
    inputs = trace.inputs(entries)
    keys = {
        id(trace.origin(value)): key
        for key, value in reversed(list(entries.items()))
        if isinstance(value, torch.Tensor) and isinstance(key, str)
    }
    shown = {each.untyped_storage().data_ptr() for each in _tensors(entries) if _is_plain(each)}
    for name, module in model.named_modules():
        prefix = f"{name}." if name else ""
        for slots, tensor in attribute_tensors(module):
            if id(tensor) not in inputs:
                continue
            inputs.remove(id(tensor))
            is_entry = id(tensor) in keys
            path = keys[id(tensor)] if is_entry else prefix + ".".join(key for _, key in slots)
            is_shown = is_entry or tensor.untyped_storage().data_ptr() in shown
            weight = _described_weight(module, slots, path.removeprefix(prefix))
            is_frozen = weight is not None and path not in changing
            yield AttributeTensor(path, tensor, slots, module, prefix, is_entry, is_shown, weight, is_frozen)


def attribute_tensors(module: nn.Module) -> Iterator[tuple[tuple[Slot, ...], torch.Tensor]]:
    """Yield the plain tensors in the attributes of one module and of its parameters, each with the way to it."""
    return ((slots, value) for slots, value in _walk(module) if _is_plain(value))


def scalar_slots(module: nn.Module) -> list[Slot] | None:
    """Return the attributes besides tensors that a module's entries may depend on.

    Returns None if the module has a container of its own, which can change without an assignment.
    """
    found: list[Slot] = []
    for slots, value in _walk(module):
        if len(slots) == 1 and issubclass(type(value), list | set | dict | np.ndarray):
            return None
        if not issubclass(type(value), torch.Tensor):
            found.append(slots[-1])
    return found


def _walk(module: nn.Module) -> Iterator[tuple[tuple[Slot, ...], Any]]:
    """Yield the attributes of a module's parameters and then its own, depth first and without other modules."""
    seen: set[int] = set()

    def visit(slots: tuple[Slot, ...], value: Any) -> Iterator[tuple[tuple[Slot, ...], Any]]:
        holder = _namespace(value)
        if id(value) in seen or len(slots) > MAX_DEPTH or len(holder) > MAX_ITEMS:
            return
        seen.add(id(value))
        for key, item in list(holder.items()):
            if isinstance(key, str):
                inner = (*slots, (holder, key))
                yield inner, item
                yield from visit(inner, item)

    own = vars(module)
    if not isinstance(module._parameters, dict):  # a TorchScript module
        return
    for key, param in module._parameters.items():
        yield from visit(((module._parameters, key),), param)
    slots: list[Slot] = [(own, key) for key in own if key not in _MODULE_INTERNALS]
    slots += [(module._buffers, key) for key in module._buffers if key in module._non_persistent_buffers_set]
    for holder, key in slots:
        yield ((holder, key),), holder[key]
        yield from visit(((holder, key),), holder[key])


def _namespace(value: object) -> dict[Any, Any]:
    """Return a dict itself, or the live attributes of an object. No code of the object's class runs."""
    kind = type(value)
    if issubclass(kind, dict):
        return value  # type: ignore[return-value]
    if not kind.__dictoffset__ or issubclass(kind, nn.Module | ModuleType | type):
        return {}
    found = object.__getattribute__(value, "__dict__")
    return found if isinstance(found, dict) else {}


def _described_weight(module: nn.Module, slots: tuple[Slot, ...], key: str) -> torch.Tensor | None:
    """Return the frozen parameter that holds a tensor or is named in its key, or else the module's quantized one."""
    params = module._parameters
    param = params.get(slots[0][1] if slots[0][0] is params else key.partition(".")[0])
    candidates = chain([param], (each for each in params.values() if each is not None and is_quantized(each)))
    found = next((each for each in candidates if each is not None), None)
    return None if found is None or found.requires_grad else found


def _is_plain(value: Any) -> bool:
    return (
        type(value) is torch.Tensor
        and value.layout is torch.strided
        and not (value.is_meta or value.is_nested)
        and tag_of(value.dtype) is not None
    )


def _tensors(value: object) -> list[torch.Tensor]:
    return [item for _, item in walk_values(value) if isinstance(item, torch.Tensor)]
