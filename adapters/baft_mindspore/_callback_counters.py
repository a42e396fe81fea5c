"""Save and restore the counters of other callbacks, such as the best metric or the step of the last checkpoint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from mindspore import Tensor
from mindspore.train import EarlyStopping, ModelCheckpoint, ReduceLROnPlateau

__all__ = ["MINDSPORE_COUNTERS", "CallbackCounters", "CounterTable"]

CounterTable = Mapping[tuple[type, ...], Sequence[str]]
"""Numeric attributes that change during training, by callback class. Each entry numbers its callbacks from 0."""

MINDSPORE_COUNTERS: CounterTable = {
    (EarlyStopping, ReduceLROnPlateau): ("best", "wait", "cooldown_counter", "stopped_epoch"),
    (ModelCheckpoint,): ("_last_triggered_step",),
}


class CallbackCounters:
    """The counters of those callbacks of a run that `table` lists."""

    def __init__(self, callbacks: Sequence[Any] = (), table: CounterTable = MINDSPORE_COUNTERS) -> None:
        self._callbacks = {
            f"{type(callback).__name__}.{number}": (callback, attributes)
            for classes, attributes in table.items()
            for number, callback in enumerate(one for one in callbacks if isinstance(one, classes))
        }

    def state(self) -> dict[str, object]:
        """Return the counters as plain data."""
        return {
            name: {key: _plain(getattr(callback, key)) for key in attributes if hasattr(callback, key)}
            for name, (callback, attributes) in self._callbacks.items()
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the counters. Callbacks that were added or removed since the checkpoint are skipped."""
        for name in self._callbacks.keys() & saved.keys():
            for key, value in saved[name].items():
                setattr(self._callbacks[name][0], key, value)


def _plain(value: Any) -> object:
    if isinstance(value, Tensor):
        return value.asnumpy().copy()
    return value if type(value) in (int, float) else np.array(value)
