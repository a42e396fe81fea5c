"""Reshard optimizer state. State follows its parameter, regardless of which rank or optimizer saved it.

A state tensor with its parameter's global shape is sharded like the live parameter, and is a DTensor if the parameter
is. Any other tensor (a step count, Adafactor's factors) is loaded in full and must be equal on all ranks that saved it.
Group options come from the groups that held the parameters, and must also be equal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from math import prod
from typing import Any

import torch

from baft_client.restore.checkpoint_reader import SavedShards
from baft_torch._device.paged import allocate_paged
from baft_torch._device.tensors import is_dtensor, is_wrapper_subclass, unwrap_dtensor, wrap_as_dtensor
from baft_torch._layout.layout import tensor_name, unsharded
from baft_torch._layout.placements import Chunk
from baft_torch._restore.optimizers import decode_placement, install, state_device
from baft_torch._restore.reshard.saved_state import SavedGroup, SavedParam, SavedState, format_ranks, param_base
from baft_torch._restore.reshard.targets import Target
from baft_torch._restore.subclasses import rebuild, rebuild_problems
from baft_torch._state.aux_state import from_tree
from baft_torch._state.optimizers import OptimizerTree, map_references, referenced_names
from baft_torch._state.subclasses import flatten_if_wrapper
from baft_torch._state.training_state import TrainingState
from baft_torch._util.dtypes import dtype_of
from baftd.checkpoint.planning.reshard import GlobalTensor, Problem
from baftd.checkpoint.serialization.state_tree import all_equal, encode
from baftd.formats.tensor_subclasses import Description, inner_names

__all__ = ["OptimizerPlan", "plan_optimizer"]


@dataclass
class OptimizerPlan:
    """Everything that one live optimizer loads."""

    tree: OptimizerTree
    tensors: dict[str, dict[Any, Target]] = field(default_factory=dict)
    """State tensors by parameter name and key."""
    non_tensors: dict[str, dict[Any, Any]] = field(default_factory=dict)
    """Non-tensor state by parameter name and key, as saved. References contain keys of `tensors`."""
    subclasses: dict[str, dict[str, Callable[[dict[str, torch.Tensor]], torch.Tensor]]] = field(default_factory=dict)
    """By parameter name and key, a function that takes the inner tensors out of the loaded ones and wraps them."""
    options: list[Mapping[str, Any]] = field(default_factory=list)
    """The saved options of each group."""
    global_state: Mapping[Any, Any] = field(default_factory=dict)
    tied: set[str] = field(default_factory=set)
    """Base names of saved tensors that duplicate a loaded tensor."""

    def targets(self) -> Iterable[Target]:
        """Return all tensors to fill."""
        return (target for keys in self.tensors.values() for target in keys.values())

    def apply(self, reader: SavedShards) -> None:
        """Read the state and load it into the optimizer."""
        values: dict[str, dict[Any, Any]] = {}
        for name in {**self.tensors, **self.non_tensors}:
            tensors = {key: target.fill(reader) for key, target in self.tensors.get(name, {}).items()}
            for key, wrap in self.subclasses.get(name, {}).items():
                tensors[key] = wrap(tensors)
            others = self.non_tensors.get(name, {})
            nested = referenced_names(others)
            values[name] = {key: tensor for key, tensor in tensors.items() if key not in nested}
            values[name].update(from_tree(map_references(others, tensors.__getitem__)))
        install(self.tree, values, self.options, self.global_state)
        self.tree.walk()


def plan_optimizer(saved: SavedState, state: TrainingState, tree: OptimizerTree) -> tuple[OptimizerPlan, list[str]]:
    """Return the plan for a live optimizer, and a message for each mismatch that prevents loading it."""
    plan = OptimizerPlan(tree)
    what = f"optimizer {tree.index}"
    if tree.is_opaque:
        return plan, [f"{what} ({type(tree.optimizer).__name__}) has opaque state, which cannot be resharded"]
    problems: list[str] = []
    found: dict[str, list[SavedParam]] = {}
    stages = tuple(state.stages)
    names = state.by_name()
    for name, param in tree.params:
        base = param_base(name, tree.index, stages)
        item = names.get(tensor_name(name, names)) or names.get(f"{tree.prefix}{name}")
        all_names = () if item is None else (item.entry.name, *item.entry.aliases)
        bases = [param_base(n.removeprefix("model."), tree.index, stages) for n in all_names]
        params = saved.params(name, base)
        for other in saved.tied(base, bases):
            if params:
                problems += _plan_tied(plan, saved, params, saved.params(other, other))
            else:
                params = saved.params(other, other)
        groups = [group for each in params for group in each.groups]
        if not groups:
            problems.append(f"{what} has the parameter {name}, which no saved optimizer had")
            continue
        kinds = {group.kind for group in groups} - {tree.kind, tree.attached_as}
        if kinds:
            problems.append(f"{name} was saved with {' and '.join(sorted(kinds))} but is now optimized by {tree.kind}")
            continue
        found[name] = params
        if tree.owns(param):
            problems += _plan_param(plan, saved, state, name, param, params)
    problems += _plan_options(plan, found, what)
    problems += _plan_global_state(plan, saved, found, what)
    return plan, problems


# ---------------------------------------------------------------- state


def _plan_param(
    plan: OptimizerPlan,
    saved: SavedState,
    state: TrainingState,
    name: str,
    param: torch.Tensor,
    params: list[SavedParam],
) -> list[str]:
    problems = _plan_subclasses(plan, name, param, state.shard_spec(param).is_sharded, params)
    if problems:
        return problems
    tree = plan.tree
    for key in dict.fromkeys(key for each in params for key in each.keys):
        first = next(each for each in params if key in each.keys)
        base = first.keys[key]
        saved_name = first.saved_names[key] if saved.exact and first.name == name else base
        saved_tensor = saved.tensors.look_up_type(saved_name)
        if isinstance(saved_tensor, Problem):
            problems.append(saved.reshard_blocker(base) or str(saved_tensor))
            continue
        path = f"{tree.prefix}{name}.{key}"
        override = next((each.placement_overrides[key] for each in params if key in each.placement_overrides), {})
        # A plain tensor with its parameter's local shape is sharded like the parameter. A single element is never
        # sharded.
        local = all(each.local.get(key, True) for each in params)
        if not local and prod(saved_tensor.shape) != 1 and saved.reshard_blocker(base):
            problems.append(saved.reshard_blocker(base))
            continue
        target = _target(
            saved,
            state,
            path,
            saved_name,
            param,
            saved_tensor,
            {**override, "plain": local and bool(override.get("plain"))},
        )
        if isinstance(target, str):
            problems.append(target)
            continue
        if override.get("paged"):
            target.make = partial(_paged_or, target.make, tree.optimizer, param, saved_tensor.dtype)
        plan.tensors.setdefault(name, {})[key] = target
    for key in dict.fromkeys(key for each in params for key in each.non_tensors):
        values: dict[int, Any] = {}
        for each in params:
            values.update(each.non_tensors.get(key, {}))
        if not all_equal(values.values()):
            problems.append(f"state {key!r} of {name} differs between {format_ranks(values)}")
            continue
        plan.non_tensors.setdefault(name, {})[key] = value = next(iter(values.values()))
        referenced: set[str] = set()
        from_tree(map_references(value, referenced.add))  # a malformed value must raise before anything is loaded
        known = {known for each in params for known in (*each.keys, *each.subclasses)}
        problems += [
            f"the auxiliary state refers to tensor {inner!r} in the state of {name}, which no rank saved"
            for inner in sorted(referenced - known)
        ]
    return problems


def _paged_or(make: Callable[[], torch.Tensor], optimizer: Any, param: torch.Tensor, tag: str) -> torch.Tensor:
    dtype = dtype_of(tag)
    assert dtype is not None  # _target() has checked it
    paged = None if is_dtensor(param) else allocate_paged(optimizer, param, dtype)
    return make() if paged is None else paged


def _plan_subclasses(
    plan: OptimizerPlan, name: str, param: torch.Tensor, is_sharded: bool, params: list[SavedParam]
) -> list[str]:
    """Plan the state that was saved as its inner tensors. It can move between ranks, but only as a whole."""
    problems: list[str] = []
    for key in dict.fromkeys(key for each in params for key in each.subclasses):
        saved = {rank: found for each in params for rank, found in each.subclasses.get(key, {}).items()}
        first = next(iter(saved.values()))
        what = f"state {key!r} of {name} ({first['class'][1]})"
        if is_sharded or is_dtensor(param) or any("shard" in each for each in saved.values()):
            return [f"{what} cannot be resharded, because the sharding of its inner tensors is unknown"]
        if any(each != first for each in saved.values()):
            return [f"{what} differs between {format_ranks(saved)}"]
        if not set(inner_names(key, first)) <= {known for each in params for known in each.keys}:
            return [f"{what} has an inner tensor that no rank saved"]
        problems += rebuild_problems(f"{plan.tree.prefix}{name}.{key}", first, flatten_if_wrapper(param))
        device = state_device(param, next(each.placement_overrides[key] for each in params if key in each.subclasses))
        plan.subclasses.setdefault(name, {})[key] = partial(_wrap, key, first, param, device)
    return problems


def _wrap(
    key: str, saved: Description, param: torch.Tensor, device: torch.device, loaded: dict[str, torch.Tensor]
) -> torch.Tensor:
    return rebuild(
        key, saved, flatten_if_wrapper(param), lambda name, leaf: loaded.pop(name).to("cpu" if leaf["host"] else device)
    )


def _plan_tied(plan: OptimizerPlan, saved: SavedState, taken: list[SavedParam], other: list[SavedParam]) -> list[str]:
    """Check that two saved parameters that are now tied have equal state, since only one can be loaded."""
    problems = []
    keys = {key: base for each in taken for key, base in each.keys.items()}
    for each in other:
        for key, base in each.keys.items():
            plan.tied.add(base)
            if key not in keys or not saved.are_equal(keys[key], base):
                problems.append(
                    f"{taken[0].base} and {each.base} are tied in this model, but their saved {key} differs"
                )
    return problems


def _target(
    saved: SavedState,
    state: TrainingState,
    path: str,
    saved_name: str,
    param: torch.Tensor,
    saved_tensor: GlobalTensor,
    override: Mapping[str, Any],
) -> Target | str:
    """Return the target for a state tensor, or a message that explains why it cannot be loaded."""
    dtype = dtype_of(saved_tensor.dtype)
    if dtype is None:
        return f"{path} has dtype {saved_tensor.dtype}, which torch {torch.__version__} does not support"
    shape = saved_tensor.shape
    device = state_device(param, override)

    def target(make: Any, parts: Iterable[Chunk]) -> Target:
        return Target.create(
            path, make, parts, saved_name=saved_name, dtype=saved_tensor.dtype, shape=shape, itemsize=dtype.itemsize,
        )  # fmt: skip

    spec = state.state_shard_spec(param, shape)
    if shape and not spec.problem and shape == state.shard_spec(param).shape:
        return target(partial(_empty_like, param, dtype, device, plain=bool(override.get("plain"))), spec.chunks)
    if is_dtensor(param) and _is_distributed(saved, saved_name, param, shape, override):
        dtensor = _empty_dtensor(param, shape, dtype, device, override)
        state_spec = state.models.layout.state_shard_spec(path, dtensor, state.shard_spec(param), tuple(param.shape))
        return target(lambda: dtensor, state_spec.chunks)
    if spec.problem and not is_dtensor(param) and prod(shape) != 1:
        return f"tensor {path!r} cannot be resharded: {spec.problem}"
    return target(lambda: torch.empty(shape, dtype=dtype, device=device), unsharded(shape, registered=False).chunks)


def _empty_like(param: torch.Tensor, dtype: torch.dtype, device: torch.device, *, plain: bool) -> torch.Tensor:
    """Return an empty tensor that is sharded like `param`. It is a DTensor if `param` is one, unless `plain`."""
    like = unwrap_dtensor(param)
    if is_wrapper_subclass(like):
        local = torch.empty(like.shape, dtype=dtype, device=device)
    else:
        local = torch.empty_like(like.detach(), dtype=dtype, device=device)
    return wrap_as_dtensor(local, param) if is_dtensor(param) and not plain else local


def _is_distributed(
    saved: SavedState, saved_name: str, param: torch.Tensor, shape: tuple[int, ...], override: Mapping[str, Any]
) -> bool:
    """Return True if a state tensor whose shape differs from its DTensor parameter's must also be a DTensor.

    It must if it was saved as one. It also must if its parameter was saved as a plain tensor: optimizers derive such
    state from the gradient, and DTensors cannot be mixed with plain tensors of more than one element. If the parameter
    was a DTensor and the state was not, the optimizer chose a plain tensor.
    """
    return "placements" in override or (prod(shape) > 1 and not saved.was_sharded(saved_name))


def _empty_dtensor(
    param: Any, shape: tuple[int, ...], dtype: torch.dtype, device: torch.device, override: Mapping[str, Any]
) -> torch.Tensor:
    """Return an empty DTensor, sharded where both the live parameter and the saved state are, else replicated."""
    from torch.distributed.tensor import Replicate, empty

    saved_placements = [decode_placement(each) for each in override.get("placements", ())]
    # `is_shard()` is False for strided shards, so they become replicated. That is correct, and such state is small.
    sharded_dims = {each.dim for each in saved_placements if each.is_shard()}
    sizes = tuple(param.shape)
    placements = [
        each if each.is_shard() and each.dim in sharded_dims and shape[each.dim] == sizes[each.dim] else Replicate()
        for each in param.placements
    ]
    on_mesh = empty(*shape, dtype=dtype, device_mesh=param.device_mesh, placements=placements)
    return wrap_as_dtensor(unwrap_dtensor(on_mesh).to(device), on_mesh)


# ---------------------------------------------------------------- group options and global state


def _plan_options(plan: OptimizerPlan, found: Mapping[str, list[SavedParam]], what: str) -> list[str]:
    """Take each live group's options from the saved groups that held its parameters."""
    problems: list[str] = []
    named = iter(plan.tree.params)
    for g, group in enumerate(plan.tree.optimizer.param_groups):
        names = [next(named)[0] for _ in group["params"]]
        saved_groups = [saved_group for name in names for each in found.get(name, ()) for saved_group in each.groups]
        if not saved_groups:  # an empty group keeps its current options
            plan.options.append({key: value for key, value in group.items() if key != "params"})
            continue
        own = {key: group[key] for key in _LAYOUT_OPTIONS if key in group}
        plan.options.append({**from_tree(_portable_options(saved_groups[0])), **own})
        first = encode(_portable_options(saved_groups[0]))
        other = next(
            (saved_group for saved_group in saved_groups if encode(_portable_options(saved_group)) != first), None
        )
        if other is not None:
            problems.append(f"{what}, group {g}: {_format_option_mismatch(saved_groups[0], other)}")
    return problems


