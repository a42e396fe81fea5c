"""Count the overflows of a dynamic loss scaler that runs in compiled code, from readings of its state. Does no I/O."""

from __future__ import annotations

from math import nan

from baftd.checkpoint.model.overflows import OverflowTracker

__all__ = ["OverflowTracker", "ScaleReadings"]


class ScaleReadings:
    """Follows a scale and its count of finite steps, which an overflow resets. Readings may be many steps apart.

    Once the scale is at its minimum, an overflow changes nothing. Attempts are then assumed to continue at their
    earlier pace, which is slower than the steps if the loop accumulates gradients.
    """

    def __init__(self, minimum: float) -> None:
        self._minimum = minimum
        self._state: tuple[float, int] | None = None
        self._counted_until = 0
        self._steps_per_attempt = 0
        """0 while it is unknown."""

    def record_update(self, step: int) -> None:
        """Record an update at `step` in place of a reading."""
        self._state, self._counted_until = (nan, 0), step

    def count_overflows(self, step: int, scale: float, finite_steps: int, *, is_overflowing: bool) -> int:
        """Return how many overflows are known to have followed both the last reading and the last update."""
        previous, self._state = self._state, (scale, finite_steps)
        elapsed = step - self._counted_until
        if previous == self._state:
            if finite_steps or scale > self._minimum or not is_overflowing:
                return 0
            attempts, remainder = divmod(elapsed, self._steps_per_attempt or 1)
            self._counted_until = step - remainder
            return attempts
        self._counted_until = step
        if previous is None:
            return 0
        if scale == previous[0] and finite_steps > previous[1]:
            self._steps_per_attempt = max(1, elapsed // (finite_steps - previous[1]))
        elif not finite_steps:
            self._steps_per_attempt = min(elapsed, self._steps_per_attempt or elapsed)
        return int(finite_steps == 0)
