"""Identify the mount that a path leads to.

A missing or empty directory can mean two things. On the same mount as before, it was deleted. On another, its file
system is unmounted or covered, and writing there would put data in the wrong place.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import lru_cache

from baftd.errors import Degraded
from baftd.system.procfs import descriptor_info

__all__ = ["MEMORY_FILE_SYSTEMS", "DependencyChanged", "Mount", "mount_of", "mount_table"]

MEMORY_FILE_SYSTEMS = frozenset({"tmpfs", "ramfs", "hugetlbfs"})
_DISK_FILE_SYSTEMS = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "overlay"})


@dataclass(frozen=True)
class Mount:
    """One mount. The kernel reuses IDs, so compare whole objects."""

    id: int
    device: str
    point: str
    fs_type: str

    def __str__(self) -> str:
        return f"the {self.fs_type} file system at {self.point}"

    @property
    def is_memory(self) -> bool:
        """Whether a reboot empties it."""
        return self.fs_type in MEMORY_FILE_SYSTEMS

    @property
    def is_local(self) -> bool:
        """Whether it is known to be stored on this machine, and not on a file server."""
        return self.is_memory or self.fs_type in _DISK_FILE_SYSTEMS

    def exists(self) -> bool:
        """Return whether it is still mounted, possibly under another mount."""
        return self in mount_table()

    def replaces(self, old: Mount) -> bool:
        """Return whether `old` was unmounted, and this one of the same type mounted in its place."""
        return (self.point, self.fs_type) == (old.point, old.fs_type) and not old.exists()


class DependencyChanged(Degraded):
    """A path or an address no longer leads to what the daemon was using.

    Attributes:
        kind: The kind of host fault, such as "missing" or "replaced".
        state: What happened, as the rest of a sentence that begins with the path.
    """

    def __init__(self, kind: str, state: str, *, hint: str = "", path: str = "the directory") -> None:
        super().__init__(f"{path} {state}.", hint=hint)
        self.kind = kind
        self.state = state

    @classmethod
    def of(cls, old: Mount, new: Mount, *, path: str = "the directory") -> DependencyChanged:
        """Return the error for a path that led to the mount `old` and now leads to `new`."""
        accept = "or restart the daemon if the change is intended."
        if old.exists():
            return cls("replaced", f"now leads to another mount, {new}", hint=f"Undo that, {accept}", path=path)
        state = f"is not mounted: {old} is gone, and the path leads to {new}"
        return cls("missing", state, hint=f"Mount it again, {accept}", path=path)


def mount_table() -> list[Mount]:
    """Return this process's mounts. This accesses none of them, so it cannot hang."""
    with open("/proc/self/mountinfo", "rb") as file:
        rows = [line.split() for line in file]
    return [Mount(int(row[0]), row[2].decode(), _unescape(row[4]), _unescape(row[row.index(b"-") + 1])) for row in rows]


def mount_of(path: str | os.PathLike[str]) -> Mount:
    """Return the mount of `path`, or of its nearest ancestor that exists. Blocks. Raises `OSError`."""
    real = os.path.realpath(path)
    while True:
        try:
            fd = os.open(real, os.O_PATH | os.O_CLOEXEC)
            break
        except (FileNotFoundError, NotADirectoryError, PermissionError):
            real = os.path.dirname(real)
    try:
        mount_id = int(descriptor_info("self", fd).get("mnt_id", -1))
        return _find_mount(mount_id, os.fstat(fd).st_dev, real)
    finally:
        os.close(fd)


@lru_cache(maxsize=16)
def _find_mount(mount_id: int, device: int, path: str) -> Mount:
    """Look up a mount. The table can have thousands of rows; `device` and `path` tell reused IDs apart."""
    unknown = Mount(0, str(device), "/", "unknown")  # in a chroot, or a sandbox without mount IDs
    return next((mount for mount in mount_table() if mount.id == mount_id), unknown)


def _unescape(field: bytes) -> str:
    return os.fsdecode(re.sub(rb"\\([0-7]{3})", lambda match: bytes([int(match[1], 8)]), field))
