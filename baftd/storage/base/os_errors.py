"""Translate an `OSError` from a durable or export directory into a baftd error with a path and a hint."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from baftd.errors import BaftError, Degraded, NoRoom

__all__ = ["StoreRefused", "translate_os_error", "translating_os_errors"]

_HINTS = {
    errno.EROFS: "The file system is read-only: mount it writable or {another}.",
    errno.EACCES: "Give {user} read and write permission there, or {another}.",
    errno.EPERM: "Give {user} write permission there, or {another}.",
    errno.EIO: "The device or file server reported an error: see the kernel log (dmesg).",
    errno.ESTALE: "The file server reported a stale file handle: check the mount.",
    errno.ENOTCONN: "The file server is not responding: check the mount.",
    errno.ETIMEDOUT: "The file server is not responding: check the mount.",
    errno.ENOTDIR: "A file exists where a directory is expected: remove it or {another}.",
    errno.ENAMETOOLONG: "{shorter}.",
    errno.EFBIG: "The file system does not support files of this size: {another}.",
    errno.EMFILE: "Raise the daemon's limit of open files (ulimit -n).",
    errno.ELOOP: "A symbolic link exists where a checkpoint file is expected: remove it.",
}


_DURABLE = {
    "another": "set another durable_dir",
    "shorter": "Set a shorter durable_dir or node name",
    "user": "the daemon's user",
    "room": "Free space, lower durable_keep, or set another durable_dir.",
    "else": "Check the directory, then try again with `baftd doctor`.",
}
_EXPORT = {
    "another": "choose another directory",
    "shorter": "Choose a directory with a shorter path",
    "user": "this user",
    "room": "Free space, or choose another directory.",
    "else": "Check the directory, or choose another one.",
}


_LASTING = frozenset(
    {errno.EROFS, errno.EACCES, errno.EPERM, errno.ENOTDIR, errno.EEXIST, errno.ENAMETOOLONG, errno.ELOOP}
)


class StoreRefused(Degraded):
    """The store has refused a request, and will keep doing so until someone changes it or its settings."""


def translate_os_error(
    error: OSError, what: str, path: str, *, need: int = 0, free: int | None = None, export: bool = False
) -> BaftError:
    """Convert an `OSError` to `NoRoom` or `Degraded`.

    Args:
        what: The operation that failed, such as "writing the shard of rank 3".
        need: Bytes required, reported if the file system is full.
        free: Bytes available, reported if the file system is full.
        export: Word the hints for an export directory instead of `durable_dir`.
    """
    phrases = _EXPORT if export else _DURABLE
    reason = error.strerror or str(error)
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        sizes = f", {need} bytes are needed" if need else ""
        if free is not None and error.errno == errno.ENOSPC:  # a quota is reached although the disk has space
            sizes += f", {free} are free"
        cause = "the disk quota is exceeded" if error.errno == errno.EDQUOT else "the file system is full"
        return NoRoom(
            f"{what} failed: {path}: {cause}{sizes}. Existing data is not affected.",
            hint=phrases["room"],
        )
    hint = _HINTS.get(error.errno or 0, phrases["else"]).format(**phrases)
    kind = StoreRefused if error.errno in _LASTING else Degraded
    return kind(f"{what} failed: {path}: {reason}.", hint=hint)


@contextmanager
def translating_os_errors(what: str, path: str, *, export: bool = False) -> Iterator[None]:
    """Translate any `OSError` raised in the block. The arguments are those of `translate_os_error`."""
    try:
        yield
    except OSError as error:
        raise translate_os_error(error, what, path, export=export) from error
