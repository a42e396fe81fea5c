"""Load the state, options and attributes of an optimizer.

Missing state is created by the optimizer's own `load_state_dict`, from new tensors that already hold the saved bytes.
This needs no dummy update. `load_optimizer` reads those tensors from a rank's own shard, and resharding assembles them
from several. Both end with `install`.

`load_attributes` then restores the attributes that belong to no parameter, and handles those that a checkpoint lacks.
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch

from baft_torch._device.paged import allocate_paged, is_paged
from baft_torch._device.tensors import (
    collapse_expanded,
    is_dtensor,
    is_wrapper_subclass,
    local_tensor,
    unwrap_dtensor,
    wrap_as_dtensor,
)
from baft_torch._layout.layout import tensor_name
from baft_torch._restore.shard_tensors import (
    SavedChunks,
    ShardTensors,
    allocate,
    bump_versions,
    read_tensor,
    write_tensor,
)
from baft_torch._restore.subclasses import rebuild
from baft_torch._state.aux_state import from_tree, walk_values
from baft_torch._state.optimizer_attributes import Attribute, attribute_of, split_attributes
from baft_torch._state.optimizers import (
    OptimizerTree,
    map_references,
    preserve_containers,
    referenced_names,
    undo_casts,
)
from baft_torch._state.rng import preserved
from baft_torch._state.subclasses import flatten_if_wrapper
from baft_torch._state.training_state import TensorItem
from baft_torch._util.dtypes import dtype_of
from baft_torch._util.patching import MethodHooks
from baftd.checkpoint.serialization.state_tree import all_equal
from baftd.errors import FormatError, ModelMismatch

__all__ = ["decode_placement", "install", "load_attributes", "load_optimizer", "owner_of", "state_device"]

_MASTER_WEIGHTS = re.compile(r"master|main_(param|weight)|full_precision|fp32_(param|weight)")
"""Only its name tells a master copy from an anchor to the initial weights, which must keep its values."""


# ---------------------------------------------------------------- state tensors


def load_optimizer(
    saved: ShardTensors, tree: OptimizerTree, saved_optimizer: Mapping[str, Any], live: Mapping[str, TensorItem]
) -> None:
    """Load an optimizer's options and state. Existing state tensors are filled in place; missing ones are created."""
    overrides = saved_optimizer.get("odd", {})
    params = dict(tree.params)
    # A wrapper's inner tensor has several chunks only if it is sharded like the wrapper.
    chunked = {item.outer.name: item for item in live.values() if item.outer and len(item.siblings) > 1} | dict(live)

    def tensor(owner: str, name: str, existing: object = None) -> torch.Tensor:
        param, override = params[owner], overrides.get(name) or {}
        if name in saved.subclasses:
            return _subclass(saved, param, override, name)
        if name not in saved.tensors:
            raise FormatError(f"the auxiliary state refers to tensor {name!r}, which is not in the shard.")
        rows = saved.tensors[name].ordered_like(chunked.get(tensor_name(owner, chunked)))
        if existing is None and override.get("paged") and (dtype := dtype_of(rows.first.dtype)) is not None:
            existing = allocate_paged(tree.optimizer, param, dtype)
        return _tensor(saved, rows, param, override, existing, name)

    values: dict[str, dict[Any, Any]] = {}
    if "whole" in saved_optimizer:
        tree.is_opaque = True
        values = {name: from_tree(value) for name, value in saved_optimizer["whole"].items()}
    nested = referenced_names(saved_optimizer.get("other", {}))
    for name in saved.outer_names():
        owner = owner_of(name, tree.prefix, params)
        if owner is not None and name not in nested:
            key = name[len(tree.prefix) + len(owner) + 1 :]
            existing = tree.tensor_at(params[owner], key)
            values.setdefault(owner, {})[key] = tensor(owner, name, existing)
    for owner, others in saved_optimizer.get("other", {}).items():
        for key, value in others.items():
            values.setdefault(owner, {})[key] = from_tree(map_references(value, partial(tensor, owner)))
    saved.flush()
    install(
        tree, values, [from_tree(options) for options in saved_optimizer["groups"]], saved_optimizer.get("free", {})
    )


def owner_of(name: str, prefix: str, params: Container[str]) -> str | None:
    """Return the parameter that a saved state tensor belongs to: the longest name that is a prefix of its own."""
    if not name.startswith(prefix):
        return None
    rest = name[len(prefix) :]
    end = rest.rfind(".")
    while end > 0:
        if rest[:end] in params:
            return rest[:end]
        end = rest.rfind(".", 0, end)
    return None


