"""Look into the state of a script's data sources and transforms, to a bounded depth."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Any

import numpy as np

_MAX_DEPTH, _MAX_ITEMS = 6, 64


def reachable(roots: list[Any]) -> Iterator[Any]:
    """Yield the roots, their attributes, the first of their items, and the variables that their code uses."""
    level, seen = roots, dict[int, Any]()
    for _ in range(_MAX_DEPTH):
        yield from level
        new = {id(value): value for value in level if id(value) not in seen}
        seen |= new
        level = [part for value in new.values() for part in _parts(value)]


def fingerprint(roots: list[Any]) -> list[object]:
    """Return a summary that changes with the numbers, strings and arrays that `reachable` finds."""
    values = list(reachable(roots))
    arrays = [(id(one), one.flat[:_MAX_ITEMS].tobytes()) for one in values if type(one) in (np.ndarray, np.memmap)]
    return [*arrays, *(repr(one) if isinstance(one, int | float | str | np.generic) else type(one) for one in values)]


def _parts(value: Any) -> list[Any]:
    if inspect.ismodule(value):
        return []
    if isinstance(value, dict | list | tuple):
        return [len(value), *islice(value.values() if isinstance(value, dict) else value, _MAX_ITEMS)]
    if inspect.isfunction(value):
        cells = [dict(inspect.getmembers(cell)).get("cell_contents") for cell in value.__closure__ or ()]
        return [*cells, value.__defaults__, *map(value.__globals__.get, value.__code__.co_names)]
    if inspect.ismethod(value):
        return [value.__self__, value.__func__]
    if isinstance(value, partial):
        return [value.func, *value.args, value.keywords]
    methods = [getattr(type(value), name, None) for name in ("__getitem__", "__iter__", "__call__")]
    return [*getattr(value, "__dict__", {}).values(), *filter(inspect.isfunction, methods)]
