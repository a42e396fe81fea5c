"""Hysteresis for planner decisions.

A level gets worse immediately but improves only after a delay, and from then on as often as it can. The delay doubles
each time an improvement is undone.
"""

from __future__ import annotations

__all__ = ["MOST_PATIENCE", "PATIENCE", "Hysteresis"]

PATIENCE = 32
"""Initial number of steps for which a level is held before a better one is tried."""
MOST_PATIENCE = 4096
RELAPSE = 8
"""An improvement counts as undone if the level rises again within this multiple of the delay."""


class Hysteresis:
    """A level that rises immediately and falls only after a delay. Higher is worse."""

    def __init__(self, level: int, patience: int = PATIENCE) -> None:
        self.level = level
        self._since = 0
        self._delay = patience
        self._fell_at = -MOST_PATIENCE

    def wait(self, step: int) -> bool:
        """Return True if it is too early to lower the level."""
        return step - self._since < self._delay

    def to(self, level: int, step: int) -> None:
        """Set the level from `step` on."""
        if level == self.level:
            return
        if level > self.level and step - self._fell_at < RELAPSE * self._delay:
            self._delay = min(MOST_PATIENCE, 2 * self._delay)  # The last improvement did not last.
            self._fell_at = -RELAPSE * MOST_PATIENCE  # Count consecutive rises as one relapse.
        if level < self.level:
            self._fell_at = step
        else:
            self._since = step
        self.level = level
