"""Describe MindSpore's objects to the search for state that changes and is not saved.

No operation is launched, since that would initialize a lazy parameter or move a tensor to the device.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from itertools import accumulate, islice
from typing import Any

import numpy as np
from mindspore import Generator, Parameter, Tensor, amp, nn
from mindspore.common.generator import default_generator
from mindspore.dataset import Dataset
from mindspore.ops import Primitive
from mindspore.train import Callback

from baft_client.adapter._unsaved.fingerprint import (
    SAMPLE_SIZE,
    Fingerprint,
    Sample,
    changed_values,
    is_interpolation,
    spread,
)
from baft_client.adapter._unsaved.framework import (
    ADD_TO_EXTRA,
    Candidate,
    Framework,
    SavedObjects,
    generator_candidate,
)
from baft_client.adapter._unsaved.graph import Edge, Member, Node
from baft_client.adapter.attribute_code import DECLARATIONS
from baft_client.introspect import class_attribute, static_attributes
from baft_mindspore._state.registry import StateRegistry
from baft_mindspore._state.walk import cell_internals
from baft_mindspore._util.framework import OPTIMIZERS, SCHEDULERS

__all__ = ["MindSporeObjects", "find_random_operators", "sample_tensors"]

MAX_DEVICE_BYTES = 64 << 20
"""Bytes that one look copies from the device for one object. Without an operation, a tensor can only be read whole."""
STEP_ATTRIBUTES = ("global_step", "state_step", "step_t")
"""Names of the update counters of MindSpore's optimizers."""
_NUMERIC = re.compile(r"Bool|U?Int\d+|B?Float(16|32|64)")

_Named = list[tuple[Any, Any]]


