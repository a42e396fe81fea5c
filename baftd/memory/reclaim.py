"""Let the daemon ask each `baftd run` for the memory of its templates, before it refuses an allocation.

A run listens on a socket in its own directory under `run_dir`. That also works from another container, whose processes
the daemon cannot see.
"""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

from baftd.system.deadline import call_with_deadline

__all__ = ["RUN_DIRECTORY_PREFIX", "ReclaimListener", "reclaim"]

RUN_DIRECTORY_PREFIX = "baftd-run-"
TIMEOUT = 3.0
_SOCKET_NAME = "reclaim.sock"
_FREED = b"freed"


def reclaim(run_dir: Path, missing: int) -> bool:
    """Ask the runs to free `missing` bytes, and return whether one has."""

    def ask_all() -> bool:
        return any(_ask(path.parent, missing) for path in run_dir.glob(f"{RUN_DIRECTORY_PREFIX}*/{_SOCKET_NAME}"))

    try:
        return call_with_deadline(f"the runs in {run_dir}", ask_all, TIMEOUT)
    except OSError:  # the allocation fails with its own error
        return False


def _ask(directory: Path, missing: int) -> bool:
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as channel, _short_address(directory) as address:
            channel.settimeout(TIMEOUT)
            channel.connect(address)
            channel.send(b"%d" % missing)
            return channel.recv(len(_FREED)) == _FREED
    except OSError:  # that run has been killed, or is stopped
        return False


class ReclaimListener:
    """The socket of one run. Raises `OSError`."""

    def __init__(self, directory: Path) -> None:
        with _short_address(directory) as address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            try:
                self._socket.bind(address)
                self._socket.listen()
            except OSError:
                self._socket.close()
                raise

    def fileno(self) -> int:
        """Return a descriptor that is readable when there is a request."""
        return self._socket.fileno()

    def answer(self, free: Callable[[int], bool]) -> None:
        """Serve a request. `free` takes the missing bytes, and returns whether it has freed any."""
        channel, _ = self._socket.accept()
        with channel, contextlib.suppress(ConnectionError, TimeoutError):  # the daemon has given up
            channel.settimeout(TIMEOUT)
            request = channel.recv(32)
            if request.isdigit() and free(int(request)):
                channel.send(_FREED)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


@contextlib.contextmanager
def _short_address(directory: Path) -> Iterator[str]:
    """Yield the socket's path in a form that stays below the limit of 108 bytes."""
    descriptor = os.open(directory, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET_NAME}"
    finally:
        os.close(descriptor)
