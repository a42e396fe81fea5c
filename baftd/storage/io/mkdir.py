"""Create the directories of a durable tier, making each parent durable before its children."""

from __future__ import annotations

import errno
import os

from baftd.storage.io.file_ops import FileOps

__all__ = ["make_directory", "make_job_directory", "make_root"]


def make_root(ops: FileOps, root: str) -> None:
    """Create `root` and its ancestors. They are synced when the first job directory is created."""
    missing = []
    ancestor = root
    while True:
        try:
            ops.stat(ancestor)
            break
        except FileNotFoundError:
            missing.append(ancestor)
            ancestor = os.path.dirname(ancestor)
    for path in reversed(missing):
        make_directory(ops, path)


def make_job_directory(ops: FileOps, root: str, job: str) -> None:
    """Durably create the directory of `job` and its ancestors."""
    make_root(ops, root)
    try:
        ops.stat(f"{root}/{job}")
    except FileNotFoundError:
        # Sync all ancestors before creating the job directory, so that its existence implies that they are durable. A
        # crashed process may have created them without syncing.
        path = root
        while path != "/":
            path = os.path.dirname(path)
            try:
                ops.fsync_directory(path)
            except PermissionError:
                break  # we cannot read this directory, so we created nothing in it
            except OSError as error:
                if error.errno not in (errno.EINVAL, errno.EROFS):
                    raise
                break  # An automounter or a read-only container image above the mount point cannot sync.
        make_directory(ops, f"{root}/{job}")
    ops.fsync_directory(root)


def make_directory(ops: FileOps, path: str) -> None:
    """Create a directory if it does not exist."""
    try:
        ops.mkdir(path)
    except FileExistsError:
        return  # another rank, node or process created it
