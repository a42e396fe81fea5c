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

from baftd.daemon.runtime.priority import ManagedThread, ThreadPriorities

__all__ = ["MAX_SPREAD_SECONDS", "UNTHROTTLED_BYTES", "RateSchedule", "ThrottledWork", "TransferThrottle"]

SPREAD_FRACTION = 0.5
"""Fraction of the time until the deadline over which the bytes are spread."""
MAX_SPREAD_SECONDS = 60.0
"""Upper limit on the spreading time, because a shard's slot cannot be reused while it is being written."""
DEADLINE_MARGIN = 1.5
"""Work is expedited when its estimated remaining time, multiplied by this factor, exceeds the time left."""
COST_SMOOTHING = 0.3
"""Weight of the latest part in the moving average of the time per byte."""
MIN_TRANSFER_RATE = 32e6
"""Bytes per second below which a transfer counts as starved and stops yielding the CPU."""
RATE_CHECK_INTERVAL = 5.0
"""Seconds between measurements of a transfer's rate."""
UNTHROTTLED_BYTES = 4 << 20
"""Transfers and writes up to this size are not throttled. They cost about a millisecond of CPU, and auxiliary state of
this size is sent at every step.
"""
THROTTLE_QUANTUM = 4 << 20
"""Smaller requests are accumulated to this many bytes before the throttle waits for them."""


class RateSchedule:
    """Computes when each part of `total` bytes is due, at a constant rate from the start. The caller supplies the time.

    `within` is the number of seconds from `now` to the deadline. With None there is no deadline and no throttling.
    """

    def __init__(self, total: int, within: float | None, now: float) -> None:
        self._total = max(1, total)
        self._started_at = now
        self._within = within
        self._seconds = min(SPREAD_FRACTION * within, MAX_SPREAD_SECONDS) if within is not None else 0.0
        self._reserved = 0
        self._part = 0
        self._at = now
        self._cost: float | None = None
        """Moving average of the seconds per byte."""

    def reserve(self, nbytes: int, now: float) -> float:
        """Reserve the next part and return the seconds to wait before it (0 if it is due)."""
        self._cost = self._cost_at(now)
        due = self._started_at + self._seconds * min(1.0, self._reserved / self._total)
        wait = max(0.0, due - now)
        self._reserved += nbytes
        self._part, self._at = nbytes, now + wait
        return wait

    def is_overdue(self, now: float) -> bool:
        """Return True if the deadline has passed."""
        return self._within is not None and now - self._started_at > self._within

    def credit_wait(self, seconds: float) -> None:
        """Record that the last wait ended `seconds` early."""
        self._at -= seconds

    def is_at_risk(self, now: float) -> bool:
        """Return True if the remaining bytes may miss the deadline at the recent speed."""
        if self._within is None:
            return False
        left = self._started_at + self._within - now
        cost = self._cost_at(now)
        if cost is None:
            return left < (1 - SPREAD_FRACTION) * self._within  # the work has not started
        return cost * max(0, self._total - self._reserved) * DEADLINE_MARGIN > left

    def _cost_at(self, now: float) -> float | None:
        """Return the seconds per byte, assuming that the last reserved part finishes at `now`."""
        if self._part <= 0:
            return self._cost
        cost = max(0.0, now - self._at) / self._part
        return cost if self._cost is None else COST_SMOOTHING * cost + (1 - COST_SMOOTHING) * self._cost


