"""Save the random number generators of MindSpore, NumPy and Python that are in `extra` or that a cell holds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mindspore import Generator

from baft_client.adapter import rng
from baftd.errors import ModelMismatch

__all__ = ["is_generator", "wrap_generator"]


def is_generator(value: object) -> bool:
    """Return True for a generator object that has a state."""
    return isinstance(value, Generator) or rng.is_generator(value)


def wrap_generator(value: Any) -> Any:
    """Return a generator as an object with `state_dict()` and `load_state_dict()`, and any other value as it is."""
    return _SavedGenerator(value) if is_generator(value) and not hasattr(value, "state_dict") else value


class _SavedGenerator:
    def __init__(self, generator: Any) -> None:
        self._generator = generator

    def state_dict(self) -> dict[str, object]:
        generator = self._generator
        return {"generator": generator.get_state() if isinstance(generator, Generator) else rng.state_of(generator)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        try:
            if isinstance(self._generator, Generator):
                self._generator.set_state(state["generator"])
            else:
                rng.set_state(self._generator, state["generator"])
        except (KeyError, TypeError, ValueError, RuntimeError) as error:
            kind = type(self._generator).__name__
            raise ModelMismatch(f"a {kind} was saved as another kind of object: {error}.") from error
