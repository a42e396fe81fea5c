"""Throttling of background work, which spreads its bytes over part of the time until its deadline.

A digest or durable write at full speed briefly takes memory bandwidth and cores from training; spread out, it takes
little at any moment. The worker thread calls `ThrottledWork` before each part, sleeps until the part is due, and runs
at low priority. Throttling ends, and the thread gets the daemon's own priority, when the deadline is at risk at the
observed speed or when a caller waits for the result (`ThrottledWork.expedite`).

If other processes keep all cores busy, a low-priority thread may not run at all. So `expedite` raises the worker
threads itself, and the event loop checks the deadline (`ThrottledWork.check_deadline`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import TracebackType

from baftd.daemon.runtime.priority import Priorities, Thread

__all__ = ["AT_ONCE", "MOST_SPREAD", "Spread", "Work", "Yielding"]

SPREAD = 0.5
"""Fraction of the time until the deadline over which the bytes are spread."""
MOST_SPREAD = 60.0
"""Upper limit on the spreading time, because a shard's slot cannot be reused while it is being written."""
LATE = 1.5
"""Work is expedited when its estimated remaining time, multiplied by this factor, exceeds the time left."""
NEWER = 0.3
"""Weight of the latest part in the moving average of the time per byte."""
STARVED = 32e6
"""Bytes per second below which a transfer counts as starved and stops yielding the CPU."""
LOOK_EVERY = 5.0
"""Seconds between measurements of a transfer's rate."""
AT_ONCE = 4 << 20
"""Transfers and writes up to this size are not throttled. They cost about a millisecond of CPU, and auxiliary state of
this size is sent at every step.
"""
PART = 4 << 20
"""Smaller requests are accumulated to this many bytes before the throttle waits for them."""


class Spread:
    """Computes when each part of `total` bytes is due, at a constant rate from the start. The caller supplies the time.

    `within` is the number of seconds from `now` to the deadline. With None there is no deadline and no throttling.
    """

    def __init__(self, total: int, within: float | None, now: float) -> None:
        self._total = max(1, total)
        self._begun = now
        self._within = within
        self._seconds = min(SPREAD * within, MOST_SPREAD) if within is not None else 0.0
        self._booked = 0
        self._part = 0
        self._at = now
        self._cost: float | None = None
        """Moving average of the seconds per byte."""

    def book(self, nbytes: int, now: float) -> float:
        """Reserve the next part and return the seconds to wait before it (0 if it is due)."""
        self._cost = self._cost_at(now)
        due = self._begun + self._seconds * min(1.0, self._booked / self._total)
        wait = max(0.0, due - now)
        self._booked += nbytes
        self._part, self._at = nbytes, now + wait
        return wait

    def over(self, now: float) -> bool:
        """Return True if the deadline has passed."""
        return self._within is not None and now - self._begun > self._within

    def unwaited(self, seconds: float) -> None:
        """Record that the last wait ended `seconds` early."""
        self._at -= seconds

    def late(self, now: float) -> bool:
        """Return True if the remaining bytes may miss the deadline at the recent speed."""
        if self._within is None:
            return False
        left = self._begun + self._within - now
        cost = self._cost_at(now)
        if cost is None:
            return left < (1 - SPREAD) * self._within  # the work has not started
        return cost * max(0, self._total - self._booked) * LATE > left

    def _cost_at(self, now: float) -> float | None:
        """Return the seconds per byte, assuming that the last reserved part finishes at `now`."""
        if self._part <= 0:
            return self._cost
        cost = max(0.0, now - self._at) / self._part
        return cost if self._cost is None else NEWER * cost + (1 - NEWER) * self._cost


