"""Capture and restore the global random number generators of Python and NumPy."""

from __future__ import annotations

import random
from array import array
from collections.abc import Mapping
from typing import Any

import numpy as np

__all__ = ["capture", "restore"]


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
