"""Seed the global generators for `baftd check --seed`, each when its library is imported, so a script's own seed wins.

Like `_baftd_hooks`, this uses only the standard library and Python 3.7 syntax.
"""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Callable
from typing import Any

SEED_VARIABLE = "BAFT_CHECK_SEED"


def install() -> None:
    """Seed Python's generator now, and the others later. Ranks get different seeds, as they do without one."""
    seed, rank = int(os.environ[SEED_VARIABLE]), os.environ.get("RANK", "")
    own = seed + (int(rank) if rank.isdecimal() else 0)
    random.seed(own)
    seeders: dict[str, Callable[[Any], object]] = {
        "numpy.random": lambda module: module.seed(own),
        "torch": lambda module: module.manual_seed(own),
        "mindspore": lambda module: _seed_mindspore(module, seed),  # all ranks must shuffle a dataset alike
    }
    __import__("_baftd_hooks").watch_imports(seeders, lambda name, module: seeders[name](module))


def _seed_mindspore(module: Any, seed: int) -> None:
    """Seed MindSpore without its side effect on Python and NumPy, which the script may have seeded already."""
    numpy = sys.modules["numpy"].random
    python_state, numpy_state = random.getstate(), numpy.get_state()
    module.set_seed(seed)
    module.manual_seed(seed)
    random.setstate(python_state)
    numpy.set_state(numpy_state)
