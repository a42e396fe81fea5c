"""Protection for the ZeroMQ calls that pyzmq does not retry when a signal interrupts them.

An interrupted `Context.term` returns as if it had succeeded, and leaks five descriptors and the I/O thread. An
interrupted `Socket.get_monitor_socket` raises.
"""

from __future__ import annotations

import signal
from collections.abc import Callable
from typing import ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


def call_uninterrupted(function: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
    """Call `function` with this thread's signals blocked. They are delivered afterwards, so the call must be short."""
    # Changing the mask runs pending handlers, which may raise, so the old mask is read first.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        return function(*args, **kwargs)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
