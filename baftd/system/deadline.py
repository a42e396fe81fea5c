"""Probe directories, and bound the wait for a call that may block on a file system."""

from __future__ import annotations

import errno
import os
import queue
import tempfile
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from contextlib import contextmanager, suppress
from typing import Any, Generic, TypeVar

from baftd.errors import Degraded

__all__ = [
    "HUNG_TIMEOUT",
    "RepeatedCall",
    "call_with_deadline",
    "check_responsive",
    "probe_write",
    "reporting_unreadable",
    "start_call",
]

HUNG_TIMEOUT = 10.0
"""Seconds without a response after which a directory counts as hung."""

T = TypeVar("T")

_overdue: dict[str, futures.Future[Any]] = {}
os.register_at_fork(after_in_child=_overdue.clear)


def start_call(function: Callable[[], T], name: str) -> futures.Future[T]:
    """Call `function` in a new thread that does not keep the process from exiting.

    No signal frees a thread that is blocked on a file system, so it must not come from a pool.
    """
    future: futures.Future[T] = futures.Future()
    future.set_running_or_notify_cancel()
    try:
        threading.Thread(target=_complete, args=(future, function), name=name, daemon=True).start()
    except RuntimeError:  # the interpreter is exiting, or there are too many threads
        _complete(future, function)
    return future


def _complete(future: futures.Future[T], function: Callable[[], T]) -> None:
    try:
        future.set_result(function())
    except BaseException as error:  # noqa: BLE001 - the future raises it
        future.set_exception(error)


class RepeatedCall(Generic[T]):
    """Like `start_call` for a function that is called often. It keeps its thread, unless that is still blocked."""

    def __init__(self, function: Callable[[], T], name: str) -> None:
        self._function = function
        self._name = name
        self._calls: queue.SimpleQueue[futures.Future[T] | None] | None = None
        self._last: futures.Future[T] | None = None

    def start(self) -> futures.Future[T]:
        """Call the function, without waiting for an earlier call."""
        if self._last is not None and not self._last.done():
            self.close()
        if self._calls is None:
            calls: queue.SimpleQueue[futures.Future[T] | None] = queue.SimpleQueue()
            try:
                threading.Thread(target=self._serve, args=(calls,), name=self._name, daemon=True).start()
            except RuntimeError:
                return start_call(self._function, self._name)
            self._calls = calls
        self._last = futures.Future()
        self._last.set_running_or_notify_cancel()
        self._calls.put(self._last)
        return self._last

    def close(self) -> None:
        """Let the thread end once its call has returned."""
        if self._calls is not None:
            self._calls.put(None)
            self._calls = None

    def _serve(self, calls: queue.SimpleQueue[futures.Future[T] | None]) -> None:
        for future in iter(calls.get, None):
            _complete(future, self._function)


def call_with_deadline(path: str | os.PathLike[str], function: Callable[[], T], timeout: float = HUNG_TIMEOUT) -> T:
    """Return the result of `function`, which accesses `path`.

    Raises:
        TimeoutError: It has not returned within `timeout` seconds, or an earlier call for `path` still has not. This
            is an `OSError` with `ETIMEDOUT`.
    """
    path = os.fspath(path)
    earlier = _overdue.pop(path, None)
    if earlier is not None and not earlier.done():
        _overdue[path] = earlier
    else:
        future = start_call(function, "baftd-deadline")
        if futures.wait([future], timeout).done:
            return future.result()
        _overdue[path] = future
    raise TimeoutError(errno.ETIMEDOUT, "its file system is hung", path)


def probe_write(directory: str | os.PathLike[str]) -> None:
    """Write a page to a file that leaves no trace. Blocks. Raises `OSError`.

    The file is not synced: that would wait for running durable writes, and make a busy disk look hung.
    """
    with tempfile.TemporaryFile(dir=directory, prefix=".baftd-probe-", buffering=0) as file:
        file.write(bytes(4096))


def check_responsive(setting: str, path: str | os.PathLike[str]) -> None:
    """Raise `Degraded` if the directory of a setting is hung or fails. One that is missing or private passes."""
    with reporting_unreadable(setting, path), suppress(FileNotFoundError, NotADirectoryError, PermissionError):
        call_with_deadline(path, lambda: os.statvfs(path))


@contextmanager
def reporting_unreadable(setting: str, path: str | os.PathLike[str]) -> Iterator[None]:
    """Turn an `OSError` into `Degraded`, naming the directory of a setting."""
    try:
        yield
    except OSError as error:
        raise Degraded(
            f"{setting} {os.fspath(path)} cannot be read: {error.strerror}.",
            hint="Check the mount, its server and the kernel log (dmesg).",
        ) from error
