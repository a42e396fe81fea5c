"""Describe PyTorch's objects to the search for state that changes and is not saved."""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from itertools import islice
from math import prod
from numbers import Real
from typing import Any, ClassVar
from weakref import WeakValueDictionary

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau
from torch.utils.data import Dataset, IterableDataset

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
    NEW_JOB_NAME,
    Candidate,
    Framework,
    SavedObjects,
    generator_candidate,
    has_state_dict,
)
from baft_client.adapter._unsaved.graph import MAX_ITEMS, Edge, Member, Node, ObjectGraph
from baft_client.introspect import class_attribute, static_attribute, static_attributes
from baft_torch._device.paged import device_alias, is_paged
from baft_torch._device.tensors import is_freed
from baft_torch._state.schedulers import drives_optimizer, holds_optimizer
from baft_torch._state.training_state import TrainingState
from baft_torch._util.classes import is_instance

__all__ = ["TorchObjects", "host_rates"]

_MODULE_INTERNALS = frozenset(vars(nn.Module()))
_OPTIMIZER_INTERNALS = frozenset({"state", "param_groups", "defaults"})
_MEGATRON_RERUN_CLASSES = ("RerunDataIterator", "RerunStateMachine", "RerunErrorInjector")
"""Their state serves only to repeat the current iteration."""


