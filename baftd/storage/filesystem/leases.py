"""Liveness of readers and writers in a shared directory, derived from their temporary files.

For a file created on this node, the process is checked directly. A process on another node modifies its file
periodically, and counts as dead after `LEASE_TIMEOUT` seconds without a change. The file's age is measured against a
newly created file, so node clocks are never compared.

On file systems where clients set timestamps, such as Lustre, clocks may differ by up to `LEASE_TIMEOUT` minus
`RENEW_INTERVAL` before a live process is considered dead. That can cost a checkpoint or a restore source, but never
corrupts data: temporary files are never restored, and all reads are verified.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable
from types import TracebackType

from baftd.storage.base.paths import READING, WriterIdentity, is_temporary, temporary_target
from baftd.storage.io.file_ops import FileOps

__all__ = ["LEASE_TIMEOUT", "RENEW_INTERVAL", "LeaseChecker", "ReadLease"]

LEASE_TIMEOUT = 1800.0
"""Seconds until an unmodified file expires. A durable write modifies its file at least once a minute."""
RENEW_INTERVAL = 60.0
"""Seconds between renewals of a read lease."""


class LeaseChecker:
    """Checks whether temporary files in the writable `directory` and its subdirectories have a live owner."""

    def __init__(self, ops: FileOps, writer: WriterIdentity, directory: str) -> None:
        self._ops = ops
        self._writer = writer
        self._directory = directory
        self._now: float | None = None

    def is_dead(self, path: str, *, fenced: bool = False) -> bool:
        """Return whether `path` is a temporary file whose owner is dead.

        With `fenced`, files that other nodes were writing count as dead, because their attempt can no longer publish
        them.
        """
        name = os.path.basename(path)
        final = temporary_target(name)
        if not final or (self._writer.is_from_this_node(name) and self._writer.is_live(name)):
            return False
        if self._writer.is_from_this_node(name) or (fenced and final != READING):
            return True
        try:
            changed = self._ops.stat(path).st_mtime
        except FileNotFoundError:
            return False  # renamed, or removed by another node
        return self._file_system_time() - changed > LEASE_TIMEOUT

    def find_holder(self, directory: str, names: Iterable[str], purpose: str) -> str:
        """Describe the live owner of a temporary file for `purpose` among `names`, or return "" if there is none."""
        for name in names:
            if is_temporary(name) and temporary_target(name) == purpose and not self.is_dead(f"{directory}/{name}"):
                return self._writer.describe_owner(name)
        return ""

    def _file_system_time(self) -> float:
        """Return the file system's current time, measured once and cached."""
        if self._now is None:
            path = f"{self._directory}/{self._writer.temporary('clock')}"
            self._ops.close(self._ops.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
            try:
                self._now = self._ops.stat(path).st_mtime
            finally:
                self._ops.unlink(path)
        return self._now


class ReadLease:
    """A context manager that keeps all nodes from deleting the checkpoint in `directory`. Call `renew` periodically.

    If the directory is read-only or full, reading proceeds without a lease. All data is verified, so a concurrent
    deletion is detected.
    """

    def __init__(self, ops: FileOps, writer: WriterIdentity, directory: str, clock: Callable[[], float]) -> None:
        """Prepare the lease. `clock` returns monotonic seconds."""
        self._ops = ops
        self._path = f"{directory}/{writer.temporary(READING)}"
        self._clock = clock
        self._renewed = clock()

    def __enter__(self) -> ReadLease:
        with contextlib.suppress(OSError):  # best effort; the read itself reports a missing directory
            self._ops.close(self._ops.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with contextlib.suppress(OSError):  # never created, or it expires after `LEASE_TIMEOUT`
            self._ops.unlink(self._path)

    def renew(self) -> None:
        """Renew the lease if it is due. Cheap, and safe to call from any thread."""
        now = self._clock()
        if now - self._renewed >= RENEW_INTERVAL:
            self._renewed = now
            with contextlib.suppress(OSError):  # best effort
                self._ops.touch(self._path)
