"""Pure-Python event recorder and window state, used when the C extension is missing.

`csrc/_recorder.c` is the native equivalent and has the same attribute names. See `recorder` and `tracker` for the
semantics.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from threading import get_ident
from time import monotonic_ns

from baft_client.engine.base import DeviceGate, EngineGate
from baftd.scheduling.events import EVENT_BYTES, EventKind, pack_event_into

__all__ = ["PythonRecorder", "PythonWindowState"]


class PythonRecorder:
    """Collects the events between two step boundaries.

    `add` may be called from any thread, such as an autograd thread, because each event gets its own position. An event
    that another thread writes during `take` may be missing from the batch.
    """

    __slots__ = ("_buffer", "_next", "_room", "lost")

    def __init__(self, room: int = 8192) -> None:
        """Allocate space for `room` events per step."""
        self._room = room
        self._buffer = bytearray(room * EVENT_BYTES)
        self._next = iter(range(0, room * EVENT_BYTES, EVENT_BYTES)).__next__
        self.lost = 0
        """Number of events in this step that were dropped because the buffer was full or they were invalid."""

    def add(self, kind: EventKind, stage: int, micro: int, begin: int, end: int, amount: int = 0, /) -> None:
        """Record an event. See `baftd.scheduling.events` for the fields. Times are CLOCK_MONOTONIC ns."""
        try:
            offset = self._next()
        except StopIteration:
            self.lost += 1
            return
        try:
            pack_event_into(self._buffer, offset, kind, stage, micro, begin, end, amount)
        except struct.error:
            self._buffer[offset : offset + EVENT_BYTES] = bytes(EVENT_BYTES)
            self.lost += 1

    def take(self) -> tuple[bytes, int]:
        """Return the step's records and the number of dropped events, and reset the buffer."""
        end = self._room * EVENT_BYTES
        try:
            used = self._next()
        except StopIteration:
            used = end
        batch, lost = bytes(memoryview(self._buffer)[:used]), self.lost
        self._buffer[:used] = bytes(used)
        self._next = iter(range(0, end, EVENT_BYTES)).__next__
        self.lost = 0
        return batch, lost

    def windows(self, from_outside: Callable[[], bool], /) -> PythonWindowState:
        """Create a window state that records here.

        `from_outside` returns whether the caller is a non-Python thread.
        """
        return PythonWindowState(self, from_outside)


class PythonWindowState:
    """The open window and the budgets of this step's windows. `Windows` sets the attributes.

    `budgets` has one entry per planned window, `further` is the budget of each additional window, and `outside` is the
    copy rate between windows in bytes per second.
    """

    __slots__ = (
        "_add", "_began", "_budget", "_depth", "_from_outside", "_kind", "_ordinal", "budgets", "device", "further",
        "gate", "granted", "home", "most", "outside", "owner", "passed_over",
    )  # fmt: skip

    def __init__(self, recorder: PythonRecorder, from_outside: Callable[[], bool]) -> None:
        self.gate: EngineGate | None = None
        """The engine while a windowed copy is armed, otherwise None."""
        self.device: DeviceGate | None = None
        self.budgets: Sequence[int] = ()
        self.further = 0
        self.outside = 0
        self.granted: list[int] = []
        """Budgets of the windows opened in this step. 0 means that nothing was granted."""
        self.most = 0
        """Maximum number of windows in this step. 0 before the first step boundary and after the staging barrier."""
        self.home = get_ident()
        """ID of the training thread."""
        self.owner = 0
        """ID of the thread that has a window open, or 0."""
        self.passed_over = 0
        """Number of waits ignored because they happened outside the training thread."""
        self._add, self._from_outside = recorder.add, from_outside
        self._kind = EventKind.TAIL
        self._depth = self._ordinal = self._budget = self._began = 0

    def enter(self, kind: EventKind, /) -> int:
        """Open a window and return the time in ns. Implements `Windows.enter`."""
        now = monotonic_ns()
        thread_id = get_ident()
        if self.owner:
            if self.owner == thread_id:
                self._depth += 1
        elif thread_id != self.home and not self._from_outside():
            self.passed_over += 1
        elif len(self.granted) < self.most:
            self._open(thread_id, kind, now)
        return now

    def _open(self, thread_id: int, kind: EventKind, now: int) -> None:
        gate, device, ordinal = self.gate, self.device, len(self.granted)
        budget = 0
        if gate is not None or device is not None:
            budget = self.budgets[ordinal] if ordinal < len(self.budgets) else self.further
        self.owner, self._depth = thread_id, 1
        self._kind, self._ordinal, self._began, self._budget = kind, ordinal, now, budget
        self.granted.append(budget)
        if gate is not None:
            gate.open_window(budget)
        if device is not None:
            device.anchor(ordinal, budget)

    def leave(self) -> int:
        """Close this thread's window and return the time in ns. Implements `Windows.leave`."""
        if self.owner == get_ident():
            if self._depth == 1:
                return self.close()
            self._depth -= 1
        return monotonic_ns()

    def waited(self, kind: EventKind, began: int, /) -> None:
        """Close this thread's window and record the wait. Implements `Windows.waited`."""
        self._add(kind, -1, -1, began, self.leave())

    def close(self) -> int:
        """Close the open window, whichever thread owns it, and return the time in ns."""
        gate, device = self.gate, self.device
        if gate is not None:
            gate.close_window(self.outside)
        now = monotonic_ns()
        if device is not None:
            device.passed(self._ordinal)
        self.owner = 0
        self._add(EventKind.WINDOW, self._kind, self._ordinal, self._began, now, self._budget)
        return now
