"""Enumerate an optimizer's state: its tensors, named after their parameters, and its non-tensor values.

torch creates optimizer state lazily, as one dict per parameter at that parameter's first update. Tensors in these dicts
are registered individually and copied in the background. Numbers, None and containers are auxiliary state, in which a
nested tensor is replaced by a reference to its name. Sparse tensors change size at every step, so they are auxiliary
state too. Tensors in the optimizer's attributes are added to the state of their parameters (see
`optimizer_attributes`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from msgspec import Struct

from baft_client.adapter.watch import SlotWatch, has_members
from baft_torch._device.device_reads import DeviceReads
from baft_torch._device.paged import is_paged
from baft_torch._device.tensors import is_dtensor, is_sparse, unwrap_dtensor
from baft_torch._state.aux_state import KIND, to_tree
from baft_torch._state.optimizer_attributes import OptimizerAttributes, attribute_of, is_attribute_key
from baft_torch._state.unwrap import inner_optimizers, is_zero
from baftd.errors import UsageError

__all__ = [
    "MAX_STRUCTURE_CHANGES",
    "OptimizerTree",
    "StateTensor",
    "map_references",
    "placement_of",
    "preserve_containers",
    "referenced_names",
    "undo_casts",
]

MAX_STRUCTURE_CHANGES = 5
"""Number of consecutive step boundaries with a changed set of state tensors after which an optimizer is saved
opaquely.
"""
_SCALARS = frozenset({type(None), bool, int, float, str})


class StateTensor(Struct, frozen=True):
    """One tensor of an optimizer's state."""

    name: str
    tensor: torch.Tensor
    param: torch.Tensor
    param_name: str
    is_per_param: bool = True
    """False for an attribute of the whole optimizer, which is only filed under `param`."""


