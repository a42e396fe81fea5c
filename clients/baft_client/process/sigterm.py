"""SIGTERM handling: save the newest step, then let the signal take its normal effect.

Launchers send SIGTERM to the surviving ranks when one dies, and schedulers send it on preemption. The rank is then
often blocked in a collective, where Python cannot run signal handlers. The I/O threads therefore watch Python's signal
wakeup descriptor, and a dedicated thread does the work.

If the program has its own SIGTERM handler, that handler decides whether the process exits. The snapshot is sealed
early, and a loop that continues is otherwise unaffected. Without a handler, the process is terminated as soon as the
step is safe, or after `exit_wait` at the latest. Training continues only until all ranks have a step in common, and
then stops at its next staging barrier or step boundary.

The wakeup descriptor also delivers `save_signal`, on which a job saves its newest step and continues.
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

from baftd.supervision.environment import RESTART_VARIABLE
from baftd.telemetry import get_logger

__all__ = [
    "Terminable",
    "handle_wakeup",
    "is_terminating",
    "listen",
    "pause_if_terminating",
    "release",
    "reset_in_child",
    "wait_if_signaled",
]

KILL_GRACE = 1.0
"""Seconds after which a process that survived SIGTERM continues. PID 1 in a container ignores the signal."""
PAUSE_POLL_INTERVAL = 0.05
"""Seconds between checks whether a paused training thread is needed for another step."""


class Terminable(Protocol):
    """The session methods used on termination. They may be called from any thread and never raise."""

    @property
    def exit_wait(self) -> float:
        """Maximum number of seconds by which the exit may be delayed."""

    def tell(self) -> None:
        """Notify the daemon that the process received SIGTERM."""

    def hurry(self) -> None:
        """Seal the newest step now."""

    def wait_safe(self, timeout: float) -> None:
        """Wait until the daemon has secured the sealed snapshot."""

    def needs_another_step(self) -> bool:
        """Return whether training must continue to reach a step that all ranks can save."""

    def on_save_signal(self) -> None:
        """Ask the daemon to save the job."""


class _SaveSignal:
    """Handles one signal, and passes it on to the program's own handler. Create it in the main thread.

    A forked child, such as a data loader worker, keeps the handler so that a signal to the whole process group does not
    kill it. It saves nothing there.
    """

    def __init__(self, number: signal.Signals, save: Callable[[], None], read_wakeup: Callable[[], None]) -> None:
        """Install the handler.

        Args:
            number: The signal.
            save: Called once for each delivery, in any thread. It must not block.
            read_wakeup: Reads Python's wakeup descriptor, and calls `on_wakeup` if that has the signal.
        """
        self.number = number
        self._save = save
        self._read_wakeup = read_wakeup
        self._pid = os.getpid()
        self._handled = False
        self._previous = signal.getsignal(number)
        signal.signal(number, self._handle)

    def on_wakeup(self) -> None:
        """Handle the signal without waiting for the main thread, which may be blocked in a collective."""
        self._handled = True
        self._save()

    def _handle(self, number: int, frame: FrameType | None) -> None:
        if os.getpid() == self._pid:
            self._read_wakeup()
            handled, self._handled = self._handled, False
            if not handled:  # an event loop owns the wakeup descriptor
                self._save()
        if callable(self._previous):
            self._previous(number, frame)

    def uninstall(self) -> None:
        """Restore the previous handler, unless the program has installed another since."""
        if signal.getsignal(self.number) == self._handle:
            signal.signal(self.number, signal.SIG_DFL if self._previous is None else self._previous)


class _SignalState:
    """The signal handling state of this process. Only the main thread may install or remove handlers."""

    def __init__(self, sessions: Callable[[], Iterable[Terminable]]) -> None:
        self.sessions = sessions
        self.read = self.write = -1
        self.done: threading.Event | None = None
        """Set when the thread that saves the newest step has finished. None if it was never started."""
        self.terminating = False
        """Whether the signal will terminate the process once the newest step is safe."""
        self.save_signals: dict[str, _SaveSignal] = {}

    def save(self) -> None:
        """Handle `save_signal` in a new thread, because a signal handler may have interrupted code that holds locks."""
        for session in self.sessions():
            start_new_thread(session.on_save_signal, ())


_process: _SignalState | None = None
_lock = threading.RLock()


def listen(sessions: Callable[[], Iterable[Terminable]], save_signal: str = "") -> int:
    """Start listening for SIGTERM, and for the signal with the name `save_signal` if that is not empty.

    Returns:
        A descriptor that becomes readable when a signal arrives; the caller must then call `handle_wakeup`. -1 if it
        could not be installed, because this is not the main thread or another wakeup descriptor is in use. Only the
        Python handler detects the signal in that case.
    """
    global _process
    if _process is None:
        _process = _SignalState(sessions)
    if threading.current_thread() is not threading.main_thread():
        if save_signal and save_signal not in _process.save_signals:
            why = "only the main thread can install a signal handler"
            get_logger("client").warning("save_signal_ignored", why=why, hint="Call attach() in the main thread.")
        return _process.read
    if _process.read < 0:
        read, write = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
        before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
        if before < 0:
            _process.read, _process.write = read, write
        else:  # an event loop already owns the wakeup descriptor
            signal.set_wakeup_fd(before, warn_on_full_buffer=False)
            os.close(read)
            os.close(write)
    if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, _handle)
    if save_signal and save_signal not in _process.save_signals:
        _process.save_signals[save_signal] = _SaveSignal(signal.Signals[save_signal], _process.save, handle_wakeup)
    return _process.read


def release() -> None:
    """Restore the original signal handlers after the last session has ended."""
    process = _process
    if process is None or threading.current_thread() is not threading.main_thread() or process.terminating:
        return
    if signal.getsignal(signal.SIGTERM) is _handle:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
    while process.save_signals:
        process.save_signals.popitem()[1].uninstall()
    _close(process)


def _close(process: _SignalState) -> None:
    if process.read < 0:
        return
    before = signal.set_wakeup_fd(-1)
    if before not in (-1, process.write):  # other code has replaced the wakeup descriptor
        signal.set_wakeup_fd(before, warn_on_full_buffer=False)
    for descriptor in (process.read, process.write):
        os.close(descriptor)
    process.read = process.write = -1


def reset_in_child() -> None:
    """Restore the default SIGTERM behavior in a forked child, and stop sharing the parent's wakeup descriptor."""
    global _process, _lock
    process, _process, _lock = _process, None, threading.RLock()
    if process is not None:
        with contextlib.suppress(ValueError, OSError):
            if signal.getsignal(signal.SIGTERM) is _handle:
                signal.signal(signal.SIGTERM, signal.SIG_DFL)
            _close(process)