class MindSporeObjects(Framework):
    """Cells, optimizers, schedulers, loss scalers, loose parameters, generators and copies of the weights."""

    def __init__(self, registry: StateRegistry, others: Callable[[], SavedObjects]) -> None:
        """Initialize the description. `others` returns what is saved besides the objects of `registry`."""
        self._registry = registry
        self._others = others
        self._saved = _SavedIndex([], [])
        self._late: set[int] = set()
        """The `id()` of the parameters that a checkpoint has, but that a restart would not load."""

    def saved(self) -> SavedObjects:
        """Return what is saved now, and index it."""
        saved = self._others()
        self._late = set(map(id, self._registry.find_late_frozen()))
        objects = [one for one in self._registry.saved_objects() if id(one) not in self._late]
        self._saved = _SavedIndex(objects, [one for one in self._registry.found if id(one.parameter) not in self._late])
        # The search starts from these too, and tensors would use up its limit on objects.
        saved.direct += [default_generator, *(one for one in objects if not _is(one, Tensor))]
        saved.holders += [one for one in objects if _is(one, nn.Cell) and _has_extra_state(one)]
        return saved

    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return the members of a cell or a dataset, and nothing for the objects that have no parts of interest."""
        if _is(value, (Tensor, Primitive, Generator)):
            return ()
        if _is(value, nn.Cell):
            declared = getattr(type(value), DECLARATIONS, {})
            return [
                (Member(name) if _is(one, nn.Cell) else name, one)
                for name, one in _members(value).items()
                if not (
                    _is(one, Primitive) or (_is(one, Tensor) and one in self._saved) or declared.get(name) == "cache"
                )
            ]
        if _is(value, Dataset):  # each transform adds a link to the chain
            attributes = static_attributes(value)
            inputs = attributes.pop("children", ())
            return [*attributes.items(), *((Member(f"children[{index}]"), one) for index, one in enumerate(inputs))]
        return None

    def contents(self, value: Any) -> object:
        """Return a sample of a tensor, or the tensors that hold the state of a cell, container or generator."""
        if _is(value, Tensor):
            return None if value in self._saved or self._saved.shares_memory(value) else _sample(value)
        if _is(value, Generator):
            return self.generator_state(value)
        if _is(value, nn.Cell):
            return dict(_affordable([(path, one) for path, one in _state_of(value) if one not in self._saved]))
        if tensors := _tensors_in(value):
            return dict(_affordable([(key, one) for key, one in tensors if one not in self._saved]))
        return value

    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Return how to watch an object that is not saved."""
        value = node.value
        if _is(value, Callback):  # `BaftCallback` is responsible for their own state
            return None
        if id(value) in self._late:
            problem = "is created after resume() and keeps changing, but a restart would not load it"
            remedy = "Create it before resume(). If it is a cache, declare that in its cell's `baft_state`"
            return Candidate(node, remedy, problem=problem, changes_needed=2)
        if _is(value, Generator):
            default = generator_candidate(node, lambda before, after: before[0] != after[0] or before[1] > after[1])
        if default is not None and default.reseeded is not None:
            return replace(default, remedy=ADD_TO_EXTRA)
        if _is(value, OPTIMIZERS):
            return self._optimizer(node)
        if _is(value, nn.Cell):
            is_part = isinstance(node.key, Member)
            is_wrapper = not is_part and all(one in self._saved or id(one) in self._late for _, one in _state_of(value))
            if is_part or is_wrapper:
                return None
            return Candidate(node, ADD_TO_EXTRA, is_certain=self._is_running_average)
        if _is(value, SCHEDULERS):
            return self._scheduler(node)
        if _is(value, amp.LossScaler):
            return Candidate(node, ADD_TO_EXTRA)
        if _is(value, amp.LossScaleManager):  # next to its update cell, it only mirrors that
            remedy = "Add its attributes to extra: extra={{{key!r}: vars({name})}}"
            return None if self._saved.has_update_cell else Candidate(node, remedy)
        return self._loose_tensors(node) if default is None else replace(default, remedy=ADD_TO_EXTRA)

    def generator_state(self, generator: Any) -> object:
        """Return the seed and the offset of a `mindspore.Generator`, and the state of any other."""
        if _is(generator, Generator):
            return tuple(_sample(static_attributes(generator)[name]) for name in ("_seed", "_offset"))
        return super().generator_state(generator)

    def _optimizer(self, node: Node) -> Candidate:
        remedy = ADD_TO_EXTRA + ", or, in a new job, pass all optimizers to attach() in a list"
        return Candidate(node, remedy, is_certain=_has_counted, independent=True)

    def _scheduler(self, node: Node) -> Candidate:
        if static_attributes(node.value).get("optimizer") not in self._saved:
            return Candidate(node, ADD_TO_EXTRA)
        kind = type(node.value).__name__
        problem = f"is not saved. {kind} sets the learning rate, and a restart would begin its schedule again"
        return Candidate(node, ADD_TO_EXTRA, "scheduler_not_saved", problem, changes_needed=0)

    def _loose_tensors(self, node: Node) -> Candidate | None:
        """Return a candidate for parameters outside any cell, or for a copy of all trained weights."""
        owner = node.parent
        while owner is not None and _is(owner.value, (list, tuple, dict)):
            if _tensors_in(owner.value):
                return None
            owner = owner.parent
        if owner is not None and _is(owner.value, (nn.Cell, amp.LossScaler, *SCHEDULERS)):
            is_cell = _is(owner.value, nn.Cell)  # a saved cell saves its parameters, but not its plain tensors
            if not (is_cell and owner.value in self._saved):
                return None
        if _is(node.value, Parameter):
            return None if node.value in self._saved else Candidate(node, ADD_TO_EXTRA)
        tensors = [one for _, one in _tensors_in(node.value)]
        unsaved = [one for one in tensors if one not in self._saved]
        if unsaved and all(_is(one, Parameter) for one in tensors):
            return Candidate(node, ADD_TO_EXTRA, is_certain=self._is_running_average, anchor=unsaved[0])
        if len(unsaved) == len(self._saved.trained) > 1 and _shapes(unsaved) == _shapes(self._saved.trained):
            # A loop replaces the items, so only the variable's name identifies it. Gradients look the same.
            remedy = "Keep them in parameters, such as ParameterTuple(weights).clone('ema'), and add those to extra"
            is_certain = self._is_average_of_all
            return Candidate(node, remedy, is_certain=is_certain, only_if_certain=True, anchor=self)
        return None

    def _is_running_average(self, before: Fingerprint, after: Fingerprint) -> bool:
        """Return True if a tensor moved part of the way to a trained weight, so that it depends on all earlier ones."""
        return any(self._compare_with_weights(before, after))

    def _is_average_of_all(self, before: Fingerprint, after: Fingerprint) -> bool:
        """Like `_is_running_average`, for every tensor. A single gradient can move like that by itself."""
        results = list(self._compare_with_weights(before, after))
        return bool(results) and all(results)

    def _compare_with_weights(self, before: Fingerprint, after: Fingerprint) -> Iterator[bool]:
        """Yield for a few of the changed tensors whether each has moved part of the way to a trained weight."""
        changes = ((path[-1:], before[path], new) for path, new in changed_values(before, after).items())
        samples = ((key, old, new) for key, old, new in changes if isinstance(old, Sample) and isinstance(new, Sample))
        for key, old, new in islice(((key, old, new) for key, old, new in samples if _is_varied(new)), 4):
            alike = [(index, one) for index, one in enumerate(self._saved.trained) if tuple(one.shape) == new.shape]
            namesakes = [(index, one) for index, one in alike if key in ((index,), (one.name,))]
            targets = (_sample(one) for _, one in (*_affordable(namesakes), *_affordable(alike)))
            yield any(isinstance(one, Sample) and is_interpolation(old, new, one) for one in targets)