class OptimizerTree:
    """The state of one optimizer.

    `name_of(param, group, index)` returns a parameter's name. It uses the group and index for parameters that no module
    owns.
    """

    def __init__(self, index: int, optimizer: Any, name_of: Callable[[torch.Tensor, int, int], str]) -> None:
        self.index = index
        self.optimizer = optimizer
        self.is_opaque = isinstance(optimizer, torch.optim.LBFGS)
        """True if the entire state is saved as auxiliary state, because its set of tensors changes from step to
        step.
        """
        self.is_wrapper = False
        """The optimizer contains other optimizers, which have their own trees."""
        self.attached_as: str | None = type(optimizer).__name__
        """Class of the object passed to attach(), which older checkpoints record. None for a further inner one."""
        self.custom_format = False
        """`load_state_dict()` needs more than "state" and "param_groups"."""
        self.params: list[tuple[str, torch.Tensor]] = []
        self.tensors: list[StateTensor] = []
        self._name_of = name_of
        self._groups: list[list[str]] = []
        self._dicts: list[dict[Any, Any]] = []
        self._slots: list[tuple[dict[Any, Any], Any]] = []
        self._non_tensors: list[tuple[str, dict[Any, Any], Any]] = []
        self._nested: list[torch.Tensor] = []
        self._placement_overrides: dict[str, Any] = {}
        self._consecutive_changes = 0
        self._zero = is_zero(optimizer)
        if self._zero and getattr(optimizer, "_overlap_with_ddp", False):
            raise UsageError(
                f"optimizer {index} is a ZeroRedundancyOptimizer with overlap_with_ddp=True, which is unsupported: "
                "it updates parameters during the backward pass without calling optimizer hooks.",
                hint="Use overlap_with_ddp=False.",
            )
        owner = optimizer.optim if self._zero else optimizer
        self.attributes = OptimizerAttributes(owner, enabled=not any(True for _ in inner_optimizers(owner)))
        """The tensors outside `state`. `CustomState` saves those of a wrapper."""
        self._state_names: list[str] = []
        self.walk()

    @property
    def state(self) -> dict[Any, Any]:
        """Return the state of the parameters that this rank updates. ZeroRedundancyOptimizer keeps it in `optim`."""
        found: dict[Any, Any] = self.optimizer.optim.state if self._zero else self.optimizer.state
        return found

    @property
    def kind(self) -> str:
        """Return the optimizer's class name, or that of the local optimizer for ZeroRedundancyOptimizer."""
        return type(self.optimizer.optim if self._zero else self.optimizer).__name__

    def owns(self, param: torch.Tensor) -> bool:
        """Return True if this rank updates `param`.

        With ZeroRedundancyOptimizer, only one rank does and has its state.
        """
        return not self._zero or bool(self.optimizer._param_to_rank[param] == self.optimizer.rank)

    @property
    def group_param_names(self) -> list[list[str]]:
        """Return the parameter names of each group."""
        return self._groups

    @property
    def prefix(self) -> str:
        """Return the prefix of this optimizer's tensor names."""
        return f"optim.{self.index}."

    def walk(self) -> None:
        """Rescan the state and the parameter groups."""
        state = self.state
        self.params, self.tensors, self._groups = [], [], []
        self._dicts, self._slots, self._non_tensors, self._nested, self._placement_overrides = [], [], [], [], {}
        for g, group in enumerate(self.optimizer.param_groups):
            names = [self._name_of(param, g, i) for i, param in enumerate(group["params"])]
            self._groups.append(names)
            self.params += zip(names, group["params"], strict=True)
        self._group_params = [tuple(group["params"]) for group in self.optimizer.param_groups]
        self._state_values = tuple(state.values())
        if not self.is_opaque:
            for name, param in self.params:
                if param in state:  # state is a defaultdict, so indexing would create the entry
                    self._walk_param(name, param, state[param])
            before, self._state_names = self._state_names, [each.name for each in self.tensors]
            self._track_structure_change(before, self._state_names)
        self._watch = SlotWatch(self._slots, self._dicts)
        self.attributes.walk()
        self._param_names = {id(param): name for name, param in self.params}
        for each in self.attributes.found.tensors:
            name = self._param_names[id(each.param)]
            self._add(f"{self.prefix}{name}.{each.key}", each.value, each.param, name, is_per_param=each.is_per_param)

    def on_torn(self, name: str) -> None:
        """Stop copying an attribute in the background if its tensor `name` changed during a snapshot."""
        if name.startswith(self.prefix) and ".@" in name:
            self.attributes.unregister([attribute_of(name[name.index(".@") + 1 :])])

    def tensor_at(self, param: torch.Tensor, key: str) -> object:
        """Return the value that a key among a parameter's saved state has now, or None."""
        if is_attribute_key(key):
            return self.attributes.get(param, key)
        return self.state[param].get(key) if param in self.state else None

    def _walk_param(self, name: str, param: torch.Tensor, state: dict[Any, Any]) -> None:
        self._dicts.append(state)
        for key, value in state.items():
            path = f"{self.prefix}{name}.{key}"
            if isinstance(value, torch.Tensor) and isinstance(key, str) and not is_sparse(value):
                self._add(path, value, param, name)
                self._slots.append((state, key))
                continue
            self._non_tensors.append((name, state, key))
            if isinstance(key, str):
                for inner, tensor in _nested_tensors(value, path):
                    self._add(inner, tensor, param, name)
                    self._nested.append(tensor)

    def _add(
        self, path: str, tensor: torch.Tensor, param: torch.Tensor, param_name: str, *, is_per_param: bool = True
    ) -> None:
        self.tensors.append(StateTensor(path, tensor, param, param_name, is_per_param))
        override = placement_of(tensor, param)
        if override:
            self._placement_overrides[path] = override

    def _track_structure_change(self, before: list[str], after: list[str]) -> None:
        self._consecutive_changes = self._consecutive_changes + 1 if before and before != after else 0
        if self._consecutive_changes >= MAX_STRUCTURE_CHANGES:
            self.is_opaque = True
            self.tensors, self._slots, self._non_tensors, self._dicts, self._nested = [], [], [], [], []
            self._placement_overrides = {}

    def changed(self) -> bool:
        """Return True if a tensor or parameter was added, removed or replaced since `walk()`."""
        groups = [group["params"] for group in self.optimizer.param_groups]
        same_params = len(groups) == len(self._group_params) and all(map(has_members, groups, self._group_params))
        if not same_params or self.attributes.changed():
            return True
        if self.is_opaque:
            return False
        if self._watch.changed() or (not has_members(self.state, self._state_values) and self._dicts_replaced()):
            return True
        values = [value for _, state, key in self._non_tensors if type(value := state.get(key)) not in _SCALARS]
        if (values or self._nested) and not has_members([t for _, t in _nested_tensors(values, "")], (*self._nested,)):
            return True
        self._consecutive_changes = 0
        return False

    def _dicts_replaced(self) -> bool:
        """Return True if per-parameter dicts were added, removed or replaced, as `load_state_dict()` does."""
        state = self.state
        return [id(state[param]) for _, param in self.params if param in state] != list(map(id, self._dicts))

    def _only_delegates(self) -> bool:
        """Return True if a wrapper has no state or learning rates apart from those of its inner optimizers."""
        inner = {id(group) for each in inner_optimizers(self.optimizer) for group in getattr(each, "param_groups", ())}
        return not self.state and all(id(group) in inner or "lr" not in group for group in self.optimizer.param_groups)

    def aux_state(self, reads: DeviceReads | None = None) -> dict[str, Any]:
        """Return the group options and the non-tensor state as plain data.

        These keys of the result are part of the checkpoint format: "whole" is the entire state of an opaque optimizer,
        "other" the non-tensor state by parameter, "free" the state that is not keyed by a parameter, and "odd" the
        placement overrides (see `placement_of`). "attributes" lists the attributes with tensors, and "attribute_values"
        holds the small ones that belong to no parameter.
        """
        where = f"optimizer[{self.index}]"
        found: dict[str, Any] = {
            "class": type(self.optimizer).__name__,
            **({"inner": self.kind} if self._zero else {}),
            "params": self._groups,
            "groups": [
                to_tree({key: v for key, v in group.items() if key != "params"}, f"{where}.param_groups[{g}]", reads)
                for g, group in enumerate(self.optimizer.param_groups)
            ],
        }
        if self.is_wrapper:
            found["wrapper"] = "stateless" if self._only_delegates() else "stateful"
        other: dict[str, dict[Any, Any]] = {}
        if attributes := [*self.attributes.found.names, *self.attributes.found.unsaved]:
            found["attributes"] = attributes
            found["attribute_values"] = to_tree(self.attributes.small_values(), where, reads)
            for each in self.attributes.found.values:
                name = self._param_names[id(each.param)]
                other.setdefault(name, {})[each.key] = to_tree(each.value, f"{where}.{name}.{each.key}", reads)
        free = {}
        if self.is_opaque:
            names: dict[Any, str] = dict(enumerate(name for name, _ in self.params))
            if self.is_wrapper:
                packed = {name: self.state[param] for name, param in self.params if param in self.state}
            else:
                packed = self.optimizer.state_dict()["state"]
            found["whole"] = {
                names.get(key, key): to_tree(v, f"{where}.state.{key}", reads) for key, v in packed.items()
            }
        elif len(self.state) != len(self._dicts):
            unowned = {key: value for key, value in self.state.items() if not isinstance(key, torch.Tensor)}
            free = {key: to_tree(value, f"{where}.state.{key}", reads) for key, value in unowned.items()}
        for name, state, key in self._non_tensors:
            value = state[key]
            if type(value) not in _SCALARS:
                if isinstance(key, str):
                    value = _with_references(value, f"{self.prefix}{name}.{key}")
                value = to_tree(value, f"{where}.state.{name}.{key}", reads)
            other.setdefault(name, {})[key] = value
        for field, value in (("other", other), ("free", free), ("odd", self._placement_overrides)):
            if value:
                found[field] = value
        return found


