"""User objects saved with a checkpoint: LR schedulers, a GradScaler, counters, generators and further modules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from itertools import islice
from types import ModuleType
from typing import Any

import torch
from torch.utils.data import DataLoader

from baft_client.adapter import rng
from baft_client.adapter._large_tensors import LiveState
from baft_client.adapter.extra import ExtraState as PlainExtraState
from baft_client.adapter.extra import Walker
from baft_torch._state.aux_state import TorchWalker
from baft_torch._state.ddp import DDP_STATE, DdpState
from baft_torch._state.rng import HostGenerator, preserved
from baftd.errors import ModelMismatch, UsageError
from baftd.formats.extra_tensors import ATOMS

__all__ = ["ATTRIBUTE_TENSORS", "OWN_VALUES", "ExtraState", "generators_in", "with_value"]

ATTRIBUTE_TENSORS = "baftd.attributes"
"""The changed attributes of the objects that have large tensors among them."""
OWN_VALUES = frozenset({DDP_STATE, ATTRIBUTE_TENSORS})
"""The saved values that do not come from `attach(extra=)`."""

_MAX_DEPTH = 3
_MAX_MEMBERS = 128
_MAX_OBJECTS = 512
_LOAD_METHODS = ("load_state_dict", "set_state")


class ExtraState(PlainExtraState):
    """The values of `attach(extra=)`, with added support for tensors, modules and random number generators."""

    def __init__(self, values: Mapping[str, Any] | None) -> None:
        """Read every value once. Raise UsageError or StateTreeError, with its path, if one cannot be saved."""
        given = dict(values or {})
        self.ddp = DdpState()
        self._generators = generators_in(given)
        self.modules = {name: value for name, value in given.items() if isinstance(value, torch.nn.Module)}
        """The modules among the values. They are saved as tensors, with the model."""
        for name, value in given.items():
            if not isinstance(name, str):
                raise UsageError(f"extra has the key {name!r}, which is not a string.")
            if isinstance(value, torch.optim.Optimizer):
                hint = "Pass it to attach() in the list of optimizers."
                raise UsageError(f"extra[{name!r}] is an optimizer.", hint=hint)
        others = {k: v for k, v in given.items() if f"extra.{k}" not in self._generators and k not in self.modules}
        with preserved(self._generators), _without_new_passes(_stateful_parts(others.values())):
            super().__init__(others, walker=TorchWalker)

    @property
    def own_names(self) -> set[str]:
        """Return the names of the values that an integration has added, such as a trainer's progress."""
        return {name for name, value in self._values.items() if type(value).__module__.startswith("baft_torch.")}

    def parts(self) -> list[Any]:
        """Return the stateful objects that the values are or refer to. A value's `state_dict()` may include them."""
        return _stateful_parts(self._values.values())

    def borrow(self, walker: Walker | None = None, only: Iterable[str] | None = None) -> dict[str, object]:
        """See the base class. Given a snapshot's `walker`, it adds the state of DistributedDataParallel."""
        state = super().borrow(walker, only)
        if walker is None or not (ddp := self.ddp.read()):
            return state
        walker.borrowed_bytes, walker.nested = 0, None
        tree = walker.pack(ddp, f"extra.{DDP_STATE}")
        return with_value(state, DDP_STATE, tree, walker.borrowed_bytes)

    def _find_nested(self, names: Iterable[str]) -> None:
        with _without_new_passes(self.parts()):
            super()._find_nested(names)

    def _is_iterator(self, value: object) -> bool:
        return super()._is_iterator(value) and not isinstance(value, torch.nn.Module)

    def load(self, saved: Mapping[str, Any], *, allow_missing: bool = False) -> None:
        """Load the values. A module also loads a `state_dict()` that a wrapper object saved under its name."""
        values = {k: v for k, v in saved.items() if k not in self.modules and k != ATTRIBUTE_TENSORS}
        self.ddp.loaded = self._loader(DDP_STATE).unpack(values.pop(DDP_STATE, {}))
        super().load(values, allow_missing=allow_missing)
        for name, module in self.modules.items():
            if name in saved:
                try:
                    module.load_state_dict(self._loader(name).unpack(saved[name]))
                except RuntimeError as error:
                    raise ModelMismatch(f"the saved extra[{name!r}] is not a state of this module: {error}") from error

    def generators(self) -> dict[str, torch.Generator]:
        """Return the generators among the values. They are saved with the rest of the RNG state."""
        return dict(self._generators)


def _stateful_parts(values: Iterable[object]) -> list[Any]:
    """Search containers and attributes, apart from those of modules and optimizers."""
    found = {id(value): value for value in values}
    level = list(found.values())
    for _ in range(_MAX_DEPTH):
        members = (member for value in level for member in islice(_members(value), _MAX_MEMBERS))
        new = {id(member): member for member in members if id(member) not in found and type(member) not in ATOMS}
        found |= new
        level = list(new.values())[:_MAX_OBJECTS]
    return [value for value in found.values() if any(hasattr(type(value), name) for name in _LOAD_METHODS)]


def _members(value: Any) -> Iterable[Any]:
    kind = type(value)
    if issubclass(kind, dict):
        return dict.values(value)
    if kind in (list, tuple):
        return list(value[:_MAX_MEMBERS])
    is_opaque = issubclass(kind, torch.nn.Module | torch.optim.Optimizer | type | ModuleType)
    return () if is_opaque or not kind.__dictoffset__ else list(object.__getattribute__(value, "__dict__").values())


@contextmanager
def _without_new_passes(objects: Iterable[Any]) -> Iterator[None]:
    """Undo the pass that a StatefulDataLoader begins when its state is read, which changes the order of samples."""
    loaders = [value for value in objects if isinstance(value, DataLoader) and hasattr(value, "next_iter_state")]
    idle: list[Any] = [loader for loader in loaders if loader._iterator is None]
    pending = [loader.next_iter_state for loader in idle]
    generators = [part for part in _stateful_parts(idle) if isinstance(part, torch._C.Generator)]
    with preserved({str(index): each for index, each in enumerate(generators)}) if idle else nullcontext():
        yield
    for loader, state in zip(idle, pending, strict=True):
        if loader._iterator is not None:
            loader.load_state_dict({})  # discards the iterator
            loader.next_iter_state = state


def with_value(state: dict[str, object], name: str, tree: object, borrowed_bytes: int) -> dict[str, object]:
    """Add a packed value to the result of `ExtraState.borrow`."""
    state[name] = tree
    sizes = state.sizes if isinstance(state, LiveState) else {}
    return LiveState(state, {**sizes, name: borrowed_bytes}) if borrowed_bytes else state


def generators_in(extra: Mapping[str, Any]) -> dict[str, Any]:
    """Return the generators among the values of `extra` by their saved names, with `torch.Generator`'s interface."""
    return {
        f"extra.{name}": value if isinstance(value, torch._C.Generator) else HostGenerator(value)
        for name, value in extra.items()
        if isinstance(value, torch._C.Generator) or (rng.is_generator(value) and not hasattr(value, "state_dict"))
    }
