"""Capture and restore the random number generators of Python and NumPy."""

from __future__ import annotations

import random
from array import array
from collections.abc import Mapping
from typing import Any

import numpy as np

__all__ = ["capture", "global_generators", "is_generator", "restore", "set_state", "state_of", "was_reseeded"]

_GENERATORS = (random.Random, np.random.Generator, np.random.RandomState, np.random.BitGenerator)
_MAX_DRAWS = 1 << 23
"""Number of 32-bit words that `was_reseeded` follows a Mersenne Twister for."""


def capture() -> dict[str, Any]:
    """Return both generator states as plain data, without advancing them."""
    version, words, gauss = random.getstate()
    return {
        # 625 32-bit words: as bytes they cost a tenth of a tuple of ints.
        "python": (version, array("I", words).tobytes(), gauss),
        "numpy": np.random.get_state(legacy=False),
    }


def restore(state: Mapping[str, Any]) -> None:
    """Restore the states returned by `capture`. Raises KeyError, TypeError or ValueError for a malformed state."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(np.frombuffer(words, dtype=np.uint32).tolist()), gauss))
    np.random.set_state(state["numpy"])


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
