"""Locks that give each job's slots to one daemon.

The lock in `run_dir` is not enough: that directory can be deleted, and two daemons may have different ones. These locks
are on the job's own directory, so they last exactly as long as what they protect, and need no space.
"""

from __future__ import annotations

import fcntl
import os
import struct
import zlib
from typing import Literal

from baftd.errors import TryAgain

__all__ = ["JobLocks"]

_FLOCK = struct.Struct("@hhqqi4x")
"""struct flock: type, whence, start, length, pid."""
_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC


class JobLocks:
    """The job directories that one daemon has locked. `socket` is that daemon's socket path.

    `flock` provides the exclusion. A read lock on a byte derived from the socket path tells others who holds it.
    """

    def __init__(self, socket: str | os.PathLike[str]) -> None:
        self._key = zlib.crc32(os.fsencode(socket))
        self._held: dict[str, int] = {}

    def acquire(self, path: str) -> None:
        """Lock a directory. Raises `TryAgain` if another daemon has it, or `OSError`."""
        self.release(path)
        fd = os.open(path, _FLAGS)
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(fcntl.F_RDLCK, os.SEEK_SET, self._key, 1, 0))
        except OSError as error:
            os.close(fd)
            raise (self.refusal(path) if isinstance(error, BlockingIOError) else error) from None
        self._held[path] = fd

    def release(self, path: str) -> None:
        """Unlock a directory, if it is locked."""
        if path in self._held:
            os.close(self._held.pop(path))

    def other_owner(self, path: str) -> Literal["same socket", "other socket"] | None:
        """Return which kind of other daemon has locked a directory, if any."""
        if path in self._held:
            return None
        try:
            fd = os.open(path, _FLAGS)
        except (FileNotFoundError, NotADirectoryError):
            return None
        try:
            query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            kind, _, start, _, _ = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_OFD_GETLK, query))
        finally:
            os.close(fd)
        return None if kind == fcntl.F_UNLCK else "same socket" if start == self._key else "other socket"

    @staticmethod
    def refusal(path: str) -> TryAgain:
        """Return the error for a directory that another daemon has locked."""
        return TryAgain(
            f"another daemon is already running and owns the slots in {path}.",
            hint="If its run_dir was removed, it creates that again when it can. Otherwise stop it (`pgrep -a baftd`), "
            "or give this daemon its own shm_dir.",
        )
