"""Skip the teardown of an interpreter that an uncaught exception has ended.

With PyTorch loaded, destroying all modules takes most of a second, and a restart has to wait for it. Threads are still
joined, all `atexit` handlers run, and open files are closed. Only `__del__` methods and C-level exit handlers are lost.
"""

from __future__ import annotations

import _io
import atexit
import contextlib
import ctypes
import gc
import io
import os
import sys
from collections.abc import Callable
from typing import Any, cast

__all__ = ["call_after_handlers", "exit_after_handlers", "flush_output", "has_crashed"]


def has_crashed() -> bool:
    """Return whether the main thread has ended with an uncaught exception. Call this from an exit handler."""
    if hasattr(sys, "ps1") or sys.flags.inspect or "pytest" in sys.modules:  # these keep exceptions that they survive
        return False
    return isinstance(getattr(sys, "last_value", None), Exception)


def exit_after_handlers() -> None:
    """Exit with status 1 after the last `atexit` handler, if the process has crashed by then."""
    call_after_handlers(_exit_if_crashed)


def call_after_handlers(function: Callable[[], None]) -> None:
    """Call `function` after the last `atexit` handler of this process, but not of its forked children."""
    atexit.register(id, _LastCall(function))


class _LastCall:
    """`atexit` releases the arguments of its handlers only after it has called all of them, in whatever order."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._pid = os.getpid()

    def __del__(self) -> None:
        # A caller would be a script that clears or runs the handlers itself.
        if self._pid == os.getpid() and sys._getframe().f_back is None:
            self._function()


def _exit_if_crashed() -> None:
    if has_crashed():
        _close_files()
        os._exit(1)


def _close_files() -> None:
    streams: list[Any] = [sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__]
    files: list[Any] = [one for one in gc.get_objects() if issubclass(type(one), _io._IOBase)]
    # Outermost first, so that a compressor can still write its trailer.
    files.sort(key=lambda one: (not isinstance(one, io.TextIOBase), type(one).__module__ == "_io"))
    for file in files:
        with contextlib.suppress(Exception):  # the interpreter ignores these errors too
            # Closing a reader would wait for a thread that is blocked in it.
            if file.writable() and not any(file is one or file is getattr(one, "buffer", None) for one in streams):
                file.flush() if isinstance(file, io.FileIO) else file.close()
    flush_output()


def flush_output() -> None:
    """Flush the standard streams of Python, and all streams of the C library."""
    for stream in (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__):
        with contextlib.suppress(Exception):
            cast(Any, stream).flush()
    ctypes.CDLL(None).fflush(None)
