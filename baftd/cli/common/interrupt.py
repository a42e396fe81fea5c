"""Unwind a command on SIGTERM and SIGHUP as on Ctrl-C, and report what it has changed by then.

The arguments of a `KeyboardInterrupt` are sentences for the user, which follow "baftd: interrupted."
"""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from baftd.cli.common.render import print_stderr

TERMINATING_SIGNALS = (signal.SIGTERM, signal.SIGHUP)
SIGNAL_STATUS = 128
"""A shell reports this number plus the signal's as the exit status."""


class Terminated(KeyboardInterrupt):
    """SIGTERM or SIGHUP has arrived."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.number = number


@contextmanager
def unwind_on_termination() -> Iterator[None]:
    """Raise `Terminated` in the block on SIGTERM and SIGHUP, unless they are handled or, as under nohup, ignored."""
    with ExitStack() as stack:
        if threading.current_thread() is threading.main_thread():
            for number in TERMINATING_SIGNALS:
                if signal.getsignal(number) == signal.SIG_DFL:
                    stack.callback(signal.signal, number, signal.SIG_DFL)
                    signal.signal(number, _terminate)
        yield


def _terminate(number: int, frame: object) -> None:
    # `timeout` and a closing terminal send their signal twice, which must not cut the cleanup short.
    error = sys.exc_info()[1]
    while error is not None:
        if isinstance(error, KeyboardInterrupt):
            return
        error = error.__context__
    raise Terminated(number)


@contextmanager
def on_interrupt(sentence: str | Callable[[], str]) -> Iterator[None]:
    """If the block is interrupted, tell the user what has changed and how to undo it.

    Args:
        sentence: The text, or a function that returns it after the block has unwound. Of nested blocks, the innermost
            one that has a text is reported.
    """
    try:
        yield
    except KeyboardInterrupt as interrupt:
        if not any(interrupt.args):
            interrupt.args = (sentence if isinstance(sentence, str) else sentence(),)
        raise


def report_interrupt(interrupt: KeyboardInterrupt) -> int:
    """Print the interruption with its sentence, and return the exit status."""
    with suppress(OSError):  # After a hangup, the terminal is gone.
        print_stderr(" ".join(["interrupted.", *filter(None, interrupt.args)]))
    return SIGNAL_STATUS + (interrupt.number if isinstance(interrupt, Terminated) else signal.SIGINT)


def exit_if_terminated(status: int) -> None:
    """If `status` stands for SIGTERM or SIGHUP, die of that signal, which systemd counts as a clean stop."""
    if (number := status - SIGNAL_STATUS) in TERMINATING_SIGNALS:
        signal.raise_signal(number)
