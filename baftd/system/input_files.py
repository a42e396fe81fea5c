"""Read a file that a user names, in bounded time and memory."""

from __future__ import annotations

import errno
import os
import select
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from baftd.errors import UsageError
from baftd.limits import FileLimit

__all__ = ["read_input", "read_limited", "within_memory"]

_BLOCK_BYTES = 1 << 20
_WRITER_TIMEOUT = 0.5
"""Seconds for a writer to open a named pipe."""
_STREAM_TIMEOUT = 60.0
"""Seconds for a pipe or device to deliver everything."""


def read_input(path: Path, limit: FileLimit) -> bytes:
    """Return the contents of a file. Raise `UsageError` if it cannot be read or exceeds `limit`."""
    try:
        return read_limited(path, limit)
    except OSError as error:
        hint = "Check that it is the right file." if error.errno == errno.EFBIG else ""
        raise UsageError(f"{path} cannot be read: {error.strerror}.", hint=hint) from error


def read_limited(path: Path, limit: FileLimit) -> bytes:
    """Return the contents of a file, pipe or device.

    Raises:
        OSError: It cannot be read, exceeds `limit` (EFBIG), or does not deliver its contents in time (ETIMEDOUT).
    """
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK | os.O_NOCTTY)) as file:
        found = os.fstat(file.fileno())
        if found.st_size > limit.nbytes:
            raise _too_large(limit)
        if stat.S_ISREG(found.st_mode) and found.st_size:  # files in /proc report no size
            return file.read(found.st_size)
        return _read_stream(file.fileno(), limit, is_pipe=stat.S_ISFIFO(found.st_mode))


@contextmanager
def within_memory(what: str) -> Iterator[None]:
    """Turn a `MemoryError` into a `UsageError`. Input within the limits can still be too large for a small machine."""
    try:
        yield
    except MemoryError:
        hint = "Check that the input is the right one, or run the command with more memory."
        raise UsageError(f"there is not enough memory to {what}.", hint=hint) from None


def _read_stream(fd: int, limit: FileLimit, *, is_pipe: bool) -> bytes:
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    deadline = time.monotonic() + _STREAM_TIMEOUT
    # A pipe that no writer has opened yet reads as empty, but does not poll as ready.
    has_writer = bool(poller.poll(1000 * _WRITER_TIMEOUT)) or not is_pipe
    data = bytearray()
    while (remaining := deadline - time.monotonic()) > 0:
        try:
            block = os.read(fd, _BLOCK_BYTES)
        except BlockingIOError:
            has_writer = True
            poller.poll(1000 * remaining)
            continue
        if not block:
            if not data and not has_writer:
                raise OSError(errno.ETIMEDOUT, "it is a pipe that nothing writes to")
            return bytes(data)
        data += block
        if len(data) > limit.nbytes:
            raise _too_large(limit)
    raise OSError(errno.ETIMEDOUT, f"it is a pipe or device that did not end within {_STREAM_TIMEOUT:g} s")


def _too_large(limit: FileLimit) -> OSError:
    return OSError(errno.EFBIG, f"it is larger than {limit.nbytes >> 20:,} MiB, the limit for {limit.kind}")
