"""Capture and restore the random number generators of Python and NumPy.

Their `get_state` and `set_state` convert 624 words one by one, and a step calls both. The conversion is skipped for a
generator whose memory is unchanged.
"""

from __future__ import annotations

import ctypes
import random
from array import array
from collections import OrderedDict
from collections.abc import Callable, Hashable, Mapping
from functools import cache, lru_cache
from typing import Any, Generic, TypeVar

import numpy as np

__all__ = [
    "StateCache",
    "capture",
    "global_generators",
    "is_generator",
    "restore",
    "restore_one",
    "set_state",
    "state_of",
    "was_reseeded",
]

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, np.random.BitGenerator)
_MAX_DRAWS = 1 << 23
"""Number of 32-bit words that `was_reseeded` follows a Mersenne Twister for."""
_MAX_CACHED_STATES = 16

_State = TypeVar("_State")


class StateCache(Generic[_State]):
    """Remembers the converted states of a few generators, by the memory of the generator objects."""

    def __init__(self) -> None:
        self._states: OrderedDict[Hashable, _State] = OrderedDict()
        """The least recently read first."""

    def read(self, generator: object, convert: Callable[[], _State]) -> _State:
        """Return the result of `convert`, which must depend only on the generator's state. It must not be modified."""
        fingerprint = _fingerprint(generator)
        if (state := self._states.pop(fingerprint, None)) is None:
            state = convert()
            if fingerprint is None or fingerprint != _fingerprint(generator):  # another thread may have drawn
                return state
        self._states[fingerprint] = state
        if len(self._states) > _MAX_CACHED_STATES:
            self._states.popitem(last=False)
        return state

    def is_current(self, generator: object, state: _State) -> bool:
        """Return True if `state` is known to be what `read` would return."""
        return state is not None and self._states.get(_fingerprint(generator)) is state


_captured: StateCache[Any] = StateCache()


def capture() -> dict[str, Any]:
    """Return both generator states as plain data, without advancing them. The values must not be modified."""
    python, numpy = _generators_in_use()
    return {"python": _captured.read(python, _read_python), "numpy": _captured.read(numpy, _read_numpy)}


def _generators_in_use() -> tuple[object, object]:
    """Return the objects behind `random.getstate` and `np.random.get_state`, or None for a patched function."""
    return getattr(random.getstate, "__self__", None), getattr(np.random.get_state, "__self__", None)


def _read_python() -> object:
    version, words, gauss = random.getstate()
    return version, array("I", words).tobytes(), gauss  # As bytes, the words cost a tenth of a tuple of ints.


def _read_numpy() -> object:
    return np.random.get_state(legacy=False)


def restore(state: Mapping[str, Any]) -> None:
    """Restore the states returned by `capture`. Raises KeyError, TypeError or ValueError for a malformed state."""
    python, numpy = _generators_in_use()
    if not _captured.is_current(python, state["python"]):
        restore_one("python", state["python"])
    if not _captured.is_current(numpy, state["numpy"]):
        restore_one("numpy", state["numpy"])


def restore_one(name: str, saved: Any) -> None:
    """Restore one item of what `capture` has returned, and leave the other generator alone."""
    if name == "python":
        version, words, gauss = saved
        random.setstate((version, tuple(memoryview(words).cast("I")), gauss))
        return
    # NumPy reads the key one element at a time, which is several times faster from a list.
    if saved["bit_generator"] == "MT19937":
        saved = {**saved, "state": {**saved["state"], "key": np.asarray(saved["state"]["key"]).tolist()}}
    np.random.set_state(saved)


def _fingerprint(generator: Any) -> Hashable:
    """Return a value that differs whenever the generator's state does, or None unless it is a stock Twister."""
    if type(generator) is random.Random:
        views = _view_objects(generator)
        return None if views is None else (b"".join(views), generator.gauss_next)  # type: ignore[attr-defined]
    if type(generator) is np.random.RandomState and type(generator._bit_generator) is np.random.MT19937:
        views = _view_objects(generator, generator._bit_generator)
        return None if views is None else b"".join(views)
    return None


@lru_cache(maxsize=_MAX_CACHED_STATES)  # keeps the objects alive
def _view_objects(*objects: object) -> list[memoryview] | None:
    return list(map(_view, objects)) if _is_state_inline() else None


def _view(value: object) -> memoryview:
    """Return the fields of an object, without its reference count. The view does not keep the object alive."""
    header = object.__basicsize__
    return memoryview((ctypes.c_char * (type(value).__basicsize__ - header)).from_address(id(value) + header))


@cache
def _is_state_inline() -> bool:
    """Return whether this Python and NumPy store the words, positions and cached normal value in the objects."""
    python, twister = random.Random(0), np.random.MT19937(0)
    legacy: Any = np.random.RandomState(twister)
    python.random()
    legacy.standard_normal()
    *words, position = python.getstate()[1]
    _, key, index, has_gauss, gauss = legacy.get_state()
    return (
        array("I", [position, *words]).tobytes() in bytes(_view(python))
        and array("I", [*key, index]).tobytes() in bytes(_view(twister))
        and array("i", [has_gauss]).tobytes() in bytes(_view(legacy))
        and array("d", [gauss]).tobytes() in bytes(_view(legacy))
    )


def global_generators() -> list[object]:
    """Return the objects whose state `capture` reads."""
    return [getattr(random, "_inst", None), getattr(np.random.mtrand, "_rand", None), np.random.get_bit_generator()]


def is_generator(value: object) -> bool:
    """Return True for a generator object of Python or NumPy that has a state."""
    return issubclass(type(value), _GENERATORS) and not issubclass(type(value), random.SystemRandom)


def state_of(generator: Any) -> Any:
    """Return the state of a generator object as plain data."""
    if isinstance(generator, random.Random):
        return random.Random.getstate(generator)
    if isinstance(generator, np.random.RandomState):
        return np.random.RandomState.get_state(generator, legacy=False)
    return (generator.bit_generator if isinstance(generator, np.random.Generator) else generator).state


def set_state(generator: Any, state: Any) -> None:
    """Restore the result of `state_of`. Raises KeyError, TypeError or ValueError for another generator's state."""
    if isinstance(generator, random.Random):
        random.Random.setstate(generator, state)
    elif isinstance(generator, np.random.RandomState):
        np.random.RandomState.set_state(generator, state)
    else:
        (generator.bit_generator if isinstance(generator, np.random.Generator) else generator).state = state


def was_reseeded(before: Any, after: Any) -> bool:
    """Return True if drawing numbers does not lead from one result of `state_of` to the other."""
    old, new = _mersenne_twister(before), _mersenne_twister(after)
    if old is None or new is None:  # NumPy's other generators have no seed(), but a new state selects a new stream
        return any(np.any(before["state"].get(name) != after["state"].get(name)) for name in ("inc", "key"))
    wanted = new.random_raw(3).tobytes()
    drawn, tail = 0, b""
    while drawn < _MAX_DRAWS:
        count = min(max(drawn, 4096), 1 << 18)
        stream = tail + old.random_raw(count).tobytes()
        if wanted in stream:
            return False
        drawn, tail = drawn + count, stream[-len(wanted) :]
    return True


def _mersenne_twister(state: Any) -> np.random.MT19937 | None:
    """Return a new bit generator that continues from `state`, or None if that is another algorithm's."""
    if isinstance(state, tuple):
        *key, position = state[1]
        state = {"bit_generator": "MT19937", "state": {"key": np.array(key, dtype=np.uint32), "pos": position}}
    if state["bit_generator"] != "MT19937":
        return None
    twister = np.random.MT19937(0)
    twister.state = state
    return twister
