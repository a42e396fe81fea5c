"""Find the lists of indices through which a loader reads only a part of a dataset."""

from __future__ import annotations

import gc
import operator
from collections.abc import Iterator
from dataclasses import dataclass
from math import perm
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, Subset, SubsetRandomSampler

from baft_torch._data.loader import components, inner_loader, is_map_style, wrapped_samplers

__all__ = ["Selection", "find_selections", "is_drawn_from", "live_indices"]

SEARCHED_DRAWS = 1 << 22
"""How many numbers a script may have drawn before its split, for `is_drawn_from` to recognize it."""

_MAX_DEPTH = 4
_SAMPLED_INDICES = 64
_COMPARED_INDICES = 12
_MIN_PREFIXES = 1 << 50
"""With fewer possible beginnings of a permutation, a match could be chance."""


@dataclass
class Selection:
    """Nested lists of indices, the outermost first, and the length of the dataset below them."""

    lists: list[Any]
    total: int

    def indices(self) -> np.ndarray[Any, Any] | None:
        """Return the indices into the dataset, or None if they are not integers."""
        selected = None
        for indices in self.lists:
            if isinstance(indices, range) and selected is not None:
                selected = indices.start + indices.step * selected
                continue
            array = _to_array(indices)
            if array.ndim != 1 or array.dtype.kind not in "iu":
                return None
            try:
                selected = array.astype(np.int64, copy=False) if selected is None else array[selected].astype(np.int64)
            except IndexError:  # the loader raises this if it ever reads that sample
                return None
        return selected

    def sample(self) -> list[object]:
        """Return a value that changes with the lists, and that is cheap enough for every pass."""
        sampled = (indices[:: len(indices) // _SAMPLED_INDICES + 1] for indices in self.lists)
        return [self.total, *map(id, self.lists), *map(len, self.lists), *(_to_array(x).tolist() for x in sampled)]


def find_selections(loader: Any) -> dict[str, Selection]:
    """Return the loader's selections by path. Plain ranges are left out."""
    if not is_map_style(loader):
        return {}
    inner = inner_loader(loader)
    parts = [*components(inner).values(), *wrapped_samplers(inner).values()]
    samplers = [part for part in parts if isinstance(part, SubsetRandomSampler) and not hasattr(part, "set_epoch")]
    return dict(_walk(inner.dataset, "dataset", [sampler.indices for sampler in samplers[:1]], _MAX_DEPTH))


def _walk(dataset: Any, path: str, lists: list[Any], depth: int) -> Iterator[tuple[str, Selection]]:
    while issubclass(type(dataset), Subset) and {"dataset", "indices"} <= vars(dataset).keys():
        lists, dataset = [*lists, dataset.indices], dataset.dataset
    is_readable = all(isinstance(indices, list | tuple | range | np.ndarray | torch.Tensor) for indices in lists)
    if is_readable and not all(isinstance(indices, range) for indices in lists) and (total := _try_len(dataset)):
        yield path, Selection(lists, total)
    for name, value in getattr(dataset, "__dict__", {}).items() if depth else ():
        if issubclass(type(value), Dataset):
            yield from _walk(value, f"{path}.{name}", [], depth - 1)
        elif name == "datasets" and type(value) in (list, tuple):
            for index, member in enumerate(value):
                yield from _walk(member, f"{path}.{name}.{index}", [], depth - 1)


def _try_len(dataset: Any) -> int:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):
        return 0


def _to_array(indices: Any) -> np.ndarray[Any, Any]:
    if isinstance(indices, range):
        return np.arange(indices.start, indices.stop, indices.step)
    if isinstance(indices, torch.Tensor):
        return indices.numpy(force=True)
    if isinstance(indices, np.ndarray):
        return indices
    try:
        return np.fromiter(map(operator.index, indices), np.int64, len(indices))
    except (TypeError, OverflowError):  # a dataset may take any key
        return np.empty(0, object)


def live_indices() -> list[Any]:
    """Return the indices of each `Subset` and `SubsetRandomSampler` in this process."""
    objects = gc.get_objects()
    kinds = {kind for kind in set(map(type, objects)) if issubclass(kind, Subset | SubsetRandomSampler)}
    found = [vars(holder).get("indices") for holder in objects if type(holder) in kinds]
    return [indices for indices in found if hasattr(indices, "__len__")]


def is_drawn_from(generator: torch.Generator, indices: np.ndarray[Any, Any], total: int) -> bool:
    """Return True if `indices` begin a `randperm(total)` that the generator is soon to draw, as in `random_split`."""
    prefix = indices[:_COMPARED_INDICES].tolist()
    if perm(total, len(prefix)) < _MIN_PREFIXES:
        return False
    offsets = torch.arange(SEARCHED_DRAWS, device="cpu")
    for number, distance in enumerate(_swap_distances(prefix)):
        count = int(offsets[-1]) + number + 1
        draws = torch.randint(total - number, (count,), generator=generator.clone_state(), device="cpu")
        offsets = offsets[draws[offsets + number] == distance]
        if not len(offsets):
            return False
    return True


def _swap_distances(prefix: list[int]) -> Iterator[int]:
    """Yield the numbers that a Fisher-Yates shuffle has drawn, given the beginning of its result."""
    values: dict[int, int] = {}
    positions: dict[int, int] = {}
    for position, value in enumerate(prefix):
        source = positions.get(value, value)
        displaced = values.get(position, position)
        values[source] = displaced
        positions[displaced] = source
        yield source - position
