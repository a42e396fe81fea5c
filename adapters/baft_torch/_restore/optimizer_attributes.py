"""Restore the attributes of optimizers that belong to no parameter, and handle those that a checkpoint lacks."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch

from baft_torch._device.tensors import local_tensor
from baft_torch._state.aux_state import from_tree, walk_values
from baft_torch._state.optimizer_attributes import Attribute, attribute_of
from baft_torch._state.optimizers import OptimizerTree
from baftd.checkpoint.serialization.state_tree import all_equal
from baftd.errors import ModelMismatch

__all__ = ["load_attributes"]

_MASTER_WEIGHTS = re.compile(r"master|main_(param|weight)|full_precision|fp32_(param|weight)")
"""Only its name tells a master copy from an anchor to the initial weights, which must keep its values."""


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
