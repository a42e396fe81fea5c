"""Read the saved state that a script may change between epochs, or after the end of a step."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch

from baft_client.adapter.epoch_work import Part
from baft_torch._data.loader import is_data_source
from baft_torch._loop.epoch_parts import read_attributes, read_options, read_parts
from baft_torch._state import rng as _rng
from baft_torch._state.changed_attributes import Number
from baft_torch._state.extra import ExtraState

__all__ = ["EpochState"]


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
        return read_parts(self._optimizers, self._extra, self._generators) | read_attributes(self._read_numbers())

    def options(self) -> dict[str, Part]:
        """Return only the optimizers' options. This runs none of the script's code."""
        return read_options(self._optimizers)

    def summary(self, *, with_loaders: bool) -> dict[str, object]:
        """Return a comparable value for each object in `extra`. Reading a loader's state may start its next pass."""
        loaders = () if with_loaders else self._extra.names_with(is_data_source)
        names = [name for name in self._extra.objects if name not in loaders]
        with _rng.preserved(self._generators):
            return {f"extra.{name}": value for name, value in self._extra.summary(names).items()}
