"""Load the parameters and buffers of the models from a rank's own shard.

They are filled in place, because the optimizers, wrappers such as DDP and compiled code refer to the live tensors.
"""

from __future__ import annotations

from collections.abc import Mapping

from baft_torch._restore.shard_tensors import (
    ShardTensors,
    bump_versions,
    write_tensor,
)
from baft_torch._restore.subclasses import load_context
from baft_torch._state.subclasses import FlatTensor
from baft_torch._state.training_state import TensorItem, TrainingState

__all__ = ["load_model_tensors", "model_items", "model_subclasses", "untie_as_saved"]


def model_items(state: TrainingState) -> dict[str, TensorItem]:
    """Return all live tensors except optimizer state, by name and by alias."""
    states = {each.name for tree in state.optimizers for each in tree.tensors}
    states |= {leaf[0] for name in states & state.subclasses.keys() for leaf in state.subclasses[name].leaves()}
    return {name: item for name, item in state.by_name().items() if name not in states}


def model_subclasses(state: TrainingState) -> dict[str, FlatTensor]:
    """Return all live wrapper subclasses except optimizer state, by name."""
    states = {each.name for tree in state.optimizers for each in tree.tensors}
    return {name: flat for name, flat in state.subclasses.items() if name not in states}


def untie_as_saved(saved: ShardTensors, state: TrainingState) -> None:
    """Separate tensors that share memory now but were saved apart, such as a teacher that starts as its student."""
    changed = False
    for item in state.items:
        groups: dict[str, list[str]] = {}
        for name in (item.entry.name, *item.entry.aliases):
            if name in saved.tensors:
                groups.setdefault(saved.tensors[name].first.name, []).append(name)
        for names in list(groups.values())[1:]:
            state.models.untie(names, item.live)
            if inner := [each for flat in state.subclasses.values() for each in flat.leaves() if each[0] in names]:
                copy = item.live.detach().clone()
                for _, holder, key in inner:
                    setattr(holder.wrapper, key, copy)
            changed = True
    if changed:
        state.rebuild()


def load_model_tensors(saved: ShardTensors, state: TrainingState, live: Mapping[str, TensorItem]) -> None:
    """Fill the tensors in `live`, the result of `model_items`. Then give the wrapper subclasses their context."""
    done: set[int] = set()
    for name, item in live.items():
        if id(item) not in done and name in saved.tensors:
            done.add(id(item))
            for stored, entry, target in saved.tensors[name].targets_in(item):
                write_tensor(saved, stored, entry, target, name)
            bump_versions(item.live, item.local, *([item.outer.tensor] if item.outer else []))
    saved.flush()
    for name, flat in model_subclasses(state).items():
        if name in saved.subclasses:
            load_context(flat, saved.subclasses[name])
