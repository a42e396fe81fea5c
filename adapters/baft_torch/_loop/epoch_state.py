"""Read the saved state that a script may change between epochs, or after the end of a step.

It is divided into the parts that `EpochWork` can put back. Weights and large tensors are left out, because that would
need a second copy of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any

import numpy as np
import torch

from baft_client.adapter._values import restore_in_place
from baft_client.adapter.epoch_parts import mark_of, read_extra_parts
from baft_client.adapter.epoch_work import Part
from baft_torch._data.loader import is_data_source
from baft_torch._state import rng as _rng
from baft_torch._state.aux_state import from_tree
from baft_torch._state.changed_attributes import Number
from baft_torch._state.extra import ExtraState

__all__ = ["EpochState", "read_options"]

_NUMBERS = (int, float, np.number, torch.Tensor)


class EpochState:
    """The state of one checkpointer, apart from its large tensors. Reading it draws no random numbers."""

    def __init__(
        self,
        optimizers: Sequence[Any],
        extra: ExtraState,
        generators: dict[str, torch.Generator],
        read_numbers: Callable[[], Iterable[Number]],
    ) -> None:
        """`read_numbers` yields the numbers in the attributes of the modules and optimizers."""
        self._optimizers = optimizers
        self._extra = extra
        self._generators = generators
        self._read_numbers = read_numbers

    def parts(self) -> dict[str, Part]:
        """Return everything that can be put back, by name."""
        return _read_parts(self._optimizers, self._extra, self._generators) | _read_attributes(self._read_numbers())

    def options(self) -> dict[str, Part]:
        """Return only the optimizers' options. This runs none of the script's code."""
        return read_options(self._optimizers)

    def summary(self, *, with_loaders: bool) -> dict[str, object]:
        """Return a comparable value for each object in `extra`. Reading a loader's state may start its next pass."""
        loaders = () if with_loaders else self._extra.names_with(is_data_source)
        names = [name for name in self._extra.objects if name not in loaders]
        with _rng.preserved(self._generators):
            return {f"extra.{name}": value for name, value in self._extra.summary(names).items()}


def _read_parts(
    optimizers: Sequence[Any], extra: ExtraState, generators: dict[str, torch.Generator]
) -> dict[str, Part]:
    """Return the parts by name. The result is empty if the state cannot be read, which the next snapshot reports."""
    with _rng.preserved(generators) as rng:
        try:
            skipped = {*extra.own_names, *extra.names_with(is_data_source)}  # reading a loader may start its next pass
            parts = {**read_options(optimizers), **dict(read_extra_parts(extra, skipped, _load))}
        except Exception:  # noqa: BLE001  raised by a user's state_dict()
            return {}

    def restore_rng() -> None:
        _rng.restore(rng, generators)

    return {**parts, "the RNG state": Part("generator", {"": mark_of(rng)}, restore_rng)}


def read_options(optimizers: Sequence[Any]) -> dict[str, Part]:
    """Return the parts that are numeric options of the optimizers. This runs none of the script's code."""
    parts = {}
    for index, optimizer in enumerate(optimizers):
        for number, group in enumerate(optimizer.param_groups):
            for key, value in group.items():
                is_number = isinstance(value, _NUMBERS) and not isinstance(value, bool)
                if is_number and (not isinstance(value, torch.Tensor) or value.numel() == 1):
                    saved = deepcopy(value.detach() if isinstance(value, torch.Tensor) else value)
                    part = Part("option", {"": mark_of(float(saved))}, partial(_assign, group, key, saved))
                    parts[f"optim.{index}.group{number}.{key}"] = part
    return parts


def _read_attributes(numbers: Iterable[Number]) -> dict[str, Part]:
    """Return the parts that are numbers in the attributes of modules and optimizers."""
    parts = {}
    for owner, holder, key, initial in numbers:
        value = holder[key]
        saved, number = (value.clone(), value.item()) if isinstance(value, torch.Tensor) else (value, value)
        parts[f"{owner}.{key}"] = Part("entry", {"": mark_of(number)}, partial(_assign, holder, key, saved), initial)
    return parts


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
