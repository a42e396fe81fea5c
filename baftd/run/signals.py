"""Receive the signals that `baftd run` forwards."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterable
from types import FrameType, TracebackType
from typing import Any

from baftd.supervision.model.account import Exit

__all__ = ["FORWARDED", "TERMINATING", "SignalInbox", "signal_name"]

TERMINATING = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
FORWARDED = (*TERMINATING, signal.SIGUSR1, signal.SIGUSR2)

SETTLE_TIME = 0.2
"""Seconds between receiving a signal and forwarding it. A sender that signals each process in turn has finished by
then, and repetitions within that time count as one.
"""


def signal_name(number: int) -> str:
    """Return a name such as "SIGTERM"."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"


class SignalInbox:
    """Collects signals while it is entered. Signals that were ignored, as under `nohup`, stay ignored.

    Attributes:
        save_signal: The number of the `save_signal` setting, or None if it is off.
        termination: The first termination request, or None. The save signal is never one.
        interrupts: Number of SIGINTs so far.
    """

    def __init__(self, save_signal: str) -> None:
        self.termination: int | None = None
        self.interrupts = 0
        self.save_signal = int(signal.Signals[save_signal]) if save_signal else None
        self._received_at: dict[int, float] = {}
        self._previous: dict[int, Any] = {}

    def __enter__(self) -> SignalInbox:
        numbers: Iterable[int] = [number for number in FORWARDED if signal.getsignal(number) != signal.SIG_IGN]
        for number in {*numbers, *filter(None, [self.save_signal])}:
            self._previous[number] = signal.signal(number, self._handle)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        for number, handler in self._previous.items():
            signal.signal(number, signal.SIG_DFL if handler is None else handler)

    def is_termination(self, number: int) -> bool:
        """Return whether a signal asks the command to exit."""
        return number in TERMINATING and number != self.save_signal

    def describe_exit(self) -> Exit | None:
        """Return how `baftd run` ends, if it has been asked to terminate."""
        if self.termination is None:
            return None
        reason = f"`baftd run` received {signal_name(self.termination)}"
        return Exit(status=128 + self.termination, reason=reason, outcome="terminated")

    @property
    def pending(self) -> list[int]:
        """The signals that `take` has not returned yet."""
        return list(self._received_at)

    def take(self) -> list[int]:
        """Remove and return the signals that are due for forwarding, oldest first."""
        due = [number for number, at in list(self._received_at.items()) if time.monotonic() - at >= SETTLE_TIME]
        for number in due:
            del self._received_at[number]
        return due

    def discard(self) -> None:
        """Drop the pending signals, except termination requests."""
        for number in self.pending:
            if not self.is_termination(number):
                del self._received_at[number]

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._received_at.setdefault(number, time.monotonic())
        self.interrupts += number == signal.SIGINT
        if self.termination is None and self.is_termination(number):
            self.termination = number
