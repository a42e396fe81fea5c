"""The values of `attach(extra=)`: the kinds of objects that JAX scripts keep outside their pytree."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import jax
import numpy as np

from baft_client.adapter.extra import ExtraState, is_iterable
from baft_jax._leaves import is_key
from baftd.errors import UsageError

__all__ = ["extra_state"]


class _Accessors:
    """Gives an object with `get_state()` and `set_state()` the methods that `ExtraState` calls."""

    def __init__(self, value: Any) -> None:
        self._value, self.state_dict, self.load_state_dict = value, value.get_state, value.set_state


class _IterableAccessors(_Accessors):
    def __iter__(self) -> Iterator[Any]:
        return iter(self._value)


class _GeneratorAccessors:
    def __init__(self, generator: np.random.Generator) -> None:
        self._bits = generator.bit_generator

    def state_dict(self) -> object:
        return self._bits.state

    def load_state_dict(self, state: Any) -> None:
        self._bits.state = state


def extra_state(values: Mapping[str, Any]) -> ExtraState:
    """Wrap the values. Raise UsageError or StateTreeError if one cannot be saved."""
    wrapped = {name: _with_state_dict(value) for name, value in values.items()}
    return ExtraState(wrapped, to_tree=_to_plain, from_tree=lambda value: value)


def _with_state_dict(value: Any) -> object:
    if isinstance(value, np.random.Generator):
        return _GeneratorAccessors(value)
    if hasattr(value, "get_state") and hasattr(value, "set_state") and not hasattr(value, "state_dict"):
        return _IterableAccessors(value) if is_iterable(value) else _Accessors(value)
    return value


def _to_plain(value: Any, path: str) -> object:
    """Replace JAX arrays, such as a best loss, with NumPy copies."""
    if type(value) is dict:
        return {key: _to_plain(item, f"{path}.{key}") for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_to_plain(item, path) for item in value)
    if not isinstance(value, jax.Array):
        return value
    if is_key(value) or not (value.is_fully_addressable or value.is_fully_replicated):
        raise UsageError(
            f"{path} holds a PRNG key or a sharded array, which extra cannot restore.",
            hint="Put it in the tree that you pass to resume() and step().",
        )
    if value.dtype.isbuiltin == 2:  # bfloat16 and the like, whose values float32 holds exactly
        return np.array(value, np.float32)
    return np.array(value)
