"""User objects saved with a checkpoint: LR schedulers, a GradScaler, counters, generators and further modules."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from baft_client.adapter import rng
from baft_client.adapter._large_tensors import LiveState
from baft_client.adapter.extra import ExtraState as PlainExtraState
from baft_client.adapter.extra import Walker
from baft_torch._state.aux_state import TorchWalker
from baft_torch._state.ddp import DDP_STATE, DdpState
from baft_torch._state.rng import HostGenerator, preserved
from baftd.errors import ModelMismatch, UsageError

__all__ = ["ExtraState", "generators_in"]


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
        with preserved(self._generators):
            super().__init__(others, walker=TorchWalker)

    @property
    def objects(self) -> Mapping[str, Any]:
        """Return the attached values by name, without generators and modules."""
        return self._values

    @property
    def own_names(self) -> set[str]:
        """Return the names of the values that an integration has added, such as a trainer's progress."""
        return {name for name, value in self._values.items() if type(value).__module__.startswith("baft_torch.")}

    def borrow(self, walker: Walker | None = None, only: Iterable[str] | None = None) -> dict[str, object]:
        """See the base class. Given a snapshot's `walker`, it adds the state of DistributedDataParallel."""
        state = super().borrow(walker, only)
        if walker is None or not (ddp := self.ddp.read()):
            return state
        walker.borrowed_bytes, walker.nested = 0, None
        state[DDP_STATE] = walker.pack(ddp, f"extra.{DDP_STATE}")
        sizes = state.sizes if isinstance(state, LiveState) else {}
        return LiveState(state, {**sizes, DDP_STATE: walker.borrowed_bytes}) if walker.borrowed_bytes else state

    def _is_iterator(self, value: object) -> bool:
        return super()._is_iterator(value) and not isinstance(value, torch.nn.Module)

    def load(self, saved: Mapping[str, Any], *, allow_missing: bool = False) -> None:
        """Load the values. A module also loads a `state_dict()` that a wrapper object saved under its name."""
        values = {k: v for k, v in saved.items() if k not in self.modules}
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


def generators_in(extra: Mapping[str, Any]) -> dict[str, Any]:
    """Return the generators among the values of `extra` by their saved names, with `torch.Generator`'s interface."""
    return {
        f"extra.{name}": value if isinstance(value, torch.Generator) else HostGenerator(value)
        for name, value in extra.items()
        if isinstance(value, torch.Generator) or (rng.is_generator(value) and not hasattr(value, "state_dict"))
    }
