"""Measure the rate at which a node writes a job's shards. This module does no I/O."""

from __future__ import annotations

from baftd.checkpoint.model.ids import CheckpointId

MAX_THROTTLED = 0.1
"""The fraction of its time that a write may have slept in the throttle, and still measure the storage."""


class WriteMeter:
    """Times each checkpoint from the start of its first local shard to the end of the last."""

    def __init__(self) -> None:
        self.rate: float | None = None
        """Bytes per second of the newest complete write that was not throttled."""
        self.is_store_busy = False
        """Whether an object store has asked the newest complete write, or a later one, to slow down."""
        self._was_refused = False
        self._checkpoint: CheckpointId | None = None
        self._began = self._throttled = 0.0
        self._nbytes = self._unfinished = 0

    def begin(self, checkpoint: CheckpointId, now: float) -> None:
        """Start timing a checkpoint, and forget an unfinished one."""
        self._checkpoint, self._began = checkpoint, now
        self._throttled = self._nbytes = self._unfinished = 0
        self._was_refused = False

    def add_shard(self, nbytes: int) -> None:
        """Count a shard of that checkpoint."""
        self._nbytes += nbytes
        self._unfinished += 1

    def on_refused(self) -> None:
        """Record that an object store has answered with a request to slow down."""
        self.is_store_busy = self._was_refused = True

    def on_written(self, checkpoint: CheckpointId, throttled: float, accepted_at: float) -> None:
        """Complete a shard that slept for `throttled` seconds. `accepted_at` is when the tier last accepted data."""
        if checkpoint != self._checkpoint:
            return
        self._unfinished -= 1
        if not self._unfinished:
            self.is_store_busy = self._was_refused
        self._throttled = max(self._throttled, throttled)
        seconds = accepted_at - self._began  # negative if the shards were already stored
        if not self._unfinished and self._throttled < MAX_THROTTLED * seconds:
            self.rate = self._nbytes / seconds
