"""Making the directories of a durable tier, so that none is on the device whose parents are not."""

from __future__ import annotations

import errno
import os

from baftd.storage.io.file_ops import FileOps

__all__ = ["make_directory", "make_job", "make_root"]


def make_root(ops: FileOps, root: str) -> None:
    """The directory `root` and all above it. Their names are on the device when the first job's directory is."""
    missing = []
    above = root
    while True:
        try:
            ops.stat(above)
            break
        except FileNotFoundError:
            missing.append(above)
            above = os.path.dirname(above)
    for path in reversed(missing):
        make_directory(ops, path)


def make_job(ops: FileOps, root: str, job: str) -> None:
    """The directory of `job` and all above it, each one's name on the device."""
    make_root(ops, root)
    try:
        ops.stat(f"{root}/{job}")
    except FileNotFoundError:
        # Everything above is on the device before the job's directory is made: where that exists, they are. (A process
        # that died may have made directories without syncing their names.)
        path = root
        while path != "/":
            path = os.path.dirname(path)
            try:
                ops.fsync_directory(path)
            except PermissionError:
                break  # not ours to read, so it was not we who made anything in it
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.EROFS):
                    raise
                break  # An automounter or a read-only container image above the mount point cannot sync.
        make_directory(ops, f"{root}/{job}")
    ops.fsync_directory(root)


def make_directory(ops: FileOps, path: str) -> None:
    """One directory, unless it is there."""
    try:
        ops.mkdir(path)
    except FileExistsError:
        return  # another rank, node or an earlier process was faster