class ThrottledWork:
    """One throttled background task. The worker thread calls it with the size of each part before processing that part.

    Implements `baftd.storage.base.interface.Limiter`: a call returns the wait that the hard `limit` requires.
    Thread-safe.
    """

    def __init__(
        self,
        kind: str,
        total: int,
        *,
        within: float | None,
        priorities: ThreadPriorities,
        clock: Callable[[], float],
        limit: Callable[[int], float] | None = None,
        on_done: Callable[[ThrottledWork], None] = lambda work: None,
    ) -> None:
        """Create the task.

        `total` is in bytes, `within` in seconds to the deadline (or None); `on_done` runs on exit.
        """
        self.kind = kind
        self.total = total
        self._schedule = RateSchedule(total, within, clock())
        self._priorities = priorities
        self._clock = clock
        self._limit = limit
        self._on_done = on_done
        self._lock = threading.Lock()
        self._expedited = threading.Event()
        self._pending = 0
        self.throttled_seconds = 0.0
        """Total seconds that threads slept in the throttle."""
        self.late = False
        """Whether the work was expedited because its deadline was at risk."""
        self._last_progress: float | None = None
        self._bytes_since_progress = 0
        self._threads: set[ManagedThread] = set()

    def __enter__(self) -> ThrottledWork:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._threads.clear()  # the threads have moved on to other work
        self._expedited.set()
        self._on_done(self)

    @property
    def is_expedited(self) -> bool:
        """Return True if the work runs at the daemon's own priority, restricted only by `limit`."""
        return self._expedited.is_set()

    def expedite(self) -> None:
        """Stop throttling, and wake and raise the worker threads.

        Call when the result is awaited or on cancellation.
        """
        self._expedited.set()
        self._restore_threads()

    def check_deadline(self) -> None:
        """Expedite the work if its deadline has passed. Call from outside the workers, which may be starved of CPU."""
        if not self.is_expedited and self._schedule.is_overdue(self._clock()):
            self.late = True
            self._expedited.set()
        if self.is_expedited:
            self._restore_threads()  # includes a thread that was being lowered just as the work was expedited

    def _restore_threads(self) -> None:
        for thread in tuple(self._threads):
            self._priorities.restore(thread)

    def begin(self) -> None:
        """Record that the calling thread has started the work."""
        self._last_progress = self._clock()
        self._apply_priority()

    def _apply_priority(self) -> None:
        """Set the calling thread's priority to match the state of the work."""
        self._threads.add(self._priorities.current_thread)
        if self.is_expedited:
            self._priorities.restore()
        else:
            self._priorities.lower()

    @property
    def stalled_seconds(self) -> float:
        """Return the seconds for which the worker has made no progress, not counting throttling."""
        return max(0.0, self._clock() - self._last_progress) if self._last_progress is not None else 0.0

    def __call__(self, nbytes: int) -> float:
        """Block until `nbytes` more are due, and return the additional seconds that the hard limit requires."""
        self.pace(nbytes)
        limited = self._limit(nbytes) if self._limit is not None else 0.0
        if limited:
            self._last_progress = self._clock() + limited
        return limited

    def pace(self, nbytes: int) -> None:
        """Block until `nbytes` more are due, without counting them toward the hard limit."""
        self._bytes_since_progress += nbytes
        if self._bytes_since_progress >= THROTTLE_QUANTUM:  # avoid reading the clock for every small piece
            self._bytes_since_progress, self._last_progress = 0, self._clock()
        if not self.is_expedited:
            self._throttle(nbytes)
        self._apply_priority()

    def _throttle(self, nbytes: int) -> None:
        with self._lock:
            self._pending += nbytes
            if self._pending < min(THROTTLE_QUANTUM, self.total):
                return
            nbytes, self._pending = self._pending, 0
            now = self._clock()
            if self._schedule.is_at_risk(now):
                self.late = True
                self._expedited.set()
                return
            wait = self._schedule.reserve(nbytes, now)
        if wait > 0:
            began = self._clock()
            self._last_progress = began + wait
            self._expedited.wait(wait)
            waited = self._clock() - began
            with self._lock:
                self.throttled_seconds += waited
                self._schedule.credit_wait(max(0.0, wait - waited))


class TransferThrottle:
    """Throttles a background transfer. Thread-safe.

    The transferring thread calls it with the size of each piece before moving that piece. After the first
    `UNTHROTTLED_BYTES` the thread runs at low priority, unless that starves the transfer, since other nodes hold slots
    for it.
    """

    def __init__(
        self, priorities: ThreadPriorities, clock: Callable[[], float], limit: Callable[[int], float] | None = None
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
            if now - since >= RATE_CHECK_INTERVAL:
                self.starved = self._moved < MIN_TRANSFER_RATE * (now - since)
                since, self._moved = now, 0
            self._since = since + wait  # exclude the rate limit's wait from the measurement
            self._moved += nbytes
            self._total += nbytes
        if self.starved or self._total <= UNTHROTTLED_BYTES:
            self._priorities.restore()
        else:
            self._priorities.lower()
        return wait
