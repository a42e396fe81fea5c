"""The step boundaries that a rank has passed. Each can be any number of steps after the one before. No I/O."""

from __future__ import annotations

from collections import deque

__all__ = ["Boundaries"]

KEPT = 256
"""Number of boundaries for which a schedule that arrives late is evaluated exactly."""


class Boundaries:
    """The latest boundaries of a run. The step that it resumed from counts as the first."""

    def __init__(self, resumed_step: int = 0) -> None:
        self.recent = deque([resumed_step], maxlen=KEPT)
        """The steps of the boundaries, oldest first."""
        self.count = 0
        """Number of boundaries since the run resumed."""
        self.max_stride = 1
        """The most steps by which one of them has advanced."""

    def add(self, step: int) -> None:
        """Record the boundary of `step`. A forced snapshot repeats the latest one, which changes nothing."""
        if step > self.recent[-1]:
            self.max_stride = max(self.max_stride, step - self.recent[-1])
            self.recent.append(step)
            self.count += 1

    def before(self, step: int) -> int:
        """Return the boundary that precedes `step`. For a future step, that is the latest one."""
        for boundary in reversed(self.recent):
            if boundary < step:
                return boundary
        return step - 1
