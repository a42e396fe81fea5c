"""Decide whether a loss scaler's overflows are a divergence. Does no I/O.

A scaler skips the updates whose gradients overflow, so the weights of a diverged job stay finite. Adapters tell an
`OverflowTracker` the outcome of each attempted update. Steps that attempt none, because they accumulate gradients or
skip a batch, count for nothing. The trainer sends the tracker's report to the daemon, which acts on it.

The report also carries the verdict of a framework's health monitor. Like an overflow, that condemns finite steps in
retrospect, so the daemon keeps a checkpoint from before them in the same way.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import inf
from typing import Annotated, Any

from msgspec import Meta, Struct

MAX_UNEXPLAINED = 25
"""Overflows in a row, with no lower scale left to try, that are a divergence. Fewer can be a few bad batches."""
MIN_SCALE = 2.0**-24
"""The smallest positive float16. Gradients that overflow at a lower scale are not merely large."""

_Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class OverflowReport(Struct, frozen=True, omit_defaults=True):
    """What one rank's loss scaler has done lately."""

    version: _Count
    """Orders the reports of one process."""
    last_update: _Count
    """The step of the last applied update, or a lower bound. Only a later update shows that it did no harm."""
    overflows: _Count = 0
    """The updates that were skipped since then."""
    is_divergence: bool = False
    first_unchecked: _Count = 0
    """The first step that a health monitor has not vouched for, or 0 without a verdict."""
    is_unhealthy: bool = False
    """The monitor's last verdict, which covers the steps from `first_unchecked` on."""


class OverflowTracker:
    """Follows one rank's attempted updates. Any thread may read `report`, which is None until a scaler is seen."""

    def __init__(self) -> None:
        self.report: OverflowReport | None = None
        self._last_update = 0
        self._overflows = 0
        self._unexplained = 0
        """Overflows since the scale last reached a new low."""
        self._lowest_scale = inf
        self._first_unchecked = 0
        self._is_unhealthy = False

    @property
    def is_overflowing(self) -> bool:
        """True if the last attempted update was skipped."""
        return self._overflows > 0

    def record_update(self, step: int) -> None:
        """Record that an update was applied in `step`, or in a later one if the adapter cannot tell which."""
        self._last_update = step
        self._overflows = self._unexplained = 0
        self._lowest_scale = inf
        self._publish()

    def record_overflow(self, scale: float, count: int = 1) -> None:
        """Record `count` updates that were skipped, and the scale at or after the last. Without a scale, pass `inf`."""
        self._overflows += count
        if scale < self._lowest_scale:
            self._lowest_scale = scale
            self._unexplained = 1
        else:
            self._unexplained += count
        self._publish()

    def record_health(self, step: int, *, is_healthy: bool) -> None:
        """Record a health monitor's verdict on `step`. A bad one covers all steps since the last good one, if any."""
        self._is_unhealthy = not is_healthy
        if is_healthy:
            self._first_unchecked = step + 1
        elif not self._first_unchecked:
            self._first_unchecked = step
        self._publish()

    def state_dict(self) -> dict[str, object]:
        """Return what a checkpoint needs to continue a run of overflows."""
        return {
            "last_update": self._last_update,
            "overflows": self._overflows,
            "unexplained": self._unexplained,
            "lowest_scale": self._lowest_scale,
        }

    def resume(self, step: int, state: Mapping[str, Any] | None = None) -> None:
        """Continue from the checkpoint of `step`, with its `state_dict` if it was saved during a run of overflows."""
        self._last_update = step
        if state is not None:
            self._last_update = state["last_update"]
            self._overflows = state["overflows"]
            self._unexplained = state["unexplained"]
            self._lowest_scale = state["lowest_scale"]

    def _publish(self) -> None:
        unexplained = self._overflows if self._lowest_scale < MIN_SCALE else self._unexplained
        version = 0 if self.report is None else self.report.version + 1
        self.report = OverflowReport(
            version,
            self._last_update,
            self._overflows,
            is_divergence=unexplained >= MAX_UNEXPLAINED,
            first_unchecked=self._first_unchecked,
            is_unhealthy=self._is_unhealthy,
        )
