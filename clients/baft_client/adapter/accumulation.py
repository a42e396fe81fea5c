"""Distinguish gradient accumulation from a loop that will never reach a state that can be saved."""

from __future__ import annotations

from collections.abc import Callable, Iterable

__all__ = ["AccumulationTracker"]

UPDATE_TIMEOUT = 600.0
"""Seconds for which a loop may skip snapshots while it waits for one optimizer update."""


class AccumulationTracker:
    """Track how many steps lie between optimizer updates."""

    def __init__(self) -> None:
        self._steps = 0
        """Steps since the last update."""
        self._longest = 0
        """Most steps between two updates; 0 before the first update."""
        self._skips = 0
        self._waiting_since: float | None = None
        self._versions: list[tuple[int, ...]] | None = None

    def record_step(self, *, updated: bool) -> None:
        """Record a step, and whether an attached optimizer ran in it."""
        self._steps += 1
        if updated:
            self._longest = max(self._longest, self._steps)
            self._steps, self._waiting_since = 0, None

    def record_snapshot(self) -> None:
        """Record that a due snapshot found the state complete."""
        self._skips, self._waiting_since = 0, None

    def explains_skip(self, versions: Callable[[], Iterable[tuple[int, ...]]], now: float) -> bool:
        """Record a due snapshot that found the state incomplete, and return whether accumulation explains it.

        Args:
            versions: reads the version counters of the parameters.
            now: monotonic seconds.
        """
        self._skips += 1
        if self._waiting_since is None:
            self._waiting_since = now
        if not self._steps or now - self._waiting_since > UPDATE_TIMEOUT:
            return False
        if not self._longest:
            # Parameters that change before the first update are trained by an optimizer that is not attached.
            before, self._versions = self._versions, list(versions())
            return before is None or before == self._versions
        # With N steps per update, a fixed interval meets an update within N snapshots or never. The factor allows for
        # an automatic interval, which changes and leaves out some snapshots.
        return self._skips <= 4 * max(self._longest, self._steps)
