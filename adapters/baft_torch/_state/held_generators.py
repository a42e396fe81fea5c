"""Find the generators in attributes of the attached modules and optimizers, to save them as if they were in `extra`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from baft_torch._state.models import ModelTree

__all__ = ["find_held_generators"]

_WRAPPED = ("module", "_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""The attributes of wrappers such as DDP and torch.compile, which may differ between runs."""


def find_held_generators(
    models: ModelTree, optimizers: Sequence[Any], saved: Iterable[object]
) -> dict[str, torch.Generator]:
    """Return the generators by path, except for the global one and those that are `saved` already."""
    known = set(map(id, [torch.default_generator, *saved]))
    found = _find_generators(_name_holders(models, optimizers))
    return {name: generator for name, generator in found.items() if id(generator) not in known}


def _name_holders(models: ModelTree, optimizers: Sequence[Any]) -> Iterator[tuple[str, object]]:
    roots = {f"model{index}": model for index, model in enumerate(models.given)}
    roots |= {f"extra.{name}": module for name, module in models.extra_modules.items()}
    for name, root in roots.items():
        for path, module in root.named_modules(prefix=name):
            yield ".".join(part for part in path.split(".") if part not in _WRAPPED), module
    for index, optimizer in enumerate(optimizers):
        yield f"optimizer{index}", optimizer


def _find_generators(holders: Iterable[tuple[str, object]]) -> dict[str, torch.Generator]:
    """Return each `torch.Generator` that is an attribute of a named object, or in a container that is, by path."""
    found: dict[int, tuple[str, torch.Generator]] = {}
    for path, holder in holders:
        for name, value in getattr(holder, "__dict__", {}).items():
            members = value.values() if type(value) is dict else value if type(value) in (list, tuple) else (value,)
            for index, member in enumerate(members):
                if issubclass(type(member), torch._C.Generator):
                    found.setdefault(id(member), (f"{path}.{name}" + ("" if member is value else f".{index}"), member))
    named: dict[str, torch.Generator] = {}
    for name, generator in found.values():
        named[f"{name}#{len(named)}" if name in named else name] = generator
    return named
