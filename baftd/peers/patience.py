"""Detect idle and slow transfers. The caller passes in the time."""

from __future__ import annotations

from dataclasses import dataclass

__all__ = ["Patience", "Watch"]


@dataclass(frozen=True)
class Patience:
    """A transfer fails after `idle` seconds without data, or below `rate` bytes per second over `window` seconds."""

    silent: float = 15.0
    slow: float = 30.0
    rate: float = 1e6


class Watch:
    """Checks that a transfer keeps making enough progress."""

    def __init__(self, patience: Patience, now: float) -> None:
        self._patience = patience
        self._heard = now
        self._since = now
        self._moved = 0

    def moved(self, nbytes: int, now: float) -> None:
        """Record transferred bytes. A count of zero still resets the idle timer."""
        self._heard = now
        self._moved += nbytes

    def paused(self, seconds: float) -> None:
        """Exclude time during which this side throttled the transfer."""
        self._heard += seconds
        self._since += seconds

    def problem(self, now: float) -> str:
        """Return the failure as a phrase that follows the peer's name, or an empty string if there is none."""
        timeouts = self._patience
        if now - self._heard >= timeouts.silent:
            return f"made no progress for {now - self._heard:.0f} s"
        elapsed = now - self._since
        if elapsed < timeouts.slow:
            return ""
        moved, self._moved, self._since = self._moved, 0, now
        if moved >= timeouts.rate * elapsed:
            return ""
        return f"transferred {moved / elapsed / 1e6:.2f} MB/s, below the minimum of {timeouts.rate / 1e6:g} MB/s"
