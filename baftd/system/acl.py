"""POSIX access control lists that let another user's trainer open the socket and the slots, and nothing else.

The lists are written directly in the kernel's xattr format, which needs no library and no privileges beyond owning the
file.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
from collections.abc import Iterable, Mapping

from baftd.errors import UsageError

__all__ = ["EXECUTE", "READ", "WRITE", "acl_bytes", "grant", "is_private"]

READ, WRITE, EXECUTE = 4, 2, 1

_ATTRIBUTE = "system.posix_acl_access"
_VERSION = 2
_ENTRY = struct.Struct("<HHI")
_USER_OBJ, _USER, _GROUP_OBJ, _MASK, _OTHER = 1, 2, 4, 0x10, 0x20
_NOBODY = 0xFFFFFFFF


def acl_bytes(owner: int, users: Mapping[int, int]) -> bytes:
    """Encode an ACL that grants `owner` to the file's owner, `users[uid]` to each uid, and nothing to others."""
    entries = [(_USER_OBJ, owner, _NOBODY)]
    entries += [(_USER, permissions, uid) for uid, permissions in sorted(users.items())]
    entries.append((_GROUP_OBJ, 0, _NOBODY))
    if users:
        mask = 0
        for permissions in users.values():
            mask |= permissions
        entries.append((_MASK, mask, _NOBODY))
    entries.append((_OTHER, 0, _NOBODY))
    return struct.pack("<I", _VERSION) + b"".join(_ENTRY.pack(*entry) for entry in entries)


def grant(path: str | os.PathLike[str], uids: Iterable[int], permissions: int, *, owner: int) -> None:
    """Grant `permissions` on `path` to `uids`, `owner` to its owner, and nothing to others.

    Does nothing if `uids` is empty. Raises `UsageError` if the file system does not support ACLs.
    """
    users = dict.fromkeys(uids, permissions)
    if not users:
        return
    try:
        os.setxattr(path, _ATTRIBUTE, acl_bytes(owner, users), follow_symlinks=False)
    except OSError as error:
        if error.errno in (errno.ENOTSUP, errno.ENOSYS):
            raise UsageError(
                f"{os.fspath(path)}: the file system does not support access control lists, so the trainers of uids "
                f"{sorted(users)} cannot be given access.",
                hint="Run the daemon as the trainers' user, or put shm_dir and run_dir on a tmpfs with POSIX ACL.",
            ) from error
        raise


def is_private(directory: str | os.PathLike[str], mode: int) -> bool:
    """Return whether only the owner can access a directory with this mode, apart from named users who may traverse it.

    With an ACL, the group bits of the mode are its mask and not the group's permissions.
    """
    if mode & 0o077 != stat.S_IXGRP:
        return not mode & 0o077
    try:
        entries = os.getxattr(directory, _ATTRIBUTE, follow_symlinks=False)[4:]
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.ENOTSUP, errno.ENOSYS):
            return False
        raise
    return all(tag in (_USER_OBJ, _USER, _MASK) or not allowed for tag, allowed, _ in _ENTRY.iter_unpack(entries))
