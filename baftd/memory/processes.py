"""Detect whether the process that holds a slot is alive. Three methods are used, in order of preference.

1. A pidfd, which reports the exit immediately through poll. PIDs are reused, so a PID is always paired with the
   process's start time.
2. The POSIX record lock that the client holds on its lock file. This covers other PID namespaces, for which peer
   credentials report PID 0. A record lock ends with the process that took it, whereas flock and OFD locks
   would survive in a killed trainer's forked data loader workers. Such a process gets a lock file of its own, so that
   neither its predecessor nor its successor can be mistaken for it.
3. Heartbeats, until the lock is first seen.

The lock also shows the client's protocol to a daemon that has never talked to it: under protocol n, it covers the file
from byte n - 1 on. Such ranges all overlap, so clients of different protocols still exclude each other.
"""

from __future__ import annotations

import errno
import fcntl
import os
import select
import struct
from collections.abc import Callable
from typing import NamedTuple, Protocol

import xxhash

from baftd.errors import UsageError
from baftd.protocol import PROTOCOL
from baftd.system import syscalls
from baftd.system.procfs import start_time, stat_fields

__all__ = [
    "Heartbeat",
    "HeldLock",
    "Liveness",
    "LockHolder",
    "LockWatch",
    "ProcessHandle",
    "RecordLock",
    "is_process_key",
    "is_running",
    "lock_holder",
    "process_key",
    "watch",
]

# struct flock of 64-bit Linux: short type, short whence, off_t start, off_t len, pid_t pid
_FLOCK = struct.Struct("@hhqqi4x")
_TO_END = 0
"""The length of a lock without an end."""

_KEY_BIT = 1 << 52
"""Set in every process key, and in no start time."""


def process_key(namespace: int, pid: int, start: int, rank: int) -> int:
    """Return the number that replaces the start time in the identity of a process in another PID namespace.

    PID and start time are not unique there: containers that start together can agree in both. The rank distinguishes
    trainers that do not report their namespace.
    """
    return _KEY_BIT | xxhash.xxh64_intdigest(f"{namespace} {pid} {start} {rank}".encode()) % _KEY_BIT


def is_process_key(start: int) -> bool:
    """Return whether `start` is a `process_key` and not a start time."""
    return start >= _KEY_BIT


def is_running(pid: int, start: int) -> bool:
    """Check /proc for the process. A zombie counts as running until its other threads have exited."""
    fields = stat_fields(pid)
    if fields is None or int(fields[19]) != start:
        return False
    state, threads = fields[0], int(fields[17])
    return state not in (b"Z", b"X") or threads > 1


class Liveness(Protocol):
    """Tracks whether a process is alive."""

    method: str
    """The detection method: "pidfd", "lock" or "heartbeat"."""

    @property
    def needs_heartbeats(self) -> bool:
        """Whether `alive` currently depends on `beat`."""
        ...

    def alive(self) -> bool:
        """Return False once the process is known to have exited. A zombie counts as exited."""
        ...

    def fileno(self) -> int:
        """Return a descriptor that becomes readable on exit, or -1 if `alive` must be polled."""
        ...

    def beat(self) -> None:
        """Record a heartbeat from the process."""
        ...

    def close(self) -> None:
        """Release any resources."""
        ...


