"""Whether a job's steps become complete in memory at all. Pure.

One rank whose node has no room for its slots is enough to keep every step from it, and only that node can say so: all
others save what they have, step after step.
"""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId

__all__ = ["Incomplete", "IncompleteSteps"]

FEW = 3
"""Fewer steps in a row are nothing to speak of: a rank that is slow once misses one or two."""
LATE = 60.0
"""Seconds after which somebody must look."""


@dataclass(frozen=True)
class Incomplete:
    """So many steps in a row were not complete, for so many seconds. `why`: of the last one. `late`: somebody must
    look."""

    steps: int
    seconds: float
    why: str
    late: bool


class IncompleteSteps:
    """Counts them, from what the coordinator says of each step. `now`: monotonic seconds."""

    def __init__(self) -> None:
        self._epoch = self._steps = 0
        self._since = self._until = 0.0
        self._why = ""

    def dead(self, checkpoint: CheckpointId, why: str, now: float) -> None:
        """The step will never be complete."""
        if checkpoint.epoch != self._epoch or not self._steps:
            self._epoch, self._steps, self._since = checkpoint.epoch, 0, now
        self._steps += 1
        self._until = now
        self._why = f"step {checkpoint.step}, {why}"

    def committed(self) -> None:
        """A step is complete."""
        self._steps = 0

    def look(self, epoch: int) -> Incomplete | None:
        """Of the running start, up to its newest step: it may be over. None: there are but a few, or none."""
        if self._steps < FEW or epoch != self._epoch:
            return None
        seconds = self._until - self._since
        return Incomplete(self._steps, seconds, self._why, seconds >= LATE)
