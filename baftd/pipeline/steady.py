"""Hysteresis for planner decisions.

A level gets worse immediately but improves only after a delay. The delay doubles each time an improvement is undone.
"""

from __future__ import annotations

__all__ = ["MOST_PATIENCE", "PATIENCE", "Steady"]

PATIENCE = 32
"""Initial number of steps for which a level is held before a better one is tried."""
MOST_PATIENCE = 4096
RELAPSE = 8
"""An improvement counts as undone if the level rises again within this multiple of the delay."""


class Steady:
    """A level that rises immediately and falls only after a delay. Higher is worse."""

    def __init__(self, level: int) -> None:
        self.level = level
        self._since = 0
        self._patience = PATIENCE
        self._fell = -MOST_PATIENCE

    def wait(self, step: int) -> bool:
        """Return True if it is too early to lower the level."""
        return step - self._since < self._patience

    def to(self, level: int, step: int) -> None:
        """Set the level from `step` on."""
        if level == self.level:
            return
        if level > self.level and step - self._fell < RELAPSE * self._patience:
            self._patience = min(MOST_PATIENCE, 2 * self._patience)  # The last improvement did not last.
            self._fell = -RELAPSE * MOST_PATIENCE  # Count consecutive rises as one relapse.
        if level < self.level:
            self._fell = step
        self.level, self._since = level, step
