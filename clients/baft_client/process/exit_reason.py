"""Find out why the training script is ending."""

from __future__ import annotations

import signal
import sys
import traceback

from baft_client.process import sigterm

__all__ = ["UNFINISHED_EXIT", "current_error", "describe_error", "is_deliberate_exit", "is_interrupted"]

UNFINISHED_EXIT = "the process exited without calling finish() or close()"


def current_error() -> BaseException | None:
    """Return the exception that is being handled or, in an exit handler, the one that ended the script."""
    return sys.exc_info()[1] or getattr(sys, "last_value", None)


def describe_error(error: BaseException | None) -> str:
    """Format an exception's type and message for the daemon, or return "" for None. Its `__str__` may fail."""
    if error is None:
        return ""
    text = "".join(traceback.format_exception_only(error)).strip()
    return text[:1000].encode(errors="backslashreplace").decode()[:1000]


def is_interrupted() -> bool:
    """Return True if the current exception is a request to stop."""
    error = current_error()
    return isinstance(error, KeyboardInterrupt) or (isinstance(error, SystemExit) and not error.code)


def is_deliberate_exit(error: BaseException) -> bool:
    """Return True if the script has called `sys.exit()` at a line of its choice, and not to report a failure."""
    if not isinstance(error, SystemExit) or (error.code and not sigterm._was_received()):
        return False
    handlers = {getattr(signal.getsignal(number), "__code__", None) for number in signal.valid_signals()}
    return not any(frame.f_code in handlers for frame, _ in traceback.walk_tb(error.__traceback__))
