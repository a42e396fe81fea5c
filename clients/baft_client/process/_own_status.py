"""Find out whether the script exits with a status of its own, and replace the status of one that does not.

Python tells exit handlers nothing about `SystemExit`, and ignores what they raise.
"""

from __future__ import annotations

import ctypes
import dis
import sys
import threading
from types import FrameType
from typing import Any

from baftd.system.fast_exit import has_crashed

__all__ = ["OwnStatus", "is_failure", "replace_exit_status"]


def is_failure(error: BaseException | None) -> bool:
    """Return whether a script that ends with `error` has a nonzero status."""
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    return error is not None


class OwnStatus:
    """Watches for the exception that leaves the main thread's outermost frame."""

    def __init__(self) -> None:
        self._is_raising_failure = False
        self._has_failed = False

    @property
    def has_failed(self) -> bool:
        """Whether the script is known to have ended with a nonzero status."""
        return self._has_failed or has_crashed()

    def watch(self) -> None:
        """Start watching, unless a debugger does. This slows down Python code, so a healthy job must not call it."""
        if sys.gettrace() is not None or threading.current_thread() is not threading.main_thread():
            return
        frame = sys._getframe()
        while frame.f_back is not None:
            frame = frame.f_back
        frame.f_trace, frame.f_trace_lines = self._trace, False
        sys.settrace(_ignore_call)

    def unwatch(self) -> None:
        """Undo `watch`."""
        if sys.gettrace() is _ignore_call:
            sys.settrace(None)

    def _trace(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "exception":
            self._is_raising_failure = is_failure(argument[1])
        elif event == "return":  # also the event of a frame that an exception leaves
            has_returned = dis.opname[frame.f_code.co_code[frame.f_lasti]].startswith("RETURN")
            self._has_failed |= self._is_raising_failure and not has_returned
            self.unwatch()
        return self._trace


def _ignore_call(frame: FrameType, event: str, argument: Any) -> None:
    """Trace no other frame. Python calls a frame's trace function only while a global one is set."""


def replace_exit_status(status: int) -> None:
    """Have the process exit with `status`, after the interpreter has shut down as usual and all output is flushed."""
    libc = ctypes.CDLL(None)
    register = libc["__cxa_atexit"]  # unlike `atexit`, it passes an argument
    register(libc._exit, ctypes.c_void_p(status), None)
    register(libc.fflush, None, None)  # the last handler runs first
