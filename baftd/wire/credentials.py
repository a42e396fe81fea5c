"""Peer credentials and permission checks for the local socket. Identities come from the kernel, never from messages."""

from __future__ import annotations

import contextlib
import os
import re
import socket
import stat
import struct
from collections.abc import Collection
from functools import lru_cache
from pathlib import Path

from msgspec import Struct

from baftd.errors import UsageError
from baftd.settings.table import default_run_dir
from baftd.system import acl
from baftd.system.deadline import call_with_deadline, reporting_unreadable
from baftd.system.procfs import stat_fields

__all__ = [
    "MAX_SOCKET_PATH",
    "Credentials",
    "check_socket_access",
    "check_socket_path",
    "is_dying",
    "is_stopped",
    "listener_pid",
    "parse_peer_address",
    "prepare_run_dir",
]

MAX_SOCKET_PATH = 107
"""Maximum length of a Unix socket path in bytes. `sun_path` holds 108, including the final NUL."""

_UCRED = struct.Struct("@iII")
"""struct ucred: pid, uid, gid."""
_PEER = re.compile(r"^[^:]*:([0-9]+):([0-9]+):([0-9]+)$")


class Credentials(Struct, frozen=True):
    """SO_PEERCRED of a connection. `pid` is 0 for a process in a PID namespace that this one cannot see."""

    uid: int
    gid: int
    pid: int


@lru_cache(maxsize=1024)  # every message has one
def parse_peer_address(text: str | None) -> Credentials | None:
    """Parse ZeroMQ's `Peer-Address` of an ipc frame, `localhost:uid:gid:pid`. Return None for any other format."""
    match = _PEER.match(text or "")
    return Credentials(uid=int(match[1]), gid=int(match[2]), pid=int(match[3])) if match else None


def listener_pid(connected: socket.socket) -> int:
    """Return the PID that listens at the other end of a Unix socket, or 0 if it is in another PID namespace."""
    pid: int = _UCRED.unpack(connected.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[0]
    return pid


def is_stopped(pid: int) -> bool:
    """Return whether a signal (SIGSTOP, Ctrl-Z) or a debugger has stopped the process. False if it is unknown."""
    return _state(pid) in ("T", "t")


def is_dying(pid: int) -> bool:
    """Return whether the process was killed but has not exited, because one of its threads is blocked in the kernel."""
    return _state(pid) == "Z"


def _state(pid: int) -> str:
    try:
        fields = stat_fields(pid)
    except OSError:  # /proc hides the processes of other users
        return ""
    return fields[0].decode() if fields else ""


def check_socket_path(path: Path) -> Path:
    """Return `path`. Raises `UsageError` if it is too long for a Unix socket."""
    length = len(os.fsencode(path))
    if length > MAX_SOCKET_PATH:
        raise UsageError(
            f"the socket path {path} has {length} bytes; the limit for a Unix socket is {MAX_SOCKET_PATH}.",
            hint="Choose a shorter directory with --run-dir or BAFTD_RUN_DIR.",
        )
    return path


def check_socket_access(path: Path) -> bool:
    """Return whether the daemon's socket exists.

    Raises:
        UsageError: This user may not connect to it, or another user has taken this user's run directory.
        Degraded: Its directory is hung or fails.
    """

    def is_allowed() -> bool | None:
        # A lookup in a hung directory can wait for another process's, and would keep this process from exiting.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            os.statvfs(path.parent)
        if _is_personal(path.parent):
            try:
                _check_owner(path.parent, trusted=(os.geteuid(), 0))
            except (FileNotFoundError, NotADirectoryError):
                return None
        for _ in range(2):  # Access also fails in the moment in which a new daemon replaces the socket.
            if os.access(path, os.W_OK, effective_ids=True):
                return True
            if not path.exists():
                return None
        return False

    with reporting_unreadable("run_dir", path.parent), contextlib.suppress(PermissionError):
        if (allowed := call_with_deadline(path.parent, is_allowed)) is not False:
            return allowed is not None
    raise UsageError(
        f"this process (uid {os.geteuid()}) is not allowed to connect to the daemon at {path}.",
        hint=f"Run it as the daemon's user, or add uid:{os.geteuid()} to the daemon's `clients` setting and restart "
        "the daemon.",
    )


def _is_personal(run_dir: Path) -> bool:
    """Return whether `run_dir` is a default of this user, so that nobody has chosen to trust a daemon that runs there.

    The setting's origin cannot tell, because `baftd run` passes the default on in a variable. Root's default is also
    the directory of the system's service, which has its own user.
    """
    uid = os.geteuid()
    return uid != 0 and (run_dir.name == f"baftd-{uid}" or run_dir == default_run_dir(os.environ))


def _check_owner(run_dir: Path, trusted: Collection[int]) -> None:
    owner = run_dir.lstat().st_uid
    if owner not in trusted:
        raise UsageError(
            f"the run directory {run_dir} belongs to uid {owner}, this process is uid {os.geteuid()}.",
            hint="Set --run-dir or BAFTD_RUN_DIR to a directory that you own.",
        )


def prepare_run_dir(directory: Path) -> None:
    """Create the run directory, or check that an existing one is private to this user.

    Raises:
        UsageError: It is a symbolic link, is owned by another user, or is accessible to other users.
    """
    try:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        found = directory.lstat()
    except OSError as error:
        raise UsageError(
            f"the run directory {directory} cannot be created: {error.strerror}.",
            hint="Set --run-dir or BAFTD_RUN_DIR to a directory that you own.",
        ) from error
    if not stat.S_ISDIR(found.st_mode):
        raise UsageError(f"the run directory {directory} is not a directory (a symbolic link is refused).")
    _check_owner(directory, trusted=(os.geteuid(),))
    if not acl.is_private(directory, found.st_mode):
        raise UsageError(
            f"the run directory {directory} has mode {stat.S_IMODE(found.st_mode):04o}: other users can access it.",
            hint=f"Run `chmod 700 {directory}`. If it is a container volume, set run_dir to a subdirectory of it.",
        )
