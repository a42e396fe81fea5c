"""Gating and copy statistics for the Python engine: window budgets, rate limits and timed windows.

`csrc/_windows.c` is the native equivalent, and `CopyEngine` defines the contract. These classes have no locks and rely
on the engine's.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from baft_client.engine.base import MAX_SPANS, NO_LIMIT
from baftd.memory.control import Gate
from baftd.scheduling.events import Event, EventKind, pack_event

__all__ = ["BLOCK", "BlockGrant", "CopyGate", "SpanLog"]

BLOCK = 256 << 10
"""Bytes copied between checks of the window or rate limit."""
_OPEN_BLOCK = 1 << 20
"""Block size while the gate is fully open. It is larger because each check can wait 5 ms for the GIL."""
_MIN_BLOCK = 4096
"""Granularity of the last block within a budget."""
_MAX_SPAN_GAP = 5_000_000
"""Maximum gap between two blocks of one span, in ns."""
_MAX_PACED_SPAN = 20_000_000
"""Maximum length of a span of rate-limited copying, in ns."""


class BlockGrant(NamedTuple):
    """Permission to copy one block."""

    kind: EventKind
    window: int
    """The window number, or -2 - index for a timed window, or -1 outside windows."""
    serial: int
    """Distinguishes windows that have the same number."""
    nbytes: int
    pace: int
    """Rate limit in bytes per second. 0 means unlimited."""


class CopyGate:
    """Decides whether a block may be copied now, and which window it counts against."""

    def __init__(self) -> None:
        self.mode = Gate.CLOSED
        self.pace = 0
        """Rate limit after `open` in bytes per second, set only by tests. 0 means unlimited."""
        self.wake = 0
        """When to retry after a denial, in CLOCK_MONOTONIC ns. 0 means after the next state change."""
        self.copied = {EventKind.COPY_INSIDE: 0, EventKind.COPY_OUTSIDE: 0, EventKind.COPY_FENCE: 0}
        self._outside = 0
        self._budget = self._spent = 0
        self._serial = self._first = 0
        self._timed: npt.NDArray[np.uint64] | None = None
        self._timed_at = self._timed_spent = self._lists = 0

    def arm(self) -> None:
        """Start a new copy and restart the window numbering."""
        self._timed = None
        self._first = self._serial
        self.copied = dict.fromkeys(self.copied, 0)

    def open_window(self, budget: int) -> None:
        """Open a window of `budget` bytes."""
        self.mode, self._budget, self._spent = Gate.WINDOW, budget, 0
        self._serial += 1

    def close_window(self, outside: int) -> None:
        """Close the window and continue at `outside` bytes per second."""
        self._outside = outside
        self.mode = Gate.OUTSIDE if outside else Gate.CLOSED

    def set_timed(self, rows: npt.NDArray[np.uint64]) -> None:
        """Replace the timed windows."""
        self._timed = rows
        self._timed_at = self._timed_spent = 0
        self._lists += 1

    def reset(self) -> None:
        """Close the gate and clear the timed windows."""
        self._timed = None
        self.mode = Gate.CLOSED

    @property
    def idle(self) -> bool:
        """Whether nothing may be copied until the gate changes."""
        return self.mode == Gate.CLOSED and self._timed is None

    def next_block(self, now: int, want: int) -> BlockGrant | None:
        """Grant a block of up to `want` bytes at time `now`. If none is allowed, set `wake` and return None."""
        self.wake = 0
        if self.mode == Gate.WINDOW:
            n = _fit_to_budget(self._budget, self._spent, min(want, BLOCK))
            if n:
                return BlockGrant(EventKind.COPY_INSIDE, self._serial - self._first - 1, self._serial, n, 0)
        timed = self._next_timed_block(now, min(want, BLOCK))
        if timed is not None:
            return timed
        if self.mode == Gate.OPEN:
            return BlockGrant(EventKind.COPY_OUTSIDE, -1, 0, min(want, BLOCK if self.pace else _OPEN_BLOCK), self.pace)
        # Frequent zero-budget windows must not starve the rate-limited copy between windows.
        between_windows = self.mode == Gate.OUTSIDE or (self.mode == Gate.WINDOW and not self._budget)
        if between_windows and self._outside:
            return BlockGrant(EventKind.COPY_OUTSIDE, -1, 0, min(want, BLOCK), self._outside)
        return None

    def _next_timed_block(self, now: int, want: int) -> BlockGrant | None:
        rows = self._timed
        if rows is None:
            return None
        while self._timed_at < len(rows):
            begin, end, budget = (int(value) for value in rows[self._timed_at])
            if now < begin:
                self.wake = begin
                return None
            n = _fit_to_budget(budget, self._timed_spent, want) if now < end else 0
            if n:
                return BlockGrant(EventKind.COPY_INSIDE, -2 - self._timed_at, self._lists, n, 0)
            self._timed_at += 1
            self._timed_spent = 0
        return None

    def spend(self, grant: BlockGrant) -> None:
        """Count the block of `grant` against its window."""
        if grant.kind == EventKind.COPY_INSIDE:
            if grant.window < -1:
                self._timed_spent += grant.nbytes
            else:
                self._spent += grant.nbytes


def _fit_to_budget(budget: int, spent: int, want: int) -> int:
    """Return how many of `want` bytes fit in the rest of a budget."""
    left = max(0, budget - spent)
    return want if budget == NO_LIMIT or want <= left else left // _MIN_BLOCK * _MIN_BLOCK


class SpanLog:
    """Records when blocks were copied, merging consecutive blocks of one window into a span."""

    def __init__(self) -> None:
        self.lost = 0
        self._events: deque[Event] = deque()
        self._key = (0, 0)

    def add(self, grant: BlockGrant, copy: int, begin: int, end: int) -> None:
        """Record that a block of copy number `copy` was copied from `begin` to `end`."""
        key = (grant.serial, copy)
        last = self._events[-1] if self._events else None
        if (
            last is not None
            and (last.kind, last.micro, self._key) == (grant.kind, grant.window, key)
            and begin - last.end <= _MAX_SPAN_GAP
            and not (grant.pace and end - last.begin > _MAX_PACED_SPAN)
        ):
            self._events[-1] = last._replace(end=end, amount=last.amount + grant.nbytes)
        elif len(self._events) < MAX_SPANS:
            self._events.append(Event(grant.kind, -1, grant.window, begin, end, grant.nbytes))
            self._key = key
        else:
            self.lost += 1

    def take(self) -> bytes:
        """Remove all spans and return them as packed records."""
        events, self._events = self._events, deque()
        return b"".join(map(pack_event, events))
