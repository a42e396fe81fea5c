"""Report the updates that `optax.apply_if_finite` or Flax's `DynamicScale` skip, from their leaves in the state."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Any

import jax
import numpy as np

from baft_client.adapter.overflows import OverflowTracker, ScaleReadings

__all__ = ["OverflowWatch"]

_GUARD, _SCALE = "ApplyIfFiniteState", "DynamicScale"


class OverflowWatch:
    """Tells `tracker` what has happened between two readings of the state."""

    def __init__(self, tracker: OverflowTracker) -> None:
        self._tracker = tracker
        self._has_none = False
        self._step: int | None = None
        """The step of the last reading."""
        self._counts = (0, 0)
        """The guard's consecutive and total overflows at that reading."""
        self._scale: tuple[float, int] = (inf, 0)
        self._readings: ScaleReadings | None = None

    def read(self, step: int, state: object) -> None:
        """Read a state that has been computed. If it has no scaler, neither are later ones searched."""
        if self._has_none:
            return
        nodes = {type(node).__name__: node for node in _find_nodes(state)}
        if _SCALE in nodes:
            self._read_scale(step, nodes[_SCALE])
        elif _GUARD in nodes:
            self._read_guard(step, nodes[_GUARD])
        self._has_none, self._step = not nodes, step

    def _read_guard(self, step: int, guard: Any) -> None:
        consecutive, total = int(_number(guard.notfinite_count)), int(_number(guard.total_notfinite))
        earlier, earlier_total = self._counts
        self._counts = (consecutive, total)
        is_same_run = self._step is None or consecutive - earlier == total - earlier_total
        if not (consecutive and is_same_run and self._tracker.is_overflowing):
            self._tracker.record_update(max(0, step - consecutive))
            earlier = 0
        elif self._step is None:  # the tracker has counted the overflows before the restart
            earlier = consecutive - 1
        if consecutive > earlier:
            self._tracker.record_overflow(inf, consecutive - earlier)

    def _read_scale(self, step: int, node: Any) -> None:
        tracker = self._tracker
        if self._readings is None:
            self._readings = ScaleReadings(inf if node.backoff_factor >= 1 else node.minimum_scale or 0.0)
        previous, self._scale = self._scale, (_number(node.scale), int(_number(node.fin_steps)))
        scale, finite_steps = self._scale
        overflows = self._readings.count_overflows(step, scale, finite_steps, is_overflowing=tracker.is_overflowing)
        first_step = step if self._step is None else self._step + 1
        if scale > previous[0] or (finite_steps and self._scale != previous):
            tracker.record_update(first_step)
        elif overflows:
            if first_step < step and not tracker.is_overflowing:  # the steps in between may have had updates
                tracker.record_update(first_step)
            tracker.record_overflow(scale, overflows)


def _find_nodes(state: object) -> Iterator[Any]:
    def is_scaler(node: object) -> bool:
        return type(node).__name__ in (_GUARD, _SCALE)

    return filter(is_scaler, jax.tree_util.tree_leaves(state, is_leaf=is_scaler))


def _number(leaf: Any) -> float:
    """Return this process's replica of a scalar, which `pmap` may have given a leading axis."""
    return float(np.asarray(leaf.addressable_data(0) if isinstance(leaf, jax.Array) else leaf).flat[0])
