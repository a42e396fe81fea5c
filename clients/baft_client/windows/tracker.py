"""Windows: spans in which the training thread waits anyway, granted to the copy engine.

    session.windows.register("pipeline")          once: windows of this source will come at every step
    session.windows.enter(EventKind.WAIT_RECV)    before the wait
    ...the wait...
    session.windows.leave()                       after it

`with session.windows.waiting(kind):` is the same. Opening and closing are words in the rank's control page, no message.
How many bytes a window may take is said by the daemon's copy plan, by the window's number in the step; without a plan
it may take what it can. While no source is registered the engine copies all the time.

Where tensors lie on a device, `enter` is the moment behind which the device may copy: its copy stream waits for the
operation that was launched last and has the window's budget; the host goes on.

Right at all times: a window within a window is the same window; a `leave` without an `enter` does nothing; a window
that is never left ends at the fence, at the boundary at the latest; from the fence to the boundary there are none: what
they could copy is about to change. Nothing here takes a lock or raises.

Windows belong to the thread that trains (the one that calls `boundary`) and to threads that Python did not start:
backward hooks run in those while the training thread waits for them. A wait in another Python thread (a loader's, an
evaluation's) says nothing about the training thread, and is passed over.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from threading import get_ident

from baft_client.engine.base import NO_LIMIT, Anchor, Gate
from baft_client.engine.native import NativeEngine
from baft_client.windows.recorder import Recorder
from baftd.pipeline.events import EventKind

__all__ = ["NO_LIMIT", "Windows", "from_outside"]

MOST = 1 << 16
"""Windows that a period may have; what comes beyond is none."""
_python_threads: Mapping[int, threading.Thread] = threading._active  # type: ignore[attr-defined]


class Windows:
    """The windows of one rank. Adapters and loops use the methods down to `waiting`, the session those below."""

    __slots__ = ("_add", "_state", "enter", "leave", "sources", "timed_from", "waited")

    def __init__(self, recorder: Recorder) -> None:
        """`recorder` gets a WINDOW event for each."""
        self.sources: tuple[str, ...] = ()
        """Who says that it opens windows."""
        self.timed_from = -1
        """Number of the first clock-anchored window of this period; -1: there is none."""
        self._add = recorder.add
        self._state = state = recorder.windows(from_outside)
        # Called at every wait: nothing stands between the caller and the state.
        self.enter: Callable[[EventKind], int] = state.enter
        """The calling thread waits for `kind` from here on: the engine may copy. Within a window it is counted only.
        Returns the time, in ns of CLOCK_MONOTONIC."""
        self.leave: Callable[[], int] = state.leave
        """The wait is over. The engine stops within 256 KiB. Does nothing where this thread has no window open.
        Returns the time, too."""
        self.waited: Callable[[EventKind, int], None] = state.waited
        """`leave`, and put an event down for the wait: its kind, and when it began (what `enter` has returned)."""

    @property
    def passed_over(self) -> int:
        """Waits in threads that do not train."""
        return self._state.passed_over

    # ------------------------------------------------------------ for adapters and loops

    def register(self, source: str) -> None:
        """Windows of `source` come from now on, at every step: from the next boundary on the engine copies in windows
        (and at the pace that the plan allows outside of them), and no longer all the time."""
        if source not in self.sources:
            self.sources = (*self.sources, source)

    def unregister(self, source: str) -> None:
        """They come no more. Does nothing for an unknown source."""
        self.sources = tuple(known for known in self.sources if known != source)

    @contextmanager
    def waiting(self, kind: EventKind) -> Iterator[None]:
        """`enter` and `leave` around a wait."""
        self.enter(kind)
        try:
            yield
        finally:
            self.leave()

    # ------------------------------------------------------------ for the session

    def begin(self, budgets: Sequence[int], further: int, outside: int) -> None:
        """A period begins, in the thread that trains.

        Args:
            budgets: most bytes for each window of the period, in the order in which they are opened.
            further: the same for each beyond those.
            outside: bytes a second outside of windows; 0: none.
        """
        state = self._state
        state.home = get_ident()
        state.granted = []
        state.budgets, state.further, state.outside = budgets, further, outside
        state.most = MOST
        self.timed_from = -1

    def arm(self, gate: Gate | None, device: Anchor | None) -> None:
        """There is something to copy, and windows carry it."""
        self._state.device = device
        self._state.gate = gate.native if isinstance(gate, NativeEngine) else gate

    def timed(self, spans: Sequence[tuple[int, int, int]]) -> None:
        """Count clock-anchored windows (begin, end, bytes) among the period's."""
        granted = self._state.granted
        self.timed_from = len(granted)
        for number, (begin, end, budget) in enumerate(spans, self.timed_from):
            granted.append(budget)
            self._add(EventKind.WINDOW, EventKind.SCHEDULE, number, begin, end, budget)

    def end(self) -> list[int]:
        """The fence, or the boundary: what was to be copied is about to change. A window that is still open ends, and
        no other is opened before `begin`. Returns the budgets of the period's windows."""
        self._state.most = 0
        self.disarm()
        return self._state.granted

    def disarm(self) -> None:
        """There is nothing (left) to copy; windows are only counted."""
        state = self._state
        if state.owner:
            state.close()
        state.gate = state.device = None

    def forget(self) -> None:
        """In a forked child: the engine is the parent's, and nothing may touch its words. Takes no lock."""
        state = self._state
        state.gate = state.device = None
        state.owner = state.most = 0


def from_outside() -> bool:
    """Whether the calling thread is one that Python did not start.

    Not by `threading.current_thread()`: it would make a thread object for each of those, to stay for ever."""
    known = _python_threads.get(get_ident())
    return known is None or isinstance(known, threading._DummyThread)
