"""Backoff that keeps ranks snapshotting the same steps when steps are faster than the daemon's slot grants.

A step is useful only if every rank snapshots it. If grants arrive late, each rank catches different steps, and with
many ranks no step is ever complete. A rank that misses slots while nothing is committed therefore takes only every
second step, then every fourth, and so on. The intervals are powers of two, so the steps of the slowest rank are common
to all ranks, and all have a slot by then. The steps in between are not reported, because one message per step would
keep the daemon overloaded. This module does no I/O and reads no clock.
"""

from __future__ import annotations

from baftd.checkpoint.model.cadence import crosses

__all__ = ["MAX_INTERVAL", "SlotBackoff"]

MAX_INTERVAL = 1.0
"""Maximum backoff interval in seconds. A longer wait for a slot has some other cause."""
MISSES_TO_BACK_OFF = 3
"""Number of missed slots without a commit after which the interval doubles."""
COMMITS_TO_RECOVER = 4
"""Number of commits without a miss after which the interval halves."""


class SlotBackoff:
    """The backoff state of one rank. Only steps in the job's snapshot schedule are counted."""

    def __init__(self, ranks: int) -> None:
        """Initialize for a job with `ranks` ranks. A single rank never backs off."""
        self._single_rank = ranks == 1
        self.every = 1
        """Current interval in scheduled steps. Always a power of two."""
        self._missed = self._commits = self._committed = 0
        self._last: float | None = None
        self._step_time = 0.0
        self._stride = 1
        """Scheduled steps that the latest boundary crossed."""

    def should_snapshot(self, number: int, committed: int, now: float, previous: int | None = None) -> bool:
        """Return whether to snapshot this step.

        Args:
            number: Index of the step within the snapshot schedule.
            committed: The newest step known to be committed.
            now: Monotonic seconds.
            previous: `number` of the boundary before this one. By default it is one less.
        """
        self._stride = 1 if previous is None else max(1, number - previous)
        if self._last is not None:
            gap = (now - self._last) / self._stride
            self._step_time = self._step_time + (gap - self._step_time) / 8 if self._step_time else gap
        self._last = now
        if self.every > 1 and self.every * self._step_time > 2 * MAX_INTERVAL:  # the schedule has become sparser
            self.every //= 2
        if committed != self._committed:
            self._committed, self._missed, self._commits = committed, 0, self._commits + 1
            if self._commits >= COMMITS_TO_RECOVER and self.every > 1:
                self.every, self._commits = self.every // 2, 0
        return crosses(number - self._stride, number, self.every)

    def record_miss(self) -> None:
        """Record that a snapshot was due but no slot was available."""
        self._commits, self._missed = 0, self._missed + 1
        longer = 1 << max(self.every, self._stride).bit_length()  # an interval within the stride would skip nothing
        if self._missed >= MISSES_TO_BACK_OFF and not self._single_rank and longer * self._step_time <= MAX_INTERVAL:
            self.every, self._missed = longer, 0