class TorchObjects(Framework):
    """Modules, optimizers, schedulers, generators and copies of the weights."""

    message_fields: ClassVar[Mapping[str, str]] = {"scheduler_not_saved": "reason"}

    def __init__(
        self, state: TrainingState, others: Callable[[], SavedObjects], dataset_generators: Callable[[], list[object]]
    ) -> None:
        """Initialize the description.

        Args:
            state: The attached modules and optimizers.
            others: Returns what is saved besides those.
            dataset_generators: Returns the generators that the data position has, except between two epochs.
        """
        self._dataset_generators = dataset_generators
        self._dataset_generator_ids: set[int] = set()
        self._state = state
        self._others = others
        self._optimizers: set[int] = set()
        self._tensors: set[int] = set()
        """The `id()` of each tensor of the saved modules."""
        self._storages: set[int] = set()
        self._trained_shapes: list[torch.Size] = []
        self._first_tensors: WeakValueDictionary[int, torch.Tensor] = WeakValueDictionary()
        """The first tensor of each copy of the weights that a look has seen, by `id()`."""
        self._sizes: set[int] = set()
        """Numbers of elements that make a tensor parameter-sized."""
        self._hook_parts: dict[int, nn.Module] = {}
        """The DDP wrapper for the `id()` of each object that its communication hook refers to."""

    def saved(self) -> SavedObjects:
        """Return what is saved now, and index its tensors."""
        saved, models = self._others(), self._state.models
        modules = [each for root in (*models.given, *models.extra_modules.values()) for _, each in _submodules(root)]
        optimizers = [tree.optimizer for tree in self._state.optimizers]
        saved.direct += [*modules, *optimizers, *_default_generators()]
        saved.holders += [m for m in modules if class_attribute(type(m), "get_extra_state") is not _NO_EXTRA_STATE]
        saved.holders += [tree.state for tree in self._state.optimizers if tree.is_opaque]
        self._optimizers = set(map(id, optimizers))
        self._dataset_generator_ids = set(map(id, self._dataset_generators()))
        groups = [group["params"] for each in optimizers for group in each.param_groups]
        params = [param for group in groups for param in group]
        tensors = [tensor for module in modules for _, tensor in _own_tensors(module)]
        self._tensors = set(map(id, [*tensors, *params]))
        grads = [param.grad for param in params if param.is_leaf and param.grad is not None]
        states = [value for tree in self._state.optimizers for each in tree.state.values() for value in _flatten(each)]
        for tree in self._state.optimizers:
            states += [tensor for name in tree.attributes.scan().names for tensor in tree.attributes.tensors_of(name)]
        known = [*(item.local for item in self._state.items), *params, *grads, *states]
        self._storages = set(map(_storage, {id(each): each for each in known if _is(each, torch.Tensor)}.values()))
        self._trained_shapes = sorted(param.shape for param in params if param.requires_grad)
        sizes = [[param.numel() for param in group] for group in groups]
        self._sizes = {size for group in sizes for size in (*group, sum(group))} | {sum(map(sum, sizes))}
        self._sizes -= {0, 1}
        self._hook_parts = {id(part): module for module in modules for part in self._hook_references(module)}
        return saved

    def children(self, value: Any) -> Iterable[Edge] | None:
        """Return the submodules and attributes of a module or an optimizer, and nothing for a tensor."""
        if _is(value, torch.Tensor):
            return ()
        if _is(value, nn.Module):
            edges: list[Edge] = [item for item in static_attributes(value).items() if item[0] not in _MODULE_INTERNALS]
            return edges + [(Member(name), each) for name, each in _direct_submodules(value)]
        if _is(value, Optimizer):
            return [item for item in static_attributes(value).items() if item[0] not in _OPTIMIZER_INTERNALS]
        return None

    def contents(self, value: Any) -> object:
        """Return a sample of a tensor, or the tensors that hold the state of a module, optimizer or generator."""
        if _is(value, torch.Tensor):
            return None if self._is_saved(value) else _sample(value)
        if _is(value, torch._C.Generator):
            return _sample(torch.Generator.get_state(value))
        if _is(value, nn.Module):
            named = [(path + name, each) for path, module in _submodules(value) for name, each in _used_tensors(module)]
            return dict(spread([(name, each) for name, each in named if id(each) not in self._tensors]))
        if _is(value, Optimizer):
            state = static_attributes(value).get("state", {})
            return dict(spread(list(enumerate(dict.values(state))))) if _is(state, dict) else None
        return value

    def candidate(self, node: Node, default: Candidate | None) -> Candidate | None:
        """Return how to watch an object that is not saved."""
        found = self._classify(node, default)
        if found is not None and found.reseeded and id(node.value) in self._dataset_generator_ids:
            found.is_evidence = False
        return found

    def _classify(self, node: Node, default: Candidate | None) -> Candidate | None:
        value = node.value
        if any(is_instance(value, "megatron.core.rerun_state_machine", name) for name in _MEGATRON_RERUN_CLASSES):
            return None
        if _is(value, torch._C.Generator):
            return generator_candidate(node, lambda before, after: bool(before != after))
        if _is(value, nn.Module):
            is_part = isinstance(node.key, Member)
            return None if is_part else Candidate(node, ADD_TO_EXTRA, is_certain=self._is_running_average)
        is_like_optimizer = default is not None and class_attribute(type(value), "zero_grad")
        if is_like_optimizer and holds_optimizer(value, self._optimizers):
            return Candidate(node, "Pass it to attach() instead of the optimizer that it wraps" + NEW_JOB_NAME)
        if _is(value, Optimizer):
            remedy = "Pass it to attach() in the list of optimizers" + NEW_JOB_NAME
            return Candidate(node, remedy, is_certain=_has_accumulated, independent=True)
        if _is(value, LRScheduler | ReduceLROnPlateau) and drives_optimizer(value, self._optimizers):
            problem = "drives an attached optimizer but is not saved, so its schedule starts over after a restart"
            return Candidate(node, ADD_TO_EXTRA, event="scheduler_not_saved", problem=problem, changes_needed=0)
        if is_instance(value, "torch.distributed.algorithms.model_averaging.averagers", "ModelAverager"):
            return Candidate(node, "Let PostLocalSGDOptimizer call it, and pass that optimizer to attach()")
        if default is None and id(value) in self._hook_parts:
            remedy = "Keep its tensors and numbers directly in the state that you pass to register_comm_hook()"
            return Candidate(node, remedy, anchor=self._hook_parts[id(value)])
        return self._weight_copies(node) if default is None else replace(default, remedy=ADD_TO_EXTRA)

    def _hook_references(self, module: nn.Module) -> Iterator[object]:
        """Yield the parts of a communication hook's state, and what the hook itself is bound to."""
        graph = ObjectGraph(self.children)
        for hook, state in static_attribute(module, "_comm_hooks", ()):
            yield from (part for each in (hook, state) for _, part in graph.children(each) if part is not state)

    def generator_state(self, generator: Any) -> object:
        """Return the seed of a `torch.Generator`, and the state of any other."""
        is_torch = _is(generator, torch._C.Generator)
        return torch.Generator.initial_seed(generator) if is_torch else super().generator_state(generator)

    def is_saved_with_holder(self, node: Node) -> bool:
        """Return False for a loader's map-style dataset without `state_dict()`: the data position does not cover it."""
        kind = type(node.value)
        if id(node.value) in self._dataset_generator_ids:  # the position refers to it, but omits it between epochs
            return not any(_is_data_part(each.value) for each in node.ancestors())
        is_dataset = _is(node.value, Dataset) or node.key in ("dataset", "_dataset", "data_source")
        is_map_style = class_attribute(kind, "__getitem__") and not _is(node.value, IterableDataset)
        return not (is_dataset and is_map_style) or has_state_dict(node.value)

    def _is_saved(self, tensor: torch.Tensor) -> bool:
        return id(tensor) in self._tensors or _storage(tensor) in self._storages

    def _weight_copies(self, node: Node) -> Candidate | None:
        """Return a candidate for an optimizer's parameter-sized tensors, or for a copy of all trained weights."""
        owner = node.parent.value if node.parent is not None and type(node.key) is str else None
        if id(owner) in self._optimizers:
            tensors = [each for each in islice(_flatten(node.value), MAX_ITEMS) if _is(each, torch.Tensor)]
            if any(prod(_shape(each)) in self._sizes and not self._is_saved(each) for each in tensors):
                remedy = "Keep these tensors in the optimizer's `state`"
                return Candidate(node, remedy, anchor=owner)
        elif type(node.value) in (list, dict, OrderedDict) and (tensors := self._as_copy_of_weights(node.value)):
            # A script that assigns new tensors may only be taking a copy, unless they are an average.
            is_in_place = self._first_tensors.get(id(tensors[0])) is tensors[0]
            self._first_tensors[id(tensors[0])] = tensors[0]
            return Candidate(
                node,
                "Keep these tensors in a module, such as a copy of the model, and add that to extra",
                is_certain=self._is_running_average,
                only_if_certain=owner is None and not is_in_place,
                anchor=self if owner is None else owner,
            )
        return None

    def _as_copy_of_weights(self, container: list[Any] | dict[Any, Any]) -> list[torch.Tensor]:
        """Return the items if they have the shapes of all trained weights, and perhaps of buffers. Otherwise none."""
        if not 1 < len(self._trained_shapes) <= len(container) <= len(self._tensors):
            return []
        items = list(container.values() if isinstance(container, dict) else container)
        if not all(_is(item, torch.Tensor) for item in items):
            return []
        return items if Counter(self._trained_shapes) <= Counter(map(_shape, items)) else []

    def _is_running_average(self, before: Fingerprint, after: Fingerprint) -> bool:
        """Return True if a tensor moved part of the way to a trained weight, so that it depends on all earlier ones."""
        weights = [param for tree in self._state.optimizers for _, param in tree.params]
        for path, new in islice(changed_values(before, after).items(), 8):
            old = before[path]
            if isinstance(old, Sample) and isinstance(new, Sample):
                targets = [_sample(each) for each in weights if each.shape == new.shape][:32]
                if any(isinstance(each, Sample) and is_interpolation(old, new, each) for each in targets):
                    return True
        return False


