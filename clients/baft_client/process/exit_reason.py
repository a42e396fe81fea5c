"""Find out why the training script is ending."""

from __future__ import annotations

import sys

__all__ = ["current_error", "is_interrupted"]


def current_error() -> BaseException | None:
    """Return the exception that is being handled or, in an exit handler, the one that ended the script."""
    return sys.exc_info()[1] or getattr(sys, "last_value", None)


def is_interrupted() -> bool:
    """Return True if the current exception is a request to stop."""
    error = current_error()
    return isinstance(error, KeyboardInterrupt) or (isinstance(error, SystemExit) and not error.code)