class ProcessHandle:
    """Tracks a process through a pidfd. Create it with `open`."""

    method = "pidfd"
    needs_heartbeats = False

    def __init__(self, pid: int, start: int, fd: int) -> None:
        self.pid = pid
        self.start = start
        self._fd = fd

    @classmethod
    def open(cls, pid: int, start: int) -> ProcessHandle | None:
        """Open the process `pid` with start time `start`. Return None if it has exited, even if the PID was reused.

        Raises `OSError` if pidfds are unavailable (before Linux 5.3, or forbidden) or /proc hides the process.
        """
        if pid <= 0:
            return None
        try:
            fd = syscalls.pidfd_open(pid)
        except ProcessLookupError:
            return None
        except OSError as error:
            if error.errno == errno.EINVAL:  # a thread ID, not a process
                return None
            raise
        # Check the start time only after opening the pidfd, so that PID reuse cannot race with the check.
        handle = cls(pid, start, fd)
        found = start_time(pid)
        if found == start:
            return handle
        hidden = found is None and handle.alive()
        handle.close()
        if hidden:
            raise PermissionError(errno.EACCES, f"/proc does not show process {pid} (mounted with hidepid?)")
        return None

    def alive(self) -> bool:
        """Return whether the process is running."""
        if self._fd < 0:
            return False
        poll = select.poll()
        poll.register(self._fd, select.POLLIN)
        return not poll.poll(0)

    def fileno(self) -> int:
        """Return the pidfd, which becomes readable when the process exits."""
        return self._fd

    def beat(self) -> None:
        """Do nothing: a pidfd needs no heartbeats."""

    def close(self) -> None:
        """Close the pidfd."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class RecordLock:
    """The POSIX record lock that a client holds to show that it is alive. The daemon creates the file.

    The kernel releases the lock when the process closes *any* descriptor of the file, so nothing else in the process
    may open it. A forked child does not inherit the lock and should call `forget`.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        self.path = os.fspath(path)
        self._fd = -1

    def acquire(self) -> bool:
        """Try to take the lock. Return False if another process holds it. Raise `OSError` if the file is missing."""
        if self._fd < 0:
            self._fd = os.open(self.path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, _TO_END, PROTOCOL - 1)
        except OSError as error:
            if error.errno in (errno.EACCES, errno.EAGAIN):
                self.release()
                return False
            raise
        return True

    def release(self) -> None:
        """Release the lock."""
        self.forget()

    def forget(self) -> None:
        """Close the descriptor. This releases the lock in the process that took it, but not in a forked child."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class LockHolder(NamedTuple):
    """The process that holds a record lock. `pid` is 0 if it is not visible."""

    pid: int
    protocol: int


def lock_holder(path: str | os.PathLike[str]) -> LockHolder | None:
    """Return the process that holds the record lock on `path`, or None if there is none.

    A missing file counts as unlocked. Call this only for other processes' files: the caller's own lock is not reported,
    and this call would release it.
    """
    lock = HeldLock.open(path)
    if lock is None:
        return None
    lock.close()
    return lock.holder


def _query_lock(fd: int) -> LockHolder | None:
    query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, _TO_END, 0)
    kind, _, start, _, pid = _FLOCK.unpack(fcntl.fcntl(fd, fcntl.F_GETLK, query))
    return None if kind == fcntl.F_UNLCK else LockHolder(pid=max(pid, 0), protocol=start + 1)


class HeldLock:
    """Another process's record lock. The file stays open, so that deleting it does not look like an exit."""

    def __init__(self, fd: int, holder: LockHolder) -> None:
        self.holder = holder
        self._fd = fd

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> HeldLock | None:
        """Open the lock on `path`. Return None if the file is missing or not locked."""
        try:
            fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW | os.O_CLOEXEC)
        except FileNotFoundError:
            return None
        holder = None
        try:
            holder = _query_lock(fd)
        finally:
            if holder is None:
                os.close(fd)
        return None if holder is None else cls(fd, holder)

    def is_held(self) -> bool:
        """Return whether the file is still locked."""
        return self._fd >= 0 and _query_lock(self._fd) is not None

    def close(self) -> None:
        """Close the file."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


class Heartbeat:
    """Considers a process alive while its heartbeats arrive within `timeout` seconds of the monotonic `clock`."""

    method = "heartbeat"
    needs_heartbeats = True

    def __init__(self, clock: Callable[[], float], timeout: float) -> None:
        if timeout <= 0:
            raise UsageError(f"the heartbeat timeout must be positive, got {timeout} s.")
        self._clock = clock
        self._timeout = timeout
        self._last_beat = clock()

    def beat(self) -> None:
        """Record a heartbeat from the process."""
        self._last_beat = self._clock()

    def alive(self) -> bool:
        """Return whether a heartbeat arrived within the timeout."""
        return self._clock() - self._last_beat <= self._timeout

    def fileno(self) -> int:
        """Return -1: heartbeats must be polled."""
        return -1

    def close(self) -> None:
        """Do nothing: there are no resources to release."""


class LockWatch:
    """Tracks a process through its record lock.

    The client takes the lock only after the daemon has created the file, so heartbeats are used until the lock is first
    seen. If the processes of a rank share the file, a restarted trainer may take the lock between two polls. To tell
    the two apart, pass the PID and start time as `process`.
    """

    method = "lock"

    def __init__(
        self, path: str | os.PathLike[str], heartbeat: Heartbeat, process: tuple[int, int] | None = None
    ) -> None:
        self._process = process
        self._path = os.fspath(path)
        self._heartbeat = heartbeat
        self._lock: HeldLock | None = None

    def alive(self) -> bool:
        """Check that the process has not exited and that the lock is held."""
        if self._process is not None and not is_running(*self._process):
            return False
        if self._lock is not None:
            return self._lock.is_held()
        try:
            self._lock = HeldLock.open(self._path)
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                raise
        return self._lock is not None or self._heartbeat.alive()

    @property
    def needs_heartbeats(self) -> bool:
        """Whether the lock has not been seen yet."""
        return self._lock is None

    def beat(self) -> None:
        """Record a heartbeat from the process."""
        self._heartbeat.beat()

    def fileno(self) -> int:
        """Return -1: the lock must be polled."""
        return -1

    def close(self) -> None:
        """Close the lock file."""
        if self._lock is not None:
            self._lock.close()


def watch(
    pid: int,
    start: int,
    *,
    lock_path: str | os.PathLike[str] | None,
    clock: Callable[[], float],
    timeout: float,
    pidfd_open: Callable[[int, int], ProcessHandle | None] = ProcessHandle.open,
) -> Liveness | None:
    """Track a client by pidfd, else by its lock, else by heartbeats. Return None if it has already exited.

    `pid` comes from the peer credentials and is 0 for another PID namespace. The client reports `start` itself.
    """
    if pid > 0:
        try:
            return pidfd_open(pid, start)
        except OSError as error:
            if error.errno not in (errno.ENOSYS, errno.EPERM, errno.EACCES, errno.EMFILE, errno.ENFILE):
                raise
    heartbeat = Heartbeat(clock, timeout)
    if lock_path is None:
        return heartbeat
    try:
        visible = pid > 0 and start_time(pid) == start
    except OSError:  # /proc is mounted with hidepid, or no descriptor is free
        visible = False
    return LockWatch(lock_path, heartbeat, (pid, start) if visible else None)
