"""When a durable write stops waiting for a throttled object store. There is no I/O here."""

from __future__ import annotations

from math import inf

BLOCKING_TIMEOUT = 30.0
"""Seconds without progress after which a periodic write gives up, if the job cannot take snapshots meanwhile."""
REPORT_LIFETIME = 5.0
"""Seconds after a write's last report for which the store still counts as throttled."""


class StoreWait:
    """Collects the reports of one job's throttled writes on this node."""

    def __init__(self) -> None:
        self._reported_at = -inf
        self._progress_at = -inf
        self._written = 0

    def on_throttled(self, now: float, waited: float, written: int) -> None:
        """Record that a write has `waited` for so many seconds, and that all of them have `written` so many bytes."""
        if written != self._written and self.is_throttled(now):  # Another shard is advancing.
            self._progress_at = now
        self._progress_at = max(self._progress_at, now - waited)
        self._reported_at = now
        self._written = written

    def is_throttled(self, now: float) -> bool:
        """Return True if a write is waiting for the store."""
        return now - self._reported_at < REPORT_LIFETIME

    def stalled_seconds(self, now: float) -> float:
        """Return for how long throttling has kept all writes from advancing."""
        return now - self._progress_at if self.is_throttled(now) else 0.0

    def should_give_up(self, now: float, *, is_periodic: bool, blocks_snapshots: bool) -> bool:
        """Return True if the job is better protected without the write. Otherwise the tier's own limit applies."""
        return is_periodic and blocks_snapshots and self.stalled_seconds(now) >= BLOCKING_TIMEOUT