def handle_wakeup() -> None:
    """Read the wakeup descriptor and act on the signals that arrived. Safe to call from any thread."""
    process = _process
    if process is None or process.read < 0:
        return
    with _lock, contextlib.suppress(OSError):  # another session's thread may have read it first
        received = os.read(process.read, 4096)
        for handler in process.save_signals.values():
            if handler.number in received:
                handler.on_wakeup()
        if signal.SIGTERM in received:
            _start_shutdown(process)


def _handle(number: int, frame: FrameType | None) -> None:
    """Handle SIGTERM in place of the default action."""
    if _process is not None:
        _start_shutdown(_process)


def _start_shutdown(process: _SignalState) -> None:
    with _lock:
        process.terminating = process.terminating or signal.getsignal(signal.SIGTERM) is _handle
        if process.done is not None and not process.done.is_set():
            return  # a shutdown is already in progress
        done = threading.Event()
        # In the main thread, another signal's handler can raise at any call, as a data loader's does for each
        # terminated worker. That could interrupt `Thread.start` and leave it unknown whether the thread is running.
        process.done = done
        start_new_thread(_run, (process, done))


def _run(process: _SignalState, done: threading.Event) -> None:
    try:
        _save_and_terminate(process)
    finally:
        done.set()


def _save_and_terminate(process: _SignalState) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    sessions = list(process.sessions())
    until = time.monotonic() + max((session.exit_wait for session in sessions), default=0.0)
    for session in sessions:
        session.tell()  # first, because sealing can take seconds and the daemon may be terminating too
    for session in sessions:
        session.hurry()
    for session in sessions:
        session.wait_safe(max(0.0, until - time.monotonic()))
    if process.terminating:
        # signal.signal works only in the main thread, which may be blocked forever.
        ctypes.CDLL(None).signal(int(signal.SIGTERM), None)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(KILL_GRACE)
        get_logger("client").warning("not_ended", why="SIGTERM did not terminate this process", note="it continues")
        process.terminating = False


def is_terminating() -> bool:
    """Return whether SIGTERM has arrived, and will end the process without running any more of its code."""
    return _process is not None and _process.terminating


def _was_received() -> bool:
    """Return whether SIGTERM has arrived, even if the program's own handler took it."""
    handle_wakeup()
    return _process is not None and _process.done is not None


def _refuse_next_training(job: str) -> None:
    """Exit if `baftd run` is ending this attempt. The next stage would save what it made of half-trained weights."""
    if RESTART_VARIABLE in os.environ and _was_received():
        get_logger("client").warning("not_started", job=job, why="the process has received SIGTERM", note="it exits")
        raise SystemExit(128 + signal.SIGTERM)


def wait_if_signaled(session: Terminable) -> None:
    """Wait for a shutdown in progress, for a process that exits from its own SIGTERM handler.

    If other signal handlers raise during the wait, the first such exception is re-raised afterward.
    """
    until, raised = time.monotonic() + session.exit_wait + KILL_GRACE, None
    while (left := until - time.monotonic()) > 0:
        try:
            handle_wakeup()  # the I/O thread and the Python handler may not have seen the signal yet
            with _lock:  # another thread may be starting the shutdown
                done = _process.done if _process is not None else None
            if done is None or done.wait(left):
                break
        except Exception as error:  # noqa: BLE001 - KeyboardInterrupt still interrupts the wait
            raised = raised or error
    if raised is not None:
        raise raised


def pause_if_terminating(session: Terminable) -> None:
    """Block the training thread if the process is terminating and needs no further step.

    Called just before and after the state changes.
    """
    process = _process
    if process is not None and process.terminating:
        session.hurry()
        until = time.monotonic() + session.exit_wait + KILL_GRACE
        while process.terminating and not session.needs_another_step() and time.monotonic() < until:
            time.sleep(PAUSE_POLL_INTERVAL)