def _tensor(
    saved: ShardTensors,
    rows: SavedChunks,
    param: torch.Tensor,
    override: Mapping[str, Any],
    existing: object,
    name: str,
) -> torch.Tensor:
    """Load a state tensor into `existing` if it is compatible, or else into a new tensor with the saved placement.

    The result has its values after the next `saved.flush()`.
    """
    distributed = _was_dtensor(rows.shape, param, override)
    if isinstance(existing, torch.Tensor) and is_dtensor(existing) == distributed and not is_wrapper_subclass(existing):
        local = collapse_expanded(local_tensor(existing, name), name)
        if tuple(local.shape) == rows.shape and local.dtype == dtype_of(rows.first.dtype) and len(rows.entries) == 1:
            write_tensor(saved, *rows.entries[0], local, name)
            bump_versions(existing, unwrap_dtensor(existing))
            return existing
    device = state_device(param, override)
    if device.type == "cpu" and not distributed:
        return saved.queue(rows, allocate(rows))
    fresh = read_tensor(saved, rows, device)
    return _distribute(fresh, param, override) if distributed else fresh


def _subclass(saved: ShardTensors, param: torch.Tensor, override: Mapping[str, Any], name: str) -> torch.Tensor:
    """Create a state tensor that was saved as its inner tensors."""

    def read(inner: str, leaf: Mapping[str, Any]) -> torch.Tensor:
        device = torch.device("cpu") if leaf["host"] else state_device(param, override)
        return read_tensor(saved, saved.tensors[inner], device)

    fresh = rebuild(name, saved.subclasses[name], flatten_if_wrapper(param), read)
    return _distribute(fresh, param, override) if _was_dtensor(tuple(fresh.shape), param, override) else fresh


def state_device(param: torch.Tensor, override: Mapping[str, Any]) -> torch.device:
    """Return the device for a state tensor of `param`. With CPU offload, it differs from that of a DTensor's mesh."""
    return torch.device("cpu") if override.get("device") == "cpu" else unwrap_dtensor(param).device


def _distribute(local: torch.Tensor, param: torch.Tensor, override: Mapping[str, Any]) -> torch.Tensor:
    placements = [decode_placement(each) for each in override["placements"]] if "placements" in override else None
    return wrap_as_dtensor(local, param, placements, override.get("shape"))


def _was_dtensor(shape: tuple[int, ...], param: torch.Tensor, override: Mapping[str, Any]) -> bool:
    """Return True if a state tensor of this local shape was saved from a DTensor (see `placement_of`)."""
    if not is_dtensor(param) or override.get("plain"):
        return False
    return "placements" in override or (len(shape) > 0 and shape == tuple(unwrap_dtensor(param).shape))


def decode_placement(encoded: Any) -> Any:
    """Decode a DTensor placement from plain data (see `placement_of`)."""
    from torch.distributed.tensor import Partial, Replicate, Shard
    from torch.distributed.tensor.placement_types import _StridedShard

    kind = encoded[0]
    if kind == "replicate":
        return Replicate()
    if kind == "partial":
        return Partial(encoded[1])
    return Shard(encoded[1]) if encoded[2] == 1 else _StridedShard(encoded[1], split_factor=encoded[2])


# ---------------------------------------------------------------- installing the state


def install(
    tree: OptimizerTree,
    values: Mapping[str, Mapping[Any, Any]],
    options: Sequence[Mapping[str, Any]],
    global_state: Mapping[Any, Any],
) -> None:
    """Load state into an optimizer through its own `load_state_dict`.

    Args:
        tree: The optimizer.
        values: The state of each parameter, by name. It includes the parameter's values in the optimizer's attributes.
        options: The options of each group.
        global_state: The state that is not keyed by a parameter, as saved.
    """
    optimizer = tree.optimizer
    params = dict(tree.params)
    values, attributes = split_attributes(values)
    tensor_options = [
        {k: v for k, v in group.items() if isinstance(v, torch.Tensor)} for group in optimizer.param_groups
    ]
    numbers = {name: number for number, (name, _) in enumerate(tree.params)}
    groups = _groups(optimizer, options)
    # bitsandbytes' load_state_dict() would replace paged state with copies in ordinary device memory.
    state: dict[Any, Any] = {
        numbers[owner]: {key: item for key, item in value.items() if not is_paged(item)}
        for owner, value in values.items()
        if owner in numbers
    }
    state.update({key: from_tree(value) for key, value in global_state.items()})
    by_param = {params[owner]: dict(value) for owner, value in values.items() if owner in params}
    if tree.is_wrapper or tree.custom_format:  # CustomState calls load_state_dict() in the optimizer's own format
        tree.state.clear()
        tree.state.update({**by_param, **{key: state[key] for key in global_state}})
        for group, saved in zip(optimizer.param_groups, options, strict=True):
            group.update(saved)
    else:
        with preserve_containers(optimizer):
            optimizer.load_state_dict({"state": state, "param_groups": groups})
        undo_casts(tree.state, by_param)
        for param, value in by_param.items():
            if paged := {key: item for key, item in value.items() if is_paged(item)}:
                tree.state[param].update(paged)
    tree.attributes.load({params[owner]: keyed for owner, keyed in attributes.items() if owner in params})
    _restore_tensor_options(optimizer, tensor_options)
    _configure_dion(optimizer)