def find_random_operators(objects: Iterable[Any]) -> list[str]:
    """Return the types of the cells whose random operator keeps its state in the kernel, where it cannot be read."""
    found = set()
    for cell in (one for one in objects if _is(one, nn.Cell)):
        attributes = static_attributes(cell)
        if _is(cell, (nn.Dropout1d, nn.Dropout2d, nn.Dropout3d)) and attributes.get("training") and attributes.get("p"):
            found.add(type(cell).__name__)
        operators = (*attributes.values(), *attributes.get("_primitives", {}).values())
        for options in (one.attrs for one in operators if _is(one, Primitive)):
            if "seed2" in options or (options.get("keep_prob", 1) < 1 and attributes.get("training")):
                found.add(type(cell).__name__)
    return sorted(found)


def sample_tensors(tensors: _Named) -> dict[Any, Sample | float | None]:
    """Read a few elements of a few of the named tensors."""
    return {name: _sample(tensor) for name, tensor in _affordable(tensors)}


class _SavedIndex:
    """The objects that are saved at one look."""

    def __init__(self, objects: list[Any], found: list[Any]) -> None:
        self._ids = set(map(id, objects))
        self._tensors = [one.parameter for one in found]
        self.has_update_cell = any(_is(one, nn.DynamicLossScaleUpdateCell) for one in objects)
        self.trained = [one.parameter for one in found if one.weight and one.updated]

    def __contains__(self, value: object) -> bool:
        return id(value) in self._ids or (_is(value, Parameter) and id(_initialized(value)) in self._ids)

    def shares_memory(self, tensor: Any) -> bool:
        """Return True if `tensor` is an alias of a saved one."""
        return tensor._data_ptr() in self._addresses

    @cached_property
    def _addresses(self) -> set[int]:
        return {one._data_ptr() for one in self._tensors} - {0}


def _is(value: object, kind: Any) -> bool:
    """Like `isinstance`, which would read a proxy's `__class__` property."""
    return issubclass(type(value), kind)


def _has_extra_state(cell: Any) -> bool:
    return class_attribute(type(cell), "get_extra_state") is not class_attribute(nn.Cell, "get_extra_state")


