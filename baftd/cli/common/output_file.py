"""Write user-specified output files atomically, without ever replacing a device or pipe."""

from __future__ import annotations

import os
import secrets
import stat
import sys
from contextlib import suppress
from pathlib import Path

from baftd.errors import UsageError

__all__ = ["check_output", "is_standard_output", "write_output"]

_MAX_SYMLINKS = 40
"""The kernel's limit on symlinks in a path."""


def check_output(path: str | Path, flag: str) -> None:
    """Raise `UsageError` if `path` cannot be an output file. The file is not opened."""
    name = os.fspath(path)
    if not name:
        raise UsageError(f"{flag}: the file name is empty.", hint=f"Name a file: {flag} FILE.")
    found = _stat(name)
    if found is None:
        if name.endswith("/"):
            raise UsageError(f"{flag} {name} names a directory that does not exist.", hint="Name a file.")
    elif stat.S_ISDIR(found.st_mode):
        raise UsageError(f"{flag} {name} is a directory.", hint="Name a file in it.")
    elif stat.S_ISBLK(found.st_mode):
        raise UsageError(f"{flag} {name} is a block device: writing would destroy its contents.", hint="Name a file.")


def is_standard_output(path: str | Path) -> bool:
    """Return True if `path` is standard output: `/dev/stdout`, or the file that the shell redirected it to."""
    found = _stat(os.fspath(path))
    with suppress(OSError, ValueError):  # sys.stdout may be an object without a descriptor
        return found is not None and os.path.samestat(found, os.fstat(sys.stdout.fileno()))
    return False


def write_output(path: str | Path, data: bytes, flag: str) -> None:
    """Write `data` to `path`.

    A regular file, even behind symlinks, is replaced atomically and keeps its mode. A new file is created atomically.
    Anything else (a pipe, a terminal, `/dev/null`) is written in place, because a rename would remove it.

    Raises:
        UsageError: `path` cannot be an output file.
        OSError: The write failed.
    """
    check_output(path, flag)
    name = os.fspath(path)
    try:
        found = os.stat(name)
    except FileNotFoundError:  # other errors, such as a symlink loop, must not lead to creating a file
        found = None
    if found is not None and (not stat.S_ISREG(found.st_mode) or _is_proc_link(name)):
        _write_in_place(name, data)
        return
    _replace(os.path.realpath(name), data, found)


def _stat(name: str) -> os.stat_result | None:
    """Stat `name`, following symlinks. Return None on failure; opening the file will report the cause."""
    try:
        return os.stat(name)
    except OSError:
        return None


def _is_proc_link(name: str) -> bool:
    """Return True if `name` resolves through `/proc/PID/fd`.

    It then means an open file, whose path may have been reused.
    """
    for _ in range(_MAX_SYMLINKS):
        folder = os.path.realpath(os.path.dirname(name) or ".")
        if folder.startswith("/proc/"):
            return True
        if not os.path.islink(name):
            return False
        name = os.path.join(folder, os.readlink(name))
    return False


def _write_in_place(name: str, data: bytes) -> None:
    # O_NOCTTY: if this is a terminal, it must not become the controlling terminal.
    descriptor = os.open(name, os.O_WRONLY | os.O_TRUNC | os.O_NOCTTY | os.O_CLOEXEC)
    with open(descriptor, "wb", buffering=0) as stream:
        _write_all(stream.fileno(), data)


def _replace(name: str, data: bytes, before: os.stat_result | None) -> None:
    new = os.path.join(os.path.dirname(name), f".baftd-{os.getpid()}-{secrets.token_hex(4)}")
    mode = 0o666 if before is None else 0o600
    descriptor = os.open(new, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, mode)
    try:
        try:
            _write_all(descriptor, data)
            if before is not None:
                # Keep the owner when root replaces a user's file. Set it first, because chown clears mode bits.
                with suppress(PermissionError):
                    os.fchown(descriptor, before.st_uid, before.st_gid)
                os.fchmod(descriptor, stat.S_IMODE(before.st_mode))
        finally:
            os.close(descriptor)
        os.replace(new, name)
    except BaseException:
        with suppress(OSError):
            os.unlink(new)
        raise


def _write_all(descriptor: int, data: bytes) -> None:
    remaining = memoryview(data)
    while remaining:
        remaining = remaining[os.write(descriptor, remaining) :]
