"""Seeds and random states of a MindSpore program, as plain data.

The order of a shuffled data set follows from the data sets' seed and the position. Random operations of the CPU keep a
state inside their kernels that nobody can read: what they draw after a restart is not what they would have drawn.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import mindspore as ms
import numpy as np
from mindspore import dataset
from mindspore.dataset.engine.datasets import MapDataset

from baft_client.adapter import rng
from baftd.checkpoint.serialization import state_tree
from baftd.errors import FormatError

__all__ = ["DEFAULT_SEED", "Replay", "capture", "drawn_alike", "fix_data_seed", "rereads", "restore"]

DEFAULT_SEED = 5489
"""What the data sets' seed reads where nobody has set one: each iterator then draws its own."""


def capture() -> dict[str, Any]:
    """Python, NumPy, MindSpore's seed and default generator, and the data sets' seed."""
    state = rng.capture()
    state["seed"] = ms.get_seed()
    state["generator"] = np.asarray(ms.get_rng_state().asnumpy()).tobytes()
    state["data_seed"] = int(dataset.config.get_seed())
    return state


def restore(state: Mapping[str, Any]) -> None:
    """Set everything to what `capture` saw. Raises FormatError."""
    try:
        rng.restore(state)
        if state["seed"] is not None:
            ms.set_seed(int(state["seed"]))  # sets the others too, so it comes first
            rng.restore(state)
        ms.set_rng_state(ms.Tensor(np.frombuffer(state["generator"], np.uint8).copy()))
        dataset.config.set_seed(int(state["data_seed"]))
    except (KeyError, TypeError, ValueError, RuntimeError) as problem:
        raise FormatError(f"the saved state of the random number generators cannot be used: {problem}.") from problem


def rereads() -> bool:
    """Return True if MindSpore reaches a position by reading all the data before it."""
    return not dataset.config.get_fast_recovery()


def drawn_alike(data: Any) -> bool:
    """Whether random operations and Python's samplers in a data set's pipeline draw the same numbers where it begins in
    the middle. MindSpore passes over what was read before, unless `set_fast_recovery(False)` has it all read again."""
    return rereads() or not _computes(data)


def _computes(data: Any) -> bool:
    """Whether the pipeline runs functions on data, or has it ordered by one of the user's."""
    own = isinstance(data, MapDataset) or getattr(data, "per_batch_map", None) is not None
    if isinstance(data, dataset.GeneratorDataset):
        own = not isinstance(data, dataset.NumpySlicesDataset)
    ordered = isinstance(getattr(data, "sampler", None), dataset.Sampler)
    return own or ordered or any(_computes(child) for child in data.children)


class Replay:
    """Data is read again from its beginning, with the random numbers of Python and NumPy that it was begun with.

    Threads of the pipeline draw from them, or else the loop does: who, is seen when the first batch has come."""

    def __init__(self, begun: Mapping[str, Any]) -> None:
        """`begun`: as `random_state.capture` gave it then."""
        self._now = rng.capture()
        rng.restore(begun)
        self._begun = state_tree.encode(rng.capture())

    def arrived(self) -> None:
        """The first batch has come."""
        if state_tree.encode(rng.capture()) == self._begun:
            rng.restore(self._now)


def fix_data_seed(incarnation: str) -> bool:
    """Give the data sets a seed where they have none, the same on all ranks, so that a resumed run can shuffle as this
    one does. Returns whether there was none."""
    if int(dataset.config.get_seed()) != DEFAULT_SEED:
        return False
    dataset.config.set_seed(int(incarnation[:7], 16))
    return True
