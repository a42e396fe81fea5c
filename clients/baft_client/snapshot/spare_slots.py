"""The decision to ask for more slots because the host runs ahead of its device. No I/O.

A host that is a whole step ahead starts a snapshot before the device has copied the previous one, so the usual slots
are not committed and freed in time. Most jobs never do, and slots are large, so spares are requested on demand.
"""

from __future__ import annotations

from baftd.wire.messages.training import MAX_SPARE_SLOTS

__all__ = ["SpareSlots"]

MISS_WINDOW = 32
"""A spare is requested at the second miss within this many scheduled snapshots."""


class SpareSlots:
    """Counts the snapshots that found no slot while a device copy was in flight."""

    def __init__(self) -> None:
        self.count = 0
        """Number of spare slots to request."""
        self._last_miss: tuple[int, int] | None = None

    def record_miss(self, number: int, committed: int) -> bool:
        """Record a miss of the snapshot with this index in the schedule. Return True if `count` has grown.

        `committed` is the newest committed step. More slots do not help while nothing is committed.
        """
        last, self._last_miss = self._last_miss, (number, committed)
        if last is None or abs(number - last[0]) > MISS_WINDOW or committed == last[1] or self.count == MAX_SPARE_SLOTS:
            return False
        self.count, self._last_miss = self.count + 1, None
        return True
