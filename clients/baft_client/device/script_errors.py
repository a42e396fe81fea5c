"""Errors of the script's own operations that the framework reports to baftd instead of the script.

Frameworks launch operations asynchronously and report a failure once, to the next caller that waits for the launches.
If that is baftd, the error is kept here until `LoopCheckpointer` can raise it, and no snapshot starts meanwhile. A
failure of baftd's own copy or allocation does not belong here: it only skips a snapshot.

The error is kept per process, like the framework's launch queue.
"""

from __future__ import annotations

from collections import deque

from baftd.errors import Degraded

__all__ = ["check_none_deferred", "defer", "raise_deferred"]

_deferred: deque[Exception] = deque()


def defer(error: Exception) -> Degraded:
    """Keep `error` for `raise_deferred`, and return the exception with which to abort the snapshot. Any thread."""
    if not _deferred:  # later errors are consequences of the first
        _deferred.append(error)
    return _describe(error)


def check_none_deferred() -> None:
    """Raise Degraded if the script has yet to receive an error, so that its state may be incomplete."""
    if _deferred:
        raise _describe(_deferred[0])


def raise_deferred() -> None:
    """Raise the error that was passed to `defer`, unchanged and once."""
    if _deferred:
        raise _deferred.popleft()


def _describe(error: Exception) -> Degraded:
    message = str(error).strip().partition("\n")[0].rstrip(".")
    return Degraded(f"an operation of the training step failed on the device: {message}.")
