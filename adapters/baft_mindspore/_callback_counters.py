"""Save and restore the counters of MindSpore's own callbacks, such as the best metric and epochs since it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from mindspore import Tensor
from mindspore.train import EarlyStopping, ReduceLROnPlateau

__all__ = ["CallbackCounters"]

COUNTER_ATTRIBUTES = ("best", "wait", "cooldown_counter", "stopped_epoch")
"""Numeric attributes of `EarlyStopping` and `ReduceLROnPlateau` that change between epochs."""


class CallbackCounters:
    """The counters of a run's `EarlyStopping` and `ReduceLROnPlateau` callbacks."""

    def __init__(self, callbacks: Iterable[Any] = ()) -> None:
        found = [one for one in callbacks if isinstance(one, (EarlyStopping, ReduceLROnPlateau))]
        self._callbacks = {f"{type(one).__name__}.{number}": one for number, one in enumerate(found)}

    def state(self) -> dict[str, object]:
        """Return the counters as plain data."""
        return {
            name: {key: _plain(getattr(callback, key)) for key in COUNTER_ATTRIBUTES if hasattr(callback, key)}
            for name, callback in self._callbacks.items()
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        """Restore the counters. Callbacks that were added or removed since the checkpoint are skipped."""
        for name in self._callbacks.keys() & saved.keys():
            for key, value in saved[name].items():
                setattr(self._callbacks[name], key, value)


def _plain(value: Any) -> object:
    if isinstance(value, Tensor):
        return value.asnumpy().copy()
    return value if type(value) in (int, float) else np.array(value)
