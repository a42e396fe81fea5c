"""Save the generators with which a custom loader or sampler draws its order, under any attribute name.

A resume inside a pass returns them to their state at its start, and then runs the sampler again. Between two passes,
the script may already have seeded them for the next one, or have created a new loader. A generator therefore gets its
saved state only if it is still as it was before the job's first pass.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypedDict

import torch
from xxhash import xxh3_64_intdigest

from baft_client.adapter.rng import global_generators, is_generator
from baft_torch._data.loader import components, has_state, inner_loader, is_torch_loader, wrapped_samplers
from baft_torch._state.rng import get_generator_state, set_generator_state, unwrap

__all__ = ["OrderGenerators", "find_order_generators", "find_reseeded"]


class Record(TypedDict):
    """The generators before a pass, as checkpoints store them."""

    states: dict[str, bytes]
    seeds: dict[str, int]
    """What identifies each generator's state before the job's first pass."""


class OrderGenerators:
    """Follows the generators of one loader, and of those that replace it.

    In each method, `own` is the result of `find_order_generators`, and `others` are the loader's generators whose state
    is saved with the RNGs, such as `DataLoader.generator`.
    """

    def __init__(self) -> None:
        self._seeds: dict[str, int] = {}

    def read(self, own: Mapping[str, Any], others: Mapping[str, Any]) -> Record | None:
        """Return the record before a pass, or None if the loader has no generator."""
        for path, generator in {**own, **others}.items():
            if path not in self._seeds:
                self._seeds[path] = _identify_seed(generator)
        if not (own or others):
            return None
        return Record(states={path: get_generator_state(each) for path, each in own.items()}, seeds=dict(self._seeds))

    def load(self, saved: Record | None, own: Mapping[str, Any]) -> None:
        """Restore a result of `read`."""
        if saved is None:
            return
        self._seeds = dict(saved["seeds"])
        for path in own.keys() & saved["states"].keys():
            set_generator_state(own[path], saved["states"][path])


def find_reseeded(saved: Record | None, generators: Mapping[str, Any]) -> set[str]:
    """Return the paths of the generators that the script has seeded otherwise than before the job's first pass."""
    seeds = saved["seeds"] if saved else {}
    return {path for path in generators.keys() & seeds.keys() if _identify_seed(generators[path]) != seeds[path]}


def find_order_generators(loader: Any, saved: Iterable[object]) -> dict[str, Any]:
    """Return the generators in the attributes of a loader's parts by path, except for those that are `saved`."""
    inner = inner_loader(loader)
    parts = {f"inner.{path}": part for path, part in components(inner).items()} if inner is not loader else {}
    parts |= components(loader) | {f"{path}.wrapped": part for path, part in wrapped_samplers(loader).items()}
    known = set(map(id, [torch.default_generator, *global_generators(), *map(unwrap, saved)]))
    found = {}
    for path, part in parts.items():
        is_recorded = is_torch_loader(inner) and "dataset" in path  # with the state of the workers
        if is_recorded or has_state(part):
            continue
        for name, value in getattr(part, "__dict__", {}).items():
            if (is_generator(value) or type(value) is torch.Generator) and id(value) not in known:
                known.add(id(value))
                algorithm = type(getattr(value, "bit_generator", value)).__name__  # an edit may change it
                found[f"{path}.{name}.{algorithm}"] = value
    return found


def _identify_seed(generator: Any) -> int:
    """Return the seed of a `torch.Generator`. Other generators do not keep theirs, so their state stands for it."""
    if isinstance(generator, torch.Generator):
        return generator.initial_seed()
    return xxh3_64_intdigest(get_generator_state(generator))
