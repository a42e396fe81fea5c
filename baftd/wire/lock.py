"""The lock file next to the daemon's socket. It is acquired first, because a second bind would steal a live socket."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
from pathlib import Path

from baftd.errors import TryAgain, UsageError
from baftd.system.procfs import leads_to

__all__ = ["DaemonLock", "recorded_pid"]


class DaemonLock:
    """An exclusive `flock` on a file that contains the holder's PID.

    The kernel releases the lock however the daemon dies, so a leftover file does no harm. The file is never removed,
    because two daemons could then lock different files with the same name.
    """

    def __init__(self, path: Path) -> None:
        """Acquire the lock.

        Raises:
            TryAgain: Another process holds it. The message gives its PID.
            UsageError: The file cannot be opened or locked.
        """
        self.path = path
        try:
            fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except OSError as error:
            raise UsageError(
                f"the lock file {path} cannot be opened: {error.strerror}.",
                hint="Remove it, or set --run-dir or BAFTD_RUN_DIR to a directory that you own.",
            ) from error
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            if error.errno not in (errno.EWOULDBLOCK, errno.EACCES):
                raise UsageError(
                    f"the lock file {path} cannot be locked: {error.strerror}.",
                    hint="Set --run-dir or BAFTD_RUN_DIR to a local file system.",
                ) from error
            holder = f"process {pid}" if (pid := recorded_pid(path)) else "another process"
            raise TryAgain(
                f"a daemon is already running here: {holder} holds {path}.",
                hint="Use it, stop it with `baftd stop`, or give this one another directory with --run-dir.",
            ) from error
        self._fd = fd
        with contextlib.suppress(OSError):  # the lock also works on a full file system
            os.ftruncate(fd, 0)
            os.pwrite(fd, f"{os.getpid()}\n".encode(), 0)

    def is_in_place(self) -> bool:
        """Return whether `path` still leads to the locked file."""
        return leads_to(self.path, self._fd)

    def release(self) -> None:
        """Release the lock and leave the file empty."""
        try:
            if self._fd >= 0:
                os.ftruncate(self._fd, 0)
        finally:
            self.close()

    def close(self) -> None:
        """Release the lock without writing to its file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def recorded_pid(path: Path) -> int | None:
    """Return the process that holds a lock file or has died with it, or None if the file is empty or unreadable."""
    try:
        with path.open("rb") as file:
            text = file.read(32).strip()
    except OSError:
        return None
    return int(text) if text.isdigit() else None