def placement_of(tensor: torch.Tensor, param: torch.Tensor) -> dict[str, Any] | None:
    """Describe how a state tensor's placement differs from its parameter's.

    Return None in the usual case: the same device type, and the same sharding if the shapes are equal.
    """
    override: dict[str, Any] = {}
    if is_paged(tensor):
        override["paged"] = True
    elif tensor.device != param.device and tensor.device.type != param.device.type:
        override["device"] = tensor.device.type
    same_shape = is_dtensor(param) and tensor.dim() > 0 and tensor.shape == param.shape
    if is_dtensor(tensor):
        placements = [_encode_placement(each) for each in tensor.placements]
        usual = same_shape and placements == [_encode_placement(each) for each in param.placements]  # type: ignore[attr-defined]
        if not usual:
            override["placements"] = placements
            override["shape"] = list(tensor.shape)
    elif is_dtensor(param) and tensor.dim() > 0 and tensor.shape == unwrap_dtensor(param).shape:
        override["plain"] = True
    return override or None


def _encode_placement(placement: Any) -> list[Any]:
    """Encode a DTensor placement as plain data: kind, dimension and split factor."""
    if placement.is_replicate():
        return ["replicate"]
    if placement.is_partial():
        return ["partial", placement.reduce_op]
    return ["shard", placement.dim, getattr(placement, "split_factor", 1)]


