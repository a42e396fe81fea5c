"""The state of the random number generators that every training program has: Python's and NumPy's global ones."""

from __future__ import annotations

import random
from array import array
from collections.abc import Mapping
from typing import Any

import numpy as np

__all__ = ["capture", "restore"]


def capture() -> dict[str, Any]:
    """Both states as plain data. Drawn from nothing: calling it changes no generator."""
    version, words, gauss = random.getstate()
    return {
        # 625 words below 2**32: as bytes they cost a tenth of a tuple of numbers
        "python": (version, array("I", words).tobytes(), gauss),
        "numpy": np.random.get_state(legacy=False),
    }


def restore(state: Mapping[str, Any]) -> None:
    """Set both to what `capture` saw. Raises KeyError, TypeError or ValueError for what it cannot have made."""
    version, words, gauss = state["python"]
    random.setstate((version, tuple(np.frombuffer(words, dtype=np.uint32).tolist()), gauss))
    np.random.set_state(state["numpy"])
