"""Detect a job whose steps repeatedly fail to commit in memory.

One rank whose node has no space for its slots prevents every commit. Only that node sees the cause, while all others
keep saving their shards.
"""

from __future__ import annotations

from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId

__all__ = ["CommitStall", "CommitStallTracker"]

MIN_STALLED_STEPS = 3
"""Shorter runs of aborted steps are ignored, because a briefly slow rank misses one or two."""
ALERT_SECONDS = 60.0
"""A stall of this many seconds needs attention."""


@dataclass(frozen=True)
class CommitStall:
    """A run of consecutive aborted steps. `why` describes the last one, and `late` is True if it needs attention."""

    steps: int
    seconds: float
    why: str
    late: bool


class CommitStallTracker:
    """Counts consecutive aborted steps from coordinator events. `now` is monotonic time in seconds."""

    def __init__(self) -> None:
        self._epoch = self._steps = 0
        self._since = self._until = 0.0
        self._reason = ""

    def on_aborted(self, checkpoint: CheckpointId, reason: str, now: float) -> None:
        """Count an aborted step."""
        if checkpoint.epoch != self._epoch or not self._steps:
            self._epoch, self._steps, self._since = checkpoint.epoch, 0, now
        self._steps += 1
        self._until = now
        self._reason = f"step {checkpoint.step}, {reason}"

    def on_committed(self) -> None:
        """Reset the count because a step has committed."""
        self._steps = 0

    def current(self, epoch: int) -> CommitStall | None:
        """Return the stall of `epoch`, or None if too few steps were aborted.

        The duration ends at the last aborted step, because the attempt may have ended since.
        """
        if self._steps < MIN_STALLED_STEPS or epoch != self._epoch:
            return None
        seconds = self._until - self._since
        return CommitStall(self._steps, seconds, self._reason, seconds >= ALERT_SECONDS)
