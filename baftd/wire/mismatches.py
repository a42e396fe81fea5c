"""Remember recent protocol mismatches, so that `baftd status` can show them after the client has given up."""

from __future__ import annotations

from collections.abc import Callable

__all__ = ["MismatchLog"]

RETENTION = 120.0
"""Seconds for which a mismatch is shown after its last occurrence."""
MAX_ENTRIES = 8


class MismatchLog:
    """The distinct mismatches of the last `RETENTION` seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._seen_at: dict[str, float] = {}

    def record(self, description: str) -> None:
        """Add or refresh a mismatch, dropping the oldest one if there are too many."""
        self._seen_at.pop(description, None)
        self._seen_at[description] = self._clock()
        if len(self._seen_at) > MAX_ENTRIES:
            del self._seen_at[next(iter(self._seen_at))]

    def recent(self) -> list[str]:
        """Return the mismatches, oldest first."""
        return [text for text, seen_at in self._seen_at.items() if self._clock() - seen_at < RETENTION]
