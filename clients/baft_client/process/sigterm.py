"""The end of the process by SIGTERM: the newest step is brought to safety first, then it ends as it would have.

Launchers end the ranks that survive a death so, and schedulers a whole job that has to make way. A rank is then
often in a collective that never ends, where Python runs no handler: so the I/O threads of all sessions listen to the
descriptor that Python writes to at each signal, and a thread of its own does what is to be done.

Where the program handles SIGTERM itself, its handler decides what comes of the process: the step is sealed early, and
nothing else changes for a loop that goes on. Where it does not, the signal would have ended the process at once; it
does so when the step is safe, `exit_wait` later at the latest. Meanwhile training goes no further than to its next
fence or boundary.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import threading
import time
from _thread import start_new_thread
from collections.abc import Callable, Iterable
from types import FrameType
from typing import Protocol

from baftd.telemetry import get_logger

__all__ = ["Ends", "in_child", "listen", "pause_if_ending", "release", "wait_if_told", "woken"]

STUBBORN = 1.0
"""Seconds after which a process that the signal did not end goes on: the first one of a container ignores it."""


class Ends(Protocol):
    """A session, as the end of its process sees it. Methods may be called in any thread, and raise nothing."""

    @property
    def exit_wait(self) -> float:
        """Seconds for which the process may be held."""

    def tell(self) -> None:
        """Let the daemon know that the process was told to end."""

    def hurry(self) -> None:
        """Seal the newest step now."""

    def wait_safe(self, timeout: float) -> None:
        """Return when the daemon has what was sealed."""


class _Process:
    """What this process has installed. Handlers belong to the main thread."""

    def __init__(self, sessions: Callable[[], Iterable[Ends]]) -> None:
        self.sessions = sessions
        self.read = self.write = -1
        self.done: threading.Event | None = None
        """Set when the thread that brings the newest step to safety has ended. None: there was none."""
        self.ending = False
        """The signal will end the process when the newest step is safe."""
        self.over = threading.Event()
        """It did not."""


_process: _Process | None = None
_lock = threading.RLock()


def listen(sessions: Callable[[], Iterable[Ends]]) -> int:
    """Hear of SIGTERM from now on. Returns a descriptor that can be read when a signal has come: then call `woken`.
    -1: there is none (this is not the main thread, or somebody else listens), and only a handler tells."""
    global _process
    if _process is None:
        _process = _Process(sessions)
    if threading.current_thread() is not threading.main_thread():
        return _process.read
    if _process.read < 0:
        read, write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
        if before < 0:
            _process.read, _process.write = read, write
        else:  # an event loop's
            signal.set_wakeup_fd(before, warn_on_full_buffer=False)
            os.close(read)
            os.close(write)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle)
    return _process.read


def release() -> None:
    """No session is left: SIGTERM does what it did before."""
    process = _process
    if process is None or threading.current_thread() is not threading.main_thread() or process.ending:
        return
    if signal.getsignal(signal.SIGTERM) is _handle:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _close(process)


def _close(process: _Process) -> None:
    if process.read < 0:
        return
    before = signal.set_wakeup_fd(-1)
    if before not in (-1, process.write):  # somebody has put their own in its place
        signal.set_wakeup_fd(before, warn_on_full_buffer=False)
    for descriptor in (process.read, process.write):
        os.close(descriptor)
    process.read = process.write = -1


def in_child() -> None:
    """In a forked child: its signals are none of the parent's, and it ends at once, as children are used to."""
    global _process, _lock
    process, _process, _lock = _process, None, threading.RLock()
    if process is not None:
        with contextlib.suppress(ValueError, OSError):
            if signal.getsignal(signal.SIGTERM) is _handle:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            _close(process)


def woken() -> None:
    """The descriptor can be read: some signal has come. For any thread."""
    process = _process
    if process is None or process.read < 0:
        return
    with _lock, contextlib.suppress(OSError):  # another session's thread was quicker
        if signal.SIGTERM in os.read(process.read, 4096):
            _begin(process)


def _handle(number: int, frame: FrameType | None) -> None:
    """Instead of the default action."""
    if _process is not None:
        _begin(_process)


def _begin(process: _Process) -> None:
    with _lock:
        process.ending = process.ending or signal.getsignal(signal.SIGTERM) is _handle
        if process.done is not None and not process.done.is_set():
            return  # told again
        done = threading.Event()
        # In the main thread another signal's handler may raise at any call, as a loader's does for each worker that was
        # told to end as well. `Thread.start` would be left by that, its thread running or not.
        process.done = done
        start_new_thread(_run, (process, done))


def _run(process: _Process, done: threading.Event) -> None:
    try:
        _end(process)
    finally:
        done.set()


def _end(process: _Process) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    sessions = list(process.sessions())
    until = time.monotonic() + max((session.exit_wait for session in sessions), default=0.0)
    for session in sessions:
        session.tell()  # first: sealing may take seconds, and the daemon may have been told to end as well
    for session in sessions:
        session.hurry()
    for session in sessions:
        session.wait_safe(max(0.0, until - time.monotonic()))
    if process.ending:
        # signal.signal is for the main thread, which may never come back.
        ctypes.CDLL(None).signal(int(signal.SIGTERM), None)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(STUBBORN)
        get_logger("client").warning("not_ended", why="SIGTERM does not end this process", note="it goes on")
        process.ending = False
        process.over.set()


def wait_if_told(session: Ends) -> None:
    """For a process that ends by itself: where a handler of its own has made it, the newest step may still be on its
    way to safety.

    Other signals' handlers may raise meanwhile: the first such error is raised when the wait is over."""
    until, raised = time.monotonic() + session.exit_wait + STUBBORN, None
    while (left := until - time.monotonic()) > 0:
        try:
            woken()  # the I/O thread may not have come to it, nor this one to its handler
            with _lock:  # another thread may just begin
                done = _process.done if _process is not None else None
            if done is None or done.wait(left):
                break
        except Exception as error:  # noqa: BLE001 - KeyboardInterrupt is for this very wait
            raised = raised or error
    if raised is not None:
        raise raised


def pause_if_ending(session: Ends) -> None:
    """For the training thread, where the state is about to change or has just changed: go no further if the process is
    to end."""
    process = _process
    if process is not None and process.ending:
        session.hurry()
        process.over.wait(session.exit_wait + STUBBORN)
