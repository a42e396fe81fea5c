"""Summarize an object's state, so that two steps can be compared without calling its `state_dict()`."""

from __future__ import annotations

from collections.abc import Callable, Container, Hashable, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np

from baft_client.adapter import rng
from baft_client.adapter._unsaved.graph import ATOMS, MAX_ITEMS, Item, ObjectGraph

__all__ = [
    "SAMPLE_SIZE",
    "Fingerprint",
    "Fingerprinter",
    "Sample",
    "changed_values",
    "is_interpolation",
    "is_mirrored",
    "spread",
]

SAMPLE_SIZE = 256
"""Approximate number of elements that are read from a tensor."""
_MAX_TENSORS = 256
"""Number of tensors that are sampled in a module or an optimizer."""
_MAX_DEPTH = 5
_MAX_VALUES = 4096

Fingerprint = dict[tuple[Hashable, ...], Hashable]
"""Scalars, container lengths and tensor samples, by their path from the object."""


class Sample(NamedTuple):
    """Evenly spaced elements of a tensor or array."""

    shape: tuple[int, ...]
    data: bytes


class Fingerprinter:
    """Reads fingerprints, leaving out the objects that are saved."""

    def __init__(
        self, graph: ObjectGraph, contents: Callable[[Any], object], saved: Container[int] = frozenset()
    ) -> None:
        """Initialize the reader. See `Framework.contents`. `saved` has the `id()` of each object to leave out."""
        self._graph = graph
        self._contents = contents
        self._saved = saved

    def read(self, value: object) -> Fingerprint:
        """Return the fingerprint of `value`."""
        found: Fingerprint = {}
        self._read(value, (), found, {})
        return found

    def _read(self, value: Any, path: tuple[Hashable, ...], found: Fingerprint, seen: dict[int, object]) -> None:
        if type(value) not in ATOMS:
            is_left_out = id(value) in seen or (path and id(value) in self._saved)
            if is_left_out or len(path) > _MAX_DEPTH or len(found) >= _MAX_VALUES:
                return
            seen[id(value)] = value
            value = rng.state_of(value) if rng.is_generator(value) else self._contents(value)
        kind = type(value)
        if issubclass(kind, np.generic) or (kind is np.ndarray and value.size == 1):
            value = value.item()
        elif kind is np.ndarray:
            step = max(1, value.size // SAMPLE_SIZE)
            value = None if value.dtype.hasobject else Sample(value.shape, value.flat[::step].tobytes())
        kind = type(value)
        if kind in ATOMS or kind is Sample:
            if value is not None:
                found[path] = value if value == value else "nan"
            return
        if kind in (list, tuple):
            self._read(len(value), (*path, "len()"), found, seen)
        edges: Iterable[tuple[Any, Any]]
        if kind in (list, tuple) and len(value) > MAX_ITEMS:  # a history changes at its end
            edges = [(Item(index), value[index]) for index in (0, 1, -2, -1)]
        elif kind is dict:
            edges = [(Item(key), item) for key, item in list(value.items())[:_MAX_VALUES]]
        else:
            is_code = callable(value) and kind.__module__ in ("builtins", "functools")
            edges = () if is_code else self._graph.children(value)
        for index, (key, child) in enumerate(edges):
            key = key.key if isinstance(key, Item) else key
            self._read(child, (*path, key if type(key) in (str, int) else index), found, seen)


def changed_values(before: Fingerprint, after: Fingerprint) -> Fingerprint:
    """Return the values that differ. Allocating, freeing or resizing a tensor is not a change of its contents."""
    return {
        path: new
        for path, new in after.items()
        if (old := before.get(path, new)) != new
        and not (isinstance(old, Sample) and isinstance(new, Sample) and old.shape != new.shape)
    }


def is_mirrored(changed: Fingerprint, saved: Mapping[tuple[Hashable, ...], Hashable]) -> bool:
    """Return True if most of the changed values are also in `saved`, because the script copies them there."""
    known = {_label(path, value) for path, value in saved.items()}
    return 2 * sum(_label(path, value) in known for path, value in changed.items()) > len(changed)


def _label(path: tuple[Hashable, ...], value: Hashable) -> Hashable:
    """Identify a tensor by its contents, and a scalar also by its key, since small numbers coincide."""
    return value if isinstance(value, Sample) else (str(path[-1]).lstrip("_") if path else "", value)


def spread(items: list[tuple[Any, Any]]) -> list[tuple[Any, Any]]:
    """Return at most `_MAX_TENSORS` items. The spacing is irregular, so that it cannot match that of the layers."""
    if len(items) <= _MAX_TENSORS:
        return items
    return [items[index] for index in np.random.default_rng(0).choice(len(items), _MAX_TENSORS, replace=False)]


def is_interpolation(old: Sample, new: Sample, target: Sample) -> bool:
    """Return True if `new` is `old` moved towards `target` by one fraction that is less than 1. All are float64."""
    start, end, goal = (np.frombuffer(each.data) for each in (old, new, target))
    if not 4 <= len(start) == len(end) == len(goal) or not np.isfinite([start, end, goal]).all():
        return False
    moved, gap = end - start, goal - start
    fraction = moved @ gap / (gap @ gap) if gap.any() else 0.0
    return bool(0 < fraction < 0.95 and np.linalg.norm(moved - fraction * gap) < 0.01 * np.linalg.norm(moved))
