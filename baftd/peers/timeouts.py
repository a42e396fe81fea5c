"""Detect idle and slow transfers. The caller passes in the time."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["ProgressMonitor", "TransferTimeouts"]


@dataclass(frozen=True)
class TransferTimeouts:
    """A transfer fails after `idle` seconds without data, or below `rate` bytes per second over `window` seconds.

    Transfers that share a node's link also share the minimum rate.
    """

    idle: float = 15.0
    window: float = 30.0
    rate: float = 1e6


class ProgressMonitor:
    """Checks that a transfer keeps making enough progress."""

    def __init__(self, timeouts: TransferTimeouts, now: float) -> None:
        self._timeouts = timeouts
        self._last_progress = now
        self._window_start = now
        self._moved = 0
        self._transfers = 1

    def record_progress(self, nbytes: int, now: float) -> None:
        """Record transferred bytes. A count of zero still resets the idle timer."""
        self._last_progress = now
        self._moved += nbytes

    def paused(self, seconds: float) -> None:
        """Exclude time during which this side throttled the transfer."""
        self._last_progress += seconds
        self._window_start += seconds

    def problem(self, now: float, transfers: int = 1) -> str:
        """Return the failure as a phrase that follows the peer's name, or an empty string if there is none.

        `transfers` is the number of transfers on the link, including this one.
        """
        self._transfers = max(self._transfers, transfers)
        timeouts = self._timeouts
        if now - self._last_progress >= timeouts.idle:
            return f"made no progress for {now - self._last_progress:.0f} s"
        elapsed = now - self._window_start
        if elapsed < timeouts.window:
            return ""
        moved, self._moved, self._window_start = self._moved, 0, now
        minimum, self._transfers = timeouts.rate / self._transfers, 1
        if moved >= minimum * elapsed:
            return ""
        return f"transferred {moved / elapsed / 1e6:.2f} MB/s, below the minimum of {minimum / 1e6:g} MB/s"
