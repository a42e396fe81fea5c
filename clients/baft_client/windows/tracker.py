"""Copy windows: intervals in which the training thread is blocked anyway, so that the engine can copy for free.

    session.windows.register("pipeline")          # once: this source opens windows in every step
    session.windows.enter(EventKind.WAIT_RECV)
    ...blocking wait...
    session.windows.leave()

`with session.windows.waiting(kind):` is equivalent. Opening or closing a window writes to the rank's control page and
sends no message. The daemon's copy plan assigns a byte budget to each window by its position in the step. Without a
plan, windows are unlimited. If no source is registered, the engine copies continuously.

For tensors in accelerator memory, `enter` enqueues up to the window's budget on the copy stream, after the last
launched operation. The host does not block.

Any call order is safe. Nested windows count as one, and `leave` without `enter` does nothing. A window that is left
open ends at the staging barrier, or at the step boundary at the latest. No window opens between the barrier and the
boundary, because the state is changing. Nothing here takes a lock or raises.

Windows can be opened by the training thread (the one that calls `boundary`) and by non-Python threads, which run
backward hooks while the training thread waits. Waits in other Python threads, such as a data loader's, are ignored.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from threading import get_ident

from baft_client.engine.base import NO_LIMIT, DeviceGate, EngineGate
from baft_client.engine.native import NativeEngine
from baft_client.windows.recorder import Recorder
from baftd.scheduling.events import EventKind

__all__ = ["NO_LIMIT", "Windows", "is_native_thread"]

MAX_WINDOWS = 1 << 16
"""Maximum number of windows per step. Further windows are ignored."""
_python_threads: Mapping[int, threading.Thread] = threading._active  # type: ignore[attr-defined]


class Windows:
    """The copy windows of one rank. The methods after `waiting` are reserved for the session."""

    __slots__ = ("_add", "_state", "enter", "hides_waits", "leave", "sources", "synchronizing", "timed_from", "waited")

    def __init__(self, recorder: Recorder) -> None:
        """Initialize the windows. Each one is recorded in `recorder` as a WINDOW event."""
        self.sources: tuple[str, ...] = ()
        """Names of the registered window sources."""
        self.hides_waits = False
        """Set by an adapter while the rank also waits for other nodes outside its windows."""
        self.timed_from = -1
        """Number of the first timed window in this step, or -1."""
        self.synchronizing: Callable[[str, Callable[[], str]], AbstractContextManager[None]] | None = None
        """`DeviceTimeline.synchronizing`, if the rank has tensors on a device."""
        self._add = recorder.add
        self._state = state = recorder.windows(is_native_thread)
        # These run at every wait, so bind them directly to avoid a Python wrapper.
        self.enter: Callable[[EventKind], int] = state.enter
        """Open a window for a wait of the given kind and return the CLOCK_MONOTONIC time in ns. Calls may nest."""
        self.leave: Callable[[], int] = state.leave
        """Close this thread's window, if any, and return the time. The engine stops within 256 KiB."""
        self.waited: Callable[[EventKind, int], None] = state.waited
        """Call `leave` and record the wait, given its kind and the time that `enter` returned."""

    @property
    def passed_over(self) -> int:
        """Number of waits ignored because they happened outside the training thread."""
        return self._state.passed_over

    # ------------------------------------------------------------ for adapters and loops

    def register(self, source: str) -> None:
        """Register a source that opens windows in every step.

        From the next step boundary on, the engine copies inside windows, and at the planned rate between them, instead
        of continuously.
        """
        if source not in self.sources:
            self.sources = (*self.sources, source)

    def unregister(self, source: str) -> None:
        """Unregister a window source. Does nothing if it is not registered."""
        self.sources = tuple(known for known in self.sources if known != source)

    @contextmanager
    def waiting(self, kind: EventKind) -> Iterator[None]:
        """Keep a window open for the duration of the block."""
        self.enter(kind)
        try:
            yield
        finally:
            self.leave()

    # ------------------------------------------------------------ for the session

    def begin(self, budgets: Sequence[int], further: int, outside: int) -> None:
        """Start a new step. Must be called from the training thread.

        Args:
            budgets: Byte budget of each window, in the order in which they open.
            further: Budget of each window beyond those.
            outside: Copy rate between windows in bytes per second, or 0 for no copying.
        """
        state = self._state
        state.home = get_ident()
        state.granted = []
        state.budgets, state.further, state.outside = budgets, further, outside
        state.most = MAX_WINDOWS
        self.timed_from = -1

    def arm(self, gate: EngineGate | None, device: DeviceGate | None) -> None:
        """Connect the windows to the engine and device copier of a new snapshot."""
        self._state.device = device
        self._state.gate = gate.native if isinstance(gate, NativeEngine) else gate

    def timed(self, spans: Sequence[tuple[int, int, int]]) -> None:
        """Add timed windows, given as (begin, end, bytes), to this step's windows."""
        granted = self._state.granted
        self.timed_from = len(granted)
        for number, (begin, end, budget) in enumerate(spans, self.timed_from):
            granted.append(budget)
            self._add(EventKind.WINDOW, EventKind.SCHEDULE, number, begin, end, budget)

    def end(self) -> list[int]:
        """Close the open window, allow no more until `begin`, and return the budgets of this step's windows."""
        self._state.most = 0
        self.disarm()
        return self._state.granted

    def disarm(self) -> None:
        """Disconnect the windows from the engine. They are still recorded, but copy nothing."""
        state = self._state
        if state.owner:
            state.close()
        state.gate = state.device = None

    def forget(self) -> None:
        """Detach from the parent's engine in a forked child, without writing to its control page. Takes no lock."""
        state = self._state
        state.gate = state.device = self.synchronizing = None
        state.owner = state.most = 0


def is_native_thread() -> bool:
    """Return whether the calling thread was started outside Python.

    This avoids `threading.current_thread()`, which would leak a dummy thread object for each such thread.
    """
    known = _python_threads.get(get_ident())
    return known is None or isinstance(known, threading._DummyThread)