def _nested_tensors(value: object, path: str) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield (name, tensor) for the dense tensors nested in a container."""
    if isinstance(value, torch.Tensor):
        if not is_sparse(value):
            yield path, value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _nested_tensors(item, f"{path}.{key}")
    elif isinstance(value, list | tuple):
        for i, item in enumerate(value):
            yield from _nested_tensors(item, f"{path}.{i}")


def _with_references(value: object, path: str) -> object:
    """Return `value` with each nested dense tensor replaced by a reference to its name."""
    if isinstance(value, torch.Tensor) and not is_sparse(value):
        return {KIND: "reference", "value": path}
    if type(value) is dict:
        return {key: _with_references(item, f"{path}.{key}") for key, item in value.items()}
    if type(value) in (list, tuple):
        items = [_with_references(item, f"{path}.{i}") for i, item in enumerate(value)]  # type: ignore[arg-type,var-annotated]
        return items if type(value) is list else tuple(items)
    return value


def map_references(value: object, convert: Callable[[str], object]) -> object:
    """Return saved non-tensor state with each reference to a tensor replaced by `convert(name)`."""
    if isinstance(value, dict):
        if value.get(KIND) == "reference":
            return convert(value["value"])
        return {key: map_references(item, convert) for key, item in value.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(map_references(item, convert) for item in value)
    return value


def referenced_names(value: object) -> set[str]:
    """Return the names of the tensors that saved non-tensor state refers to."""
    names: set[str] = set()
    map_references(value, names.add)
    return names


# ---------------------------------------------------------------- side effects of `load_state_dict()`


@contextmanager
def preserve_containers(optimizer: Any) -> Iterator[None]:
    """Keep the identity of `state` and `param_groups`: `load_state_dict()` replaces them, but wrappers alias them."""
    state, groups = optimizer.state, optimizer.param_groups
    own = {param for group in groups for param in group["params"]}
    # The optimizers of a container can share one `state`.
    siblings = {key: value for key, value in state.items() if isinstance(key, torch.Tensor) and key not in own}
    yield
    if "state" not in vars(optimizer) or "param_groups" not in vars(optimizer):
        return
    for old, new in zip([state, *groups], [optimizer.state, *optimizer.param_groups], strict=True):
        if old is not new:
            old.clear()
            old.update(new)
    state.update(siblings)
    optimizer.state, optimizer.param_groups = state, groups


def undo_casts(state: Mapping[Any, Any], values: Mapping[torch.Tensor, Mapping[Any, Any]]) -> None:
    """Undo the conversions made by `load_state_dict`.

    It casts floating-point state to the parameter's dtype, which truncates the fp32 state of a bf16 parameter. It also
    turns strings into the repr of a generator.
    """
    for param, given in values.items():
        loaded = state.get(param)
        if loaded is None:
            continue
        for key, value in given.items():
            now = loaded.get(key)
            if isinstance(value, torch.Tensor) and isinstance(now, torch.Tensor) and now is not value:
                if now.dtype != value.dtype or now.device != value.device:
                    loaded[key] = value
            elif isinstance(value, dict | list | tuple | str) and _was_cast(value, now):
                loaded[key] = value


def _was_cast(given: object, now: object) -> bool:
    if isinstance(given, torch.Tensor) and isinstance(now, torch.Tensor):
        return given.dtype != now.dtype or given.device != now.device
    if isinstance(given, str):
        return given != now
    if isinstance(given, dict) and isinstance(now, dict):
        return any(_was_cast(value, now.get(key)) for key, value in given.items())
    if isinstance(given, list | tuple) and isinstance(now, list | tuple):
        return any(_was_cast(a, b) for a, b in zip(given, now, strict=False))
    return False
