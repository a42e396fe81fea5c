"""Test the interaction between the SIGTERM thread and the training thread."""

from __future__ import annotations

import signal
import threading
import time
from _thread import start_new_thread
from typing import Any

import pytest

from baft_client.process import sigterm


class _Ends:
    """A session with nothing to save."""

    exit_wait = 5.0

    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds
        self.safe = threading.Event()

    def tell(self) -> None:
        """Nobody to tell."""

    def hurry(self) -> None:
        """Nothing to seal."""

    def wait_safe(self, timeout: float) -> None:
        """Takes its time."""
        time.sleep(self.seconds)
        self.safe.set()


def test_a_thread_that_is_only_about_to_start_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """The signal wakes an I/O thread and the program's own handler at once: the handler may leave the session before
    the I/O thread has got round to starting what it has made."""
    made, waits, session = threading.Event(), threading.Event(), _Ends()

    def late(*given: Any) -> int:
        made.set()
        waits.wait(0.2)  # for as long as nobody else can go on, or the other thread has found it not started
        return start_new_thread(*given)

    process = sigterm._SignalState(lambda: [session])
    monkeypatch.setattr(sigterm, "_process", process)
    monkeypatch.setattr(sigterm, "start_new_thread", late)
    woken = threading.Timer(0, sigterm._start_shutdown, (process,))
    woken.start()
    assert made.wait(10)
    sigterm.wait_if_signaled(session)
    waits.set()
    assert session.safe.is_set()
    woken.join(10)


def test_an_error_that_a_handler_raises_does_not_end_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    """Workers of a loader are told to end as well, and for each that has the loader's handler raises one."""
    session = _Ends(0.5)
    process = sigterm._SignalState(lambda: [session])
    monkeypatch.setattr(sigterm, "_process", process)
    raised: list[int] = []

    def handler(number: int, frame: object) -> None:
        raised.append(number)
        raise RuntimeError(f"worker {len(raised)} is killed by signal")

    before = signal.signal(signal.SIGUSR1, handler)
    main = threading.main_thread().ident
    assert main is not None
    timers = [threading.Timer(seconds, signal.pthread_kill, (main, signal.SIGUSR1)) for seconds in (0.1, 0.2)]
    try:
        sigterm._start_shutdown(process)
        for timer in timers:
            timer.start()
        with pytest.raises(RuntimeError, match="worker 1 "):
            sigterm.wait_if_signaled(session)
        assert (session.safe.is_set(), len(raised)) == (True, 2)
    finally:
        for timer in timers:
            timer.join()
        signal.signal(signal.SIGUSR1, before)