def host_rates(optimizers: Iterable[Any]) -> list[float]:
    """Return the learning rates of all parameter groups, except those on a device."""
    rates = (group.get("lr") for optimizer in optimizers for group in optimizer.param_groups)
    return [float(rate) for rate in rates if isinstance(rate, Real) or _is_host_scalar(rate)]


def _is_host_scalar(value: Any) -> bool:
    return _is(value, torch.Tensor) and value.is_cpu and value.numel() == 1 and not value.requires_grad


_NO_EXTRA_STATE = class_attribute(nn.Module, "get_extra_state")
_NO_DISPATCH = class_attribute(torch.Tensor, "__torch_dispatch__")


def _is(value: object, kind: Any) -> bool:
    """Like `isinstance`, which would read a proxy's `__class__` property."""
    return issubclass(type(value), kind)


def _direct_submodules(module: nn.Module) -> list[tuple[str, nn.Module]]:
    children = static_attribute(module, "_modules", {})  # not a dict in a TorchScript module
    return [(name, each) for name, each in children.items() if each is not None] if _is(children, dict) else []


def _submodules(root: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yield a module and all modules below it, each with its path and a trailing dot."""
    pending, seen = [("", root)], {id(root)}
    for path, module in pending:
        yield path, module
        for name, child in _direct_submodules(module):
            if id(child) not in seen:
                seen.add(id(child))
                pending.append((f"{path}{name}.", child))


def _own_tensors(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the parameters and persistent buffers of one module."""
    transient = static_attribute(module, "_non_persistent_buffers_set", ())
    for holder in (static_attribute(module, "_parameters"), static_attribute(module, "_buffers")):
        if isinstance(holder, dict):
            yield from ((name, each) for name, each in holder.items() if each is not None and name not in transient)


def _used_tensors(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Like `_own_tensors`, without the running statistics that a batch norm in training mode updates and ignores."""
    ignores_buffers = _is(module, _BatchNorm) and static_attribute(module, "training")
    return ((name, tensor) for name, tensor in _own_tensors(module) if _is(tensor, nn.Parameter) or not ignores_buffers)


def _flatten(value: Any, depth: int = 3) -> Iterator[Any]:
    """Yield the leaves of nested dicts, lists and tuples."""
    if depth and _is(value, dict):
        value = list(islice(dict.values(value), MAX_ITEMS))
    if depth and type(value) in (list, tuple):
        for item in value[:MAX_ITEMS]:
            yield from _flatten(item, depth - 1)
    else:
        yield value


def _plain(tensor: torch.Tensor) -> torch.Tensor | None:
    """Return a plain tensor with this rank's elements, or None if they are not stored as one."""
    if type(tensor) is not torch.Tensor and type(tensor) is not nn.Parameter:
        tensor = static_attributes(tensor).get("_local_tensor", tensor)
        if class_attribute(type(tensor), "__torch_dispatch__") is not _NO_DISPATCH:
            return None
    with torch._C.DisableTorchFunction():
        if tensor.layout is not torch.strided or tensor.is_quantized or tensor.is_nested:
            return None
        has_memory = tensor.is_cpu or tensor.device.type not in ("meta", "xla", "lazy")
        return tensor.detach() if has_memory else None


def _shape(tensor: torch.Tensor) -> torch.Size:
    with torch._C.DisableTorchFunction():
        return torch.Size() if tensor.is_nested else tensor.shape


def _storage(tensor: torch.Tensor) -> int:
    plain = _plain(tensor)
    return id(tensor) if plain is None else int(plain.untyped_storage().data_ptr())


def _default_generators() -> list[torch.Generator]:
    """Return the global generators of the CPU and of the devices that are initialized."""
    modules = (getattr(torch, name, None) for name in ("cuda", "xpu", torch._C._get_privateuse1_backend_name()))
    return [
        torch.default_generator,
        *(each for module in modules for each in getattr(module, "default_generators", ())),
    ]


def _sample(tensor: torch.Tensor) -> Sample | complex | None:
    """Read a few elements as float64, or the value of a scalar. This waits for the device."""
    if type(tensor) is torch.Tensor and is_paged(tensor):
        tensor = device_alias(tensor)
    plain = _plain(tensor)
    if plain is None or not plain.numel() or is_freed(plain):
        return None
    shape = tuple(plain.shape)
    if prod(shape) == 1:
        return plain.item()
    if plain.is_contiguous():
        if plain.element_size() > 1 or plain.numel() > 64 * SAMPLE_SIZE:  # a generator's state is read in full
            plain = plain.view(-1)[:: (plain.numel() // SAMPLE_SIZE) | 1]
    else:
        plain = plain[tuple(slice(None, None, max(1, size // 4)) for size in shape)]
    values = plain.cpu().resolve_conj()
    values = (values.real if values.is_complex() else values).to(torch.float64, copy=True)  # `numpy()` fixes its size
    return Sample(shape, values.resolve_neg().numpy().tobytes())


def _has_accumulated(before: Fingerprint, after: Fingerprint) -> bool:
    """Return True if an optimizer's step counter has grown, so that its moments carry over from step to step."""
    steps = [(before[path], new) for path, new in changed_values(before, after).items() if path[-1] == "step"]
    return any(isinstance(old, int | float) and isinstance(new, int | float) and new > old for old, new in steps)


def _is_data_part(value: object) -> bool:
    return str(class_attribute(type(value), "__module__")).startswith("baft_torch._data.")