def _initialized(tensor: Any) -> Any:
    """Return the parameter that has replaced a lazy one, or else `tensor`."""
    replacement = static_attributes(tensor).get("_inited_param")
    return tensor if replacement is None else replacement


def _members(cell: Any) -> dict[str, Any]:
    """Return a cell's own attributes, child cells, parameters and persistent buffers."""
    attributes = static_attributes(cell)
    members = {name: one for name, one in attributes.items() if name not in cell_internals()}
    for registered in ("_cells", "_params_list", "_params", "_buffers"):
        members.update(attributes.get(registered) or {})
    for name in attributes.get("_lazy_non_persistent_buffers_set") or ():
        members.pop(name, None)
    return members


def _state_of(root: Any) -> Iterator[tuple[str, Any]]:
    """Yield the parameters and buffers in and below a cell. Optimizers below it are watched on their own."""
    pending, seen = [("", root)], {id(root)}
    for path, owner in pending:
        is_cell = _is(owner, nn.Cell)
        buffers = static_attributes(owner).get("_buffers", ()) if is_cell else ()
        for name, one in _members(owner).items() if is_cell else _items(owner):
            if id(one) in seen:
                continue
            if _is(one, Parameter) or (_is(one, Tensor) and name in buffers):
                seen.add(id(one))
                yield f"{path}{name}", one
            elif _is(one, (nn.Cell, list, tuple, dict)) and not _is(one, OPTIMIZERS):
                seen.add(id(one))
                pending.append((f"{path}{name}.", one))


def _items(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the items of a list, tuple or dict, unless it is too large to be a model's state."""
    for base in (list, tuple, dict):
        if _is(value, base) and base.__len__(value) <= 10_000:
            yield from list(dict.items(value) if base is dict else enumerate(base.__iter__(value)))


def _tensors_in(value: Any) -> _Named:
    """Return the items of a container that holds nothing but tensors, or else an empty list."""
    found = []
    for key, one in _items(value):
        if not _is(one, Tensor):
            return []
        found.append((key, one))
    return found


def _shapes(tensors: Iterable[Any]) -> list[tuple[int, ...]]:
    return sorted(tuple(one.shape) for one in tensors)


def _device_bytes(tensor: Any) -> int:
    """Return the number of bytes that reading the tensor copies from a device."""
    tensor = _initialized(tensor)
    return 0 if not tensor._data_ptr() or str(tensor.device).startswith("CPU") else int(tensor.nbytes)


def _affordable(tensors: _Named) -> _Named:
    """Choose the tensors to read: a spread of them, and of those on a device, the smallest."""
    chosen = sorted(spread(tensors), key=lambda item: _device_bytes(item[1]))
    totals = accumulate(_device_bytes(one) for _, one in chosen)
    return [item for item, total in zip(chosen, totals, strict=True) if total <= MAX_DEVICE_BYTES]


def _sample(tensor: Any) -> Sample | float | None:
    """Read a few elements as float64, or the value of a scalar. This waits for the device if the tensor is on one."""
    tensor = _initialized(tensor)
    if tensor.has_init or not tensor._data_ptr() or not _NUMERIC.fullmatch(str(tensor.dtype)):
        return None
    if _device_bytes(tensor) > MAX_DEVICE_BYTES:
        return None
    values = Tensor.asnumpy(tensor)
    if values.size == 1:
        return values.item() if values.dtype.kind in "biu" else float(values.astype(np.float64).item())
    return Sample(values.shape, values.flat[:: (values.size // SAMPLE_SIZE) | 1].astype(np.float64).tobytes())


def _is_varied(sample: Sample) -> bool:
    """Return whether a sample has enough values to show a direction. Constants fit any interpolation."""
    values = np.frombuffer(sample.data)
    return len(values) >= 4 and len(set(values)) > 1


def _has_counted(before: Fingerprint, after: Fingerprint) -> bool:
    """Return True if an optimizer's step counter has changed, so that its state carries over from step to step."""
    return any(path[-1] in STEP_ATTRIBUTES for path in changed_values(before, after))
