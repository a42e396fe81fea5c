"""Divide the state that a script may change between epochs into the parts that `EpochWork` can put back.

Weights and large tensors are left out, because that would need a second copy of them.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, TypeGuard

import numpy as np
import torch
import xxhash

from baft_client.adapter._large_tensors import LiveState
from baft_client.adapter._values import restore_in_place
from baft_client.adapter.epoch_work import Mark, Part
from baft_torch._data.loader import is_data_source
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree
from baft_torch._state.changed_attributes import Number
from baft_torch._state.extra import ExtraState
from baftd.checkpoint.serialization.state_tree import encode

__all__ = ["read_attributes", "read_options", "read_parts"]

MAX_ENTRIES = 64
"""A larger dict in `extra` is one part, so that the record in each checkpoint stays small."""
_NUMBERS = (int, float, np.number, torch.Tensor)


def read_parts(optimizers: Sequence[Any], extra: ExtraState, generators: dict[str, torch.Generator]) -> dict[str, Part]:
    """Return the parts by name. The result is empty if the state cannot be read, which the next snapshot reports."""
    with _rng.preserved(generators) as rng:
        try:
            parts = {**read_options(optimizers), **dict(_extra_values(extra))}
        except Exception:  # noqa: BLE001  raised by a user's state_dict()
            return {}

    def restore_rng() -> None:
        _rng.restore(rng, generators)

    return {**parts, "the RNG state": Part("generator", {"": _mark(rng)}, restore_rng)}


def read_options(optimizers: Sequence[Any]) -> dict[str, Part]:
    """Return the parts that are numeric options of the optimizers. This runs none of the script's code."""
    parts = {}
    for index, optimizer in enumerate(optimizers):
        for number, group in enumerate(optimizer.param_groups):
            for key, value in group.items():
                is_number = isinstance(value, _NUMBERS) and not isinstance(value, bool)
                if is_number and (not isinstance(value, torch.Tensor) or value.numel() == 1):
                    saved = deepcopy(value.detach() if isinstance(value, torch.Tensor) else value)
                    part = Part("option", {"": _mark(float(saved))}, partial(_assign, group, key, saved))
                    parts[f"optim.{index}.group{number}.{key}"] = part
    return parts


def read_attributes(numbers: Iterable[Number]) -> dict[str, Part]:
    """Return the parts that are numbers in the attributes of modules and optimizers."""
    parts = {}
    for owner, holder, key, initial in numbers:
        value = holder[key]
        saved, number = (value.clone(), value.item()) if isinstance(value, torch.Tensor) else (value, value)
        parts[f"{owner}.{key}"] = Part("entry", {"": _mark(number)}, partial(_assign, holder, key, saved), initial)
    return parts


def _extra_values(extra: ExtraState) -> Iterator[tuple[str, Part]]:
    skipped = {*extra.own_names, *extra.names_with(is_data_source)}  # reading a loader may start its next pass
    schedulers = extra.names_with(lambda each: hasattr(each, "optimizer"))
    with_objects = extra.names_with(lambda _: True)
    for name, value in extra.objects.items():
        if name in skipped or isinstance(state := extra.borrow(only=[name]), LiveState):
            continue
        tree = state[name]
        if name not in with_objects and _is_small_dict(tree) and list(value) == list(tree):
            for key, item in tree.items():
                yield f"extra.{name}[{key!r}]", Part("entry", {"": _mark(item)}, partial(_load, value, key, item))
            continue
        # A timer differs between any two readings.
        steady = _marks(tree).items() & _marks(extra.borrow(only=[name])[name]).items()
        put_back = partial(extra._loader(name).load_state, value, tree)
        yield f"extra.{name}", Part("scheduler" if name in schedulers else "object", dict(steady), put_back)


def _is_small_dict(tree: object) -> TypeGuard[dict[Any, Any]]:
    return isinstance(tree, dict) and len(tree) <= MAX_ENTRIES


def _marks(tree: object) -> dict[str, Mark]:
    """Return a mark for each value in the nested dicts of a state, such as a list of schedulers' counters."""
    if _is_small_dict(tree):
        items = list(tree.items())
    elif isinstance(tree, list) and len(tree) <= MAX_ENTRIES and any(map(_is_small_dict, tree)):
        items = list(enumerate(tree))
    else:
        return {"": _mark(tree)}
    return {f".{key}{path}": mark for key, item in items for path, mark in _marks(item).items()}


def _mark(tree: object) -> Mark:
    if isinstance(tree, int | float) and not isinstance(tree, bool) and abs(tree) < math.inf:
        return tree if isinstance(tree, int) else float(tree)
    return xxhash.xxh3_64_digest(encode(tree))


def _load(holder: dict[Any, Any], key: object, tree: object) -> None:
    _assign(holder, key, from_tree(tree))


def _assign(holder: dict[Any, Any], key: object, value: Any) -> None:
    """Set an item, in place where the script or a captured graph may hold the current value."""
    live = holder.get(key)
    is_tensor = isinstance(live, torch.Tensor) and isinstance(value, torch.Tensor)
    if is_tensor and live is not None and (live.shape, live.dtype) == (value.shape, value.dtype):
        live.detach().copy_(value)
    elif not restore_in_place(live, value):
        holder[key] = value
