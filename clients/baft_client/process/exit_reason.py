"""Find out why the training script is ending."""

from __future__ import annotations

import sys
import traceback

__all__ = ["UNFINISHED_EXIT", "current_error", "describe_error", "is_interrupted"]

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
