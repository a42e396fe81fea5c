"""Record why a job's steps fail to commit in memory, and detect when that lasts.

One rank whose node has no space for its slots prevents every commit. Only that node sees the cause, while all others
keep saving their shards.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

from baftd.checkpoint.model.ids import CheckpointId

__all__ = ["CommitStall", "CommitStallTracker", "StepFailure"]

MIN_STALLED_STEPS = 3
"""Shorter runs of aborted steps are ignored, because a briefly slow rank misses one or two."""
ALERT_SECONDS = 60.0
"""A stall of this many seconds needs attention."""
_RECENT_STEPS = 64
"""The number of aborted steps that are remembered, because each can be reported by several ranks and out of order."""


@dataclass(frozen=True)
class CommitStall:
    """A run of consecutive aborted steps. `why` describes the last one, and `late` is True if it needs attention."""

    steps: int
    seconds: float
    why: str
    late: bool


class StepFailure(NamedTuple):
    """A step that will never be committed."""

    step: int
    reason: str


class CommitStallTracker:
    """Keeps the failed steps of the newest attempt. `now` is monotonic time in seconds."""

    def __init__(self) -> None:
        self._begin(0)

    def _begin(self, epoch: int) -> None:
        self._epoch, self._steps, self._committed = epoch, 0, 0
        self._since = self._until = 0.0
        self._counted: deque[int] = deque(maxlen=_RECENT_STEPS)
        self._aborted: StepFailure | None = None
        self._refused: StepFailure | None = None
        self._fault: StepFailure | None = None

    def _enter(self, epoch: int) -> bool:
        if epoch > self._epoch:
            self._begin(epoch)
        return epoch == self._epoch

    def on_aborted(self, checkpoint: CheckpointId, reason: str, now: float, *, is_fault: bool = False) -> None:
        """Count an aborted step once. The reason of a fault outranks routine ones, such as a busy slot."""
        if not self._enter(checkpoint.epoch):
            return
        failure = StepFailure(checkpoint.step, reason[:4000])
        if is_fault and (self._fault is None or failure.step >= self._fault.step):
            self._fault = failure
        newest = self._aborted.step if self._aborted is not None else -1
        if failure.step > min(newest, self._committed) and failure.step not in self._counted:
            self._since, self._until = self._since if self._steps else now, now
            self._counted.append(failure.step)
            self._steps += 1
        if failure.step > newest or (is_fault and failure.step == newest):
            self._aborted = failure

    def on_refused(self, checkpoint: CheckpointId, reason: str, now: float) -> None:
        """Count a step whose sealed snapshot was refused or quarantined. No trainer knows of that by itself."""
        self.on_aborted(checkpoint, reason, now, is_fault=True)
        if checkpoint.epoch == self._epoch and (self._refused is None or checkpoint.step >= self._refused.step):
            self._refused = StepFailure(checkpoint.step, reason[:4000])

    def on_committed(self, checkpoint: CheckpointId) -> None:
        """Reset the count because a step has committed."""
        if self._enter(checkpoint.epoch):
            self._steps, self._committed = 0, checkpoint.step

    def newest(self, epoch: int) -> tuple[StepFailure | None, StepFailure | None]:
        """Return the newest aborted and the newest refused step of `epoch`, even if a commit has followed."""
        return (self._aborted, self._refused) if epoch == self._epoch else (None, None)

    def current(self, epoch: int) -> CommitStall | None:
        """Return the stall of `epoch`, if enough steps were aborted. Before its first commit, one fault is enough.

        The duration ends at the last aborted step, because the attempt may have ended since. A refused step is no
        stall, but a problem of its own.
        """
        fault = self._fault if self._fault is not None and self._fault.step > self._committed else None
        enough = 1 if fault and not self._committed else MIN_STALLED_STEPS
        if epoch != self._epoch or self._steps < enough or (cause := fault or self._aborted) is None:
            return None
        if cause == self._refused:
            return None
        seconds = self._until - self._since
        return CommitStall(self._steps, seconds, f"step {cause.step}, {cause.reason}", seconds >= ALERT_SECONDS)
