"""What a training thread does at every operation and every wait, in Python: for where the C extension is missing.

The C extension has the same in `_recorder.c`. What it means is said in recorder.py and windows.py.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from threading import get_ident
from time import monotonic_ns

from baft_client.engine.base import Anchor, Gate
from baftd.pipeline.events import EVENT_BYTES, EventKind, pack_event_into

__all__ = ["PythonRecorder", "PythonWindowState"]


class PythonRecorder:
    """Collects the events of the period between two boundaries.

    `add` may be called from any thread (hooks of a backward pass run in threads of the framework): each event has a
    place of its own. One that another thread is writing while the batch is taken is missing there.
    """

    __slots__ = ("_buffer", "_next", "_room", "lost")

    def __init__(self, room: int = 8192) -> None:
        """`room`: events between two boundaries."""
        self._room = room
        self._buffer = bytearray(room * EVENT_BYTES)
        self._next = iter(range(0, room * EVENT_BYTES, EVENT_BYTES)).__next__
        self.lost = 0
        """Events of this period that there was no room for, or that are none (a time before 0)."""

    def add(self, kind: EventKind, stage: int, micro: int, begin: int, end: int, amount: int = 0, /) -> None:
        """Put an event down. Fields as in `baftd.pipeline.events`; times are ns of CLOCK_MONOTONIC."""
        try:
            place = self._next()
        except StopIteration:
            self.lost += 1
            return
        try:
            pack_event_into(self._buffer, place, kind, stage, micro, begin, end, amount)
        except struct.error:
            self._buffer[place : place + EVENT_BYTES] = bytes(EVENT_BYTES)
            self.lost += 1

    def take(self) -> tuple[bytes, int]:
        """The records of the period that ends now, and how many events were lost. The next period begins."""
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
        """Windows whose events come here. `from_outside`: whether Python did not start the calling thread."""
        return PythonWindowState(self, from_outside)


class PythonWindowState:
    """Which window is open, and what the others of the period may take. `Windows` sets the attributes."""

    __slots__ = (
        "_add", "_began", "_budget", "_depth", "_from_outside", "_kind", "_ordinal", "budgets", "device", "further",
        "gate", "granted", "home", "most", "outside", "owner", "passed_over",
    )  # fmt: skip

    def __init__(self, recorder: PythonRecorder, from_outside: Callable[[], bool]) -> None:
        self.gate: Gate | None = None
        """The engine, while a copy is armed that windows carry; None: nothing to grant."""
        self.device: Anchor | None = None
        self.budgets: Sequence[int] = ()
        self.further = 0
        self.outside = 0
        self.granted: list[int] = []
        """Budgets of the windows of this period, 0 where nothing was granted."""
        self.most = 0
        """Windows that this period may have: none before the first boundary and from the fence on."""
        self.home = get_ident()
        """Ident of the thread that trains."""
        self.owner = 0
        """Ident of the thread whose window is open; 0: none is."""
        self.passed_over = 0
        """Waits in threads that do not train."""
        self._add, self._from_outside = recorder.add, from_outside
        self._kind = EventKind.TAIL
        self._depth = self._ordinal = self._budget = self._began = 0

    def enter(self, kind: EventKind, /) -> int:
        """See `Windows`."""
        now = monotonic_ns()
        me = get_ident()
        if self.owner:
            if self.owner == me:
                self._depth += 1
        elif me != self.home and not self._from_outside():
            self.passed_over += 1
        elif len(self.granted) < self.most:
            self._open(me, kind, now)
        return now

    def _open(self, me: int, kind: EventKind, now: int) -> None:
        gate, device, ordinal = self.gate, self.device, len(self.granted)
        budget = 0
        if gate is not None or device is not None:
            budget = self.budgets[ordinal] if ordinal < len(self.budgets) else self.further
        self.owner, self._depth = me, 1
        self._kind, self._ordinal, self._began, self._budget = kind, ordinal, now, budget
        self.granted.append(budget)
        if gate is not None:
            gate.open_window(budget)
        if device is not None:
            device.anchor(ordinal, budget)

    def leave(self) -> int:
        """See `Windows`."""
        if self.owner == get_ident():
            if self._depth == 1:
                return self.close()
            self._depth -= 1
        return monotonic_ns()

    def waited(self, kind: EventKind, began: int, /) -> None:
        """See `Windows`."""
        self._add(kind, -1, -1, began, self.leave())

    def close(self) -> int:
        """End the window that is open, whosever it is. Returns when, in ns."""
        gate, device = self.gate, self.device
        if gate is not None:
            gate.close_window(self.outside)
        now = monotonic_ns()
        if device is not None:
            device.passed(self._ordinal)
        self.owner = 0
        self._add(EventKind.WINDOW, self._kind, self._ordinal, self._began, now, self._budget)
        return now