class Work:
    """One throttled background task. The worker thread calls it with the size of each part before processing that part.

    Implements `baftd.storage.base.interface.Limiter`: a call returns the wait that the hard `limit` requires.
    Thread-safe.
    """

    def __init__(
        self,
        what: str,
        total: int,
        *,
        within: float | None,
        priorities: Priorities,
        clock: Callable[[], float],
        limit: Callable[[int], float] | None = None,
        over: Callable[[Work], None] = lambda work: None,
    ) -> None:
        """Create the task. `total` is in bytes, `within` in seconds to the deadline (or None); `on_done` runs on
        exit.
        """
        self.what = what
        self.total = total
        self._spread = Spread(total, within, clock())
        self._priorities = priorities
        self._clock = clock
        self._limit = limit
        self._over = over
        self._lock = threading.Lock()
        self._hurried = threading.Event()
        self._pending = 0
        self.held_back = 0.0
        """Total seconds that threads slept in the throttle."""
        self.late = False
        """Whether the work was expedited because its deadline was at risk."""
        self._moved: float | None = None
        self._passed = 0
        self._threads: set[Thread] = set()

    def __enter__(self) -> Work:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._threads.clear()  # the threads have moved on to other work
        self._hurried.set()
        self._over(self)

    @property
    def raised(self) -> bool:
        """Return True if the work runs at the daemon's own priority, restricted only by `limit`."""
        return self._hurried.is_set()

    def hurry(self) -> None:
        """Stop throttling, and wake and raise the worker threads. Call when the result is awaited or on
        cancellation.
        """
        self._hurried.set()
        self._lift()

    def look(self) -> None:
        """Expedite the work if its deadline has passed. Call from outside the workers, which may be starved of CPU."""
        if not self.raised and self._spread.over(self._clock()):
            self.late = True
            self._hurried.set()
        if self.raised:
            self._lift()  # includes a thread that was being lowered just as the work was expedited

    def _lift(self) -> None:
        for thread in tuple(self._threads):
            self._priorities.lift(thread)

    def begin(self) -> None:
        """Record that the calling thread has started the work."""
        self._moved = self._clock()
        self._settle()

    def _settle(self) -> None:
        """Set the calling thread's priority to match the state of the work."""
        self._threads.add(self._priorities.mine)
        if self.raised:
            self._priorities.lift()
        else:
            self._priorities.lower()

    @property
    def silent(self) -> float:
        """Return the seconds for which the worker has made no progress, not counting throttling."""
        return max(0.0, self._clock() - self._moved) if self._moved is not None else 0.0

    def __call__(self, nbytes: int) -> float:
        """Block until `nbytes` more are due, and return the additional seconds that the hard limit requires."""
        self._passed += nbytes
        if self._passed >= PART:  # avoid reading the clock for every small piece
            self._passed, self._moved = 0, self._clock()
        if not self.raised:
            self._hold_back(nbytes)
        self._settle()
        limited = self._limit(nbytes) if self._limit is not None else 0.0
        if limited:
            self._moved = self._clock() + limited
        return limited

    def _hold_back(self, nbytes: int) -> None:
        with self._lock:
            self._pending += nbytes
            if self._pending < min(PART, self.total):
                return
            nbytes, self._pending = self._pending, 0
            now = self._clock()
            if self._spread.late(now):
                self.late = True
                self._hurried.set()
                return
            wait = self._spread.book(nbytes, now)
        if wait > 0:
            began = self._clock()
            self._moved = began + wait
            self._hurried.wait(wait)
            waited = self._clock() - began
            with self._lock:
                self.held_back += waited
                self._spread.unwaited(max(0.0, wait - waited))


class Yielding:
    """Throttles a background transfer. Thread-safe.

    The transferring thread calls it with the size of each piece before moving that piece. After the first
    `UNTHROTTLED_BYTES` the thread runs at low priority, unless that starves the transfer, since other nodes hold slots
    for it.
    """

    def __init__(
        self, priorities: Priorities, clock: Callable[[], float], limit: Callable[[int], float] | None = None
    ) -> None:
        self._priorities = priorities
        self._clock = clock
        self._limit = limit
        self._lock = threading.Lock()
        self._since: float | None = None
        self._moved = 0
        self._total = 0
        self.starved = False

    def __call__(self, nbytes: int) -> float:
        """Set the calling thread's priority and return the seconds that `limit` requires it to wait."""
        wait = self._limit(nbytes) if self._limit is not None else 0.0
        with self._lock:
            now = self._clock()
            since = now if self._since is None else self._since
            if now - since >= LOOK_EVERY:
                self.starved = self._moved < STARVED * (now - since)
                since, self._moved = now, 0
            self._since = since + wait  # exclude the rate limit's wait from the measurement
            self._moved += nbytes
            self._total += nbytes
        if self.starved or self._total <= AT_ONCE:
            self._priorities.lift()
        else:
            self._priorities.lower()
        return wait