def _groups(optimizer: Any, options: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the saved options of each group, with the live optimizer's parameter indices."""
    groups = []
    number = 0
    for live, saved in zip(optimizer.param_groups, options, strict=True):
        count = len(live["params"])
        groups.append({**saved, "params": list(range(number, number + count))})
        number += count
    return groups


def _restore_tensor_options(optimizer: Any, tensor_options: list[dict[str, torch.Tensor]]) -> None:
    """Keep the identity of tensor-valued options, such as the learning rate of a compiled or captured step."""
    with torch.no_grad():
        for group, tensors in zip(optimizer.param_groups, tensor_options, strict=True):
            for key, tensor in tensors.items():
                value = group.get(key)
                if isinstance(value, torch.Tensor) and value.shape == tensor.shape:
                    tensor.copy_(value)
                elif isinstance(value, int | float) and tensor.dim() == 0:
                    tensor.fill_(value)
                else:
                    continue
                group[key] = tensor


def _configure_dion(optimizer: Any) -> None:
    """Repeat Dion's lazy initialization on scratch state, because only that turns on its compressed synchronization.

    Otherwise it takes the ranks' restored momentum to be equal, and their weights drift apart.
    """
    if not (hasattr(optimizer, "_init_opt_state_dion") and hasattr(optimizer, "_replicate_mesh_broadcast")):
        return
    with MethodHooks() as hooks, preserved({}):
        hooks.wrap(optimizer, "_replicate_mesh_broadcast", lambda *_: None)
        for group in optimizer.param_groups:
            for param in group["params"]:
                if "Q" in optimizer.state.get(param, ()):
                    optimizer._init_opt_state_dion(param, {}, group["rank_fraction"], group["rank_multiple_of"])


# ---------------------------------------------------------------- attributes


def load_attributes(tree: OptimizerTree, saved: Sequence[Mapping[str, Any]]) -> Iterator[str]:
    """Complete an optimizer whose tensors have been loaded, and yield a warning for whatever is inexact.

    Args:
        tree: The optimizer.
        saved: The auxiliary state of each saved optimizer that it continues. Resharding may combine several.

    Raises:
        ModelMismatch: The checkpoint has scaled state without the scales.
    """
    small = {number: each.get("attribute_values", {}) for number, each in enumerate(saved)}
    if small and all_equal(small.values()):
        if small[0] or tree.custom_format:  # it makes the next check rescan the whole state
            tree.attributes.load({None: from_tree(small[0])})
    elif names := sorted({attribute_of(key) for each in small.values() for key in each}):
        yield f"{tree.kind}'s attributes {names} differ between the saved ranks, so they keep their initial values"
    found, present = tree.attributes.scan(), {name for each in saved for name in each.get("attributes", ())}
    missing: dict[str, list[Attribute]] = {}
    small_masters = [
        Attribute(tree.params[0][1], f"@{name}", tree.attributes.tensors_of(name), 0, is_per_param=False)
        for name in filter(_MASTER_WEIGHTS.search, found.small)
    ]
    for each in (*found.tensors, *found.values, *small_masters):
        if attribute_of(each.key) not in present and isinstance(each.value, torch.Tensor):
            missing.setdefault(attribute_of(each.key), []).append(each)
    if missing and tree.custom_format:  # its state_dict() was saved
        exported = {id(value) for _, value in walk_values(tree.optimizer.state_dict())}
        missing = {name: some for name, some in missing.items() if any(id(each.value) not in exported for each in some)}
    for name, some in missing.items():
        yield _replace_missing(tree, name, some)


def _replace_missing(tree: OptimizerTree, name: str, missing: Sequence[Attribute]) -> str:
    """Do what can be done about an attribute that releases up to 0.2.0 did not save, and describe it."""
    lacks = f"the checkpoint has no `{name}` of {tree.kind}"
    if _MASTER_WEIGHTS.search(name) and (masters := _pair_with_weights(tree, missing)):
        for master, weights in masters:
            master.copy_(weights)
        return f"{lacks}, so these master weights were set to the restored weights, and lose any further precision"
    states = (value for each in missing for value in tree.state.get(each.param, {}).values())
    if "scale" in name and any(isinstance(each, torch.Tensor) and each.dtype == torch.float16 for each in states):
        raise ModelMismatch(
            f"{lacks}, without which its float16 state has no meaning. Releases up to 0.2.0 did not save it.",
            hint="Export the weights with `baftd restore`, load them in the script, and use a new job name.",
        )
    return f"{lacks}, so it keeps its initial values. It is saved from now on"


def _pair_with_weights(tree: OptimizerTree, missing: Sequence[Attribute]) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return (master, weights) for copies of single parameters, or for one flat copy of all."""
    if all(each.is_per_param for each in missing):
        pairs = [(local_tensor(each.value, each.key), local_tensor(each.param, each.key)) for each in missing]
        return [(master, weights) for master, weights in pairs if master.shape == weights.shape]
    flat = local_tensor(missing[0].value, missing[0].key)
    weights = [local_tensor(param, name) for name, param in tree.params]
    sizes = [each.numel() for each in weights]
    if len(missing) > 1 or flat.shape != (sum(sizes),):
        return []
    return [(part, each.reshape(-1)) for part, each in zip(torch.split(flat, sizes), weights, strict=True)]
