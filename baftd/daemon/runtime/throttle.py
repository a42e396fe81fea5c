"""Background work: so many bytes until a deadline, spread over a part of the time that there is for them.

A digest or a durable write at full speed takes memory bandwidth and cores from training for a moment; spread, it takes
little at any time. Whoever does the work asks before each part of it (`Work.__call__`), in its own thread: it is held
back until the part is due, and runs at low priority. When what is left may not be done by the deadline at the speed
seen so far, or somebody waits for the result (`Work.hurry`), it is held back no more and gets the daemon's own
priority. Where other processes keep every core busy a thread of low priority may not come to ask at all: so who hurries
the work raises its threads as well, and the event loop looks whether the deadline has passed (`Work.look`).
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from types import TracebackType

from baftd.daemon.runtime.priority import Priorities, Thread

__all__ = ["AT_ONCE", "MOST_SPREAD", "Spread", "Work", "Yielding"]

SPREAD = 0.5
"""Part of the time until the deadline over which the bytes are spread."""
MOST_SPREAD = 60.0
"""Seconds; a shard that is written for longer is kept from being superseded for longer."""
LATE = 1.5
"""Work is raised when what is left takes, at the speed seen so far, this many times less than what is left of the time
and no more."""
NEWER = 0.3
"""Weight of the part done last in what a byte takes."""
STARVED = 32e6
"""Bytes a second; a transfer that is slower than that yields no more."""
LOOK_EVERY = 5.0
"""Seconds between two looks at how fast it is."""
AT_ONCE = 4 << 20
"""Bytes for which it is not worth to yield when they are sent or written: a millisecond of a core. Small state travels
with every step."""
PART = 4 << 20
"""Bytes that go through without asking again: what is asked for in smaller pieces waits for that much at once."""


class Spread:
    """A token bucket that fills evenly from the beginning: when each part of `total` bytes is due. No clock of its own.

    `within`: seconds from `now` to the deadline; None: there is none, and nothing is held back.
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
        """Seconds a byte, the newer parts counting more."""

    def book(self, nbytes: int, now: float) -> float:
        """Book a part; seconds to wait before it, 0 where it is due."""
        self._cost = self._cost_at(now)
        due = self._begun + self._seconds * min(1.0, self._booked / self._total)
        wait = max(0.0, due - now)
        self._booked += nbytes
        self._part, self._at = nbytes, now + wait
        return wait

    def over(self, now: float) -> bool:
        """Whether the deadline has passed."""
        return self._within is not None and now - self._begun > self._within

    def unwaited(self, seconds: float) -> None:
        """The last wait was cut short by that much."""
        self._at -= seconds

    def late(self, now: float) -> bool:
        """Whether what is left may not be done by the deadline, at the speed seen of late."""
        if self._within is None:
            return False
        left = self._begun + self._within - now
        cost = self._cost_at(now)
        if cost is None:
            return left < (1 - SPREAD) * self._within  # it has not even begun
        return cost * max(0, self._total - self._booked) * LATE > left

    def _cost_at(self, now: float) -> float | None:
        """Seconds a byte when the part that was booked last is done `now`."""
        if self._part <= 0:
            return self._cost
        cost = max(0.0, now - self._at) / self._part
        return cost if self._cost is None else NEWER * cost + (1 - NEWER) * self._cost


class Work:
    """One piece of background work. Called, in the thread that does it, with the bytes of each part before that part.

    It is a `baftd.storage.base.interface.Limiter`: what it returns is what `limit` (a hard one) wants waited. Thread-safe.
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
        """`total`: bytes; `within`: seconds to the deadline, None: there is none; `over` is called at the end."""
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
        """Seconds for which threads were held back."""
        self.late = False
        """It was raised because the deadline came near."""
        self._moved: float | None = None
        self._passed = 0
        self._threads: set[Thread] = set()

    def __enter__(self) -> Work:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._threads.clear()  # they do something else by now
        self._hurried.set()
        self._over(self)

    @property
    def raised(self) -> bool:
        """Whether it runs at the daemon's own priority, held back by nothing but `limit`."""
        return self._hurried.is_set()

    def hurry(self) -> None:
        """Somebody waits for it, or it is to end: threads that are held back, or find no core, go on at once."""
        self._hurried.set()
        self._lift()

    def look(self) -> None:
        """Hurry if the deadline has passed. For others than the threads that do the work: those may find no core."""
        if not self.raised and self._spread.over(self._clock()):
            self.late = True
            self._hurried.set()
        if self.raised:
            self._lift()  # also one that was being lowered just as the work was hurried

    def _lift(self) -> None:
        for thread in tuple(self._threads):
            self._priorities.lift(thread)

    def begin(self) -> None:
        """The calling thread has taken it up."""
        self._moved = self._clock()
        self._settle()

    def _settle(self) -> None:
        """Give the calling thread its priority."""
        self._threads.add(self._priorities.mine)
        if self.raised:
            self._priorities.lift()
        else:
            self._priorities.lower()

    @property
    def silent(self) -> float:
        """Seconds for which its thread has not come to the next part, though nothing holds it back."""
        return max(0.0, self._clock() - self._moved) if self._moved is not None else 0.0

    def __call__(self, nbytes: int) -> float:
        """Wait until `nbytes` more may be done; seconds that the hard limit wants waited beside that."""
        self._passed += nbytes
        if self._passed >= PART:  # the clock is not asked for every piece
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
    """For a transfer that nobody waits for. Called, in the thread that moves them, with the bytes of each piece before
    it; returns the seconds that `limit` wants waited. The thread yields after the first `AT_ONCE` bytes, unless that
    starves the transfer: other nodes keep slots for it. Thread-safe."""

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
        """Give the calling thread its priority."""
        wait = self._limit(nbytes) if self._limit is not None else 0.0
        with self._lock:
            now = self._clock()
            since = now if self._since is None else self._since
            if now - since >= LOOK_EVERY:
                self.starved = self._moved < STARVED * (now - since)
                since, self._moved = now, 0
            self._since = since + wait  # time in which nothing was to move
            self._moved += nbytes
            self._total += nbytes
        if self.starved or self._total <= AT_ONCE:
            self._priorities.lift()
        else:
            self._priorities.lower()
        return wait