_LAYOUT_OPTIONS = ("param_names",)
"""Group options that list the group's parameters. They keep their live values."""


def _portable_options(group: SavedGroup) -> dict[str, Any]:
    """Return the options of a saved group that do not depend on the layout."""
    return {key: value for key, value in group.options.items() if key not in _LAYOUT_OPTIONS}


def _format_option_mismatch(a: SavedGroup, b: SavedGroup) -> str:
    """Describe the options in which two saved groups differ."""
    one, other = _portable_options(a), _portable_options(b)
    keys = [
        key for key in {**one, **other} if key not in one or key not in other or encode(one[key]) != encode(other[key])
    ]
    details = ", ".join(f"{key} ({one.get(key)!r} and {other.get(key)!r})" for key in keys[:4])
    return f"its parameters came from groups whose options differ: {details} ({a}; {b})"


def _plan_global_state(
    plan: OptimizerPlan, saved: SavedState, found: Mapping[str, list[SavedParam]], what: str
) -> list[str]:
    """Plan the state that is not keyed by a parameter. It must be equal in all optimizers that held the parameters."""
    spec = dict.fromkeys((p.rank, p.optimizer) for params in found.values() for each in params for p in each.groups)
    values = {n: saved.aux_states[rank]["optimizers"][i].get("free", {}) for n, (rank, i) in enumerate(spec)}
    if not values:
        return []
    if not all_equal(values.values()):
        return [f"{what}: state that belongs to no parameter differs between the optimizers that saved its parameters"]
    plan.global_state = values[0]
    return []
