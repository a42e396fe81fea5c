"""Create a directory and its files atomically."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from baftd.errors import BaftError, UsageError
from baftd.storage.base.paths import WriterIdentity, temporary_target
from baftd.storage.io.file_ops import FileOps

__all__ = ["NewDirectory", "NewFile", "clear_leftovers", "new_directory", "resolve_target", "temporary_directory"]

_OLD_PREFIX = ".baftd-export-"
"""Releases up to 0.5.0 fetched shards into such directories, whose names do not identify a process."""
_WRITEBACK_BYTES = 16 << 20
"""Number of pending bytes at which writeback is started."""


class NewFile:
    """A file that is written sequentially, with writeback started as it grows."""

    def __init__(self, ops: FileOps, fd: int) -> None:
        self._ops = ops
        self._fd = fd
        self._offset = 0
        self._writeback_offset = 0

    def write(self, data: memoryview) -> None:
        """Append all of `data`."""
        done = 0
        while done < len(data):
            done += self._ops.pwrite(self._fd, data[done:], self._offset + done)
        self._offset += done
        if self._offset - self._writeback_offset >= _WRITEBACK_BYTES:
            self.finish()

    def finish(self) -> None:
        """Start writeback of the data appended since the last call."""
        self._ops.start_writeback(self._fd, self._writeback_offset, self._offset - self._writeback_offset)
        self._writeback_offset = self._offset


@dataclass
class NewDirectory:
    """A directory under construction at the temporary `path`."""

    ops: FileOps
    path: str
    _subdirectories: list[str] = field(default_factory=list)

    @contextmanager
    def file(self, name: str, nbytes: int) -> Iterator[NewFile]:
        """Create a file and sync it on exit. `name` may include one directory level, which is created."""
        inner, slash, _ = name.partition("/")
        if slash and inner not in self._subdirectories:
            self.ops.mkdir(f"{self.path}/{inner}")
            self._subdirectories.append(inner)
        fd = self.ops.open(f"{self.path}/{name}", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        try:
            self.ops.preallocate(fd, nbytes)
            file = NewFile(self.ops, fd)
            yield file
            file.finish()
            self.ops.fsync(fd)
        finally:
            self.ops.close(fd)

    def sync(self) -> None:
        """Sync the directory and its subdirectories."""
        for inner in self._subdirectories:
            self.ops.fsync_directory(f"{self.path}/{inner}")
        self.ops.fsync_directory(self.path)


def resolve_target(ops: FileOps, path: str) -> str:
    """Return the path for `new_directory`, which must not exist or be an empty directory.

    A symlink to an empty directory is followed and kept. Raises `UsageError` if anything else is at the path.
    """
    target = _resolve(path)
    _check_target(ops, target)
    return target


@contextmanager
def new_directory(ops: FileOps, target: str) -> Iterator[NewDirectory]:
    """Yield a temporary directory that is renamed to `target` on success and removed on error."""
    with temporary_directory(ops, target) as path:
        directory = NewDirectory(ops, path)
        yield directory
        directory.sync()
        ops.rename(path, target)
        ops.fsync_directory(os.path.dirname(target))


@contextmanager
def temporary_directory(ops: FileOps, target: str) -> Iterator[str]:
    """Yield a hidden directory next to `target`, after `clear_leftovers`.

    On exit, it is removed unless it has been renamed. An error also removes the parents that were made for it.
    """
    parent, name = os.path.split(target)
    new_parents = [ancestor for ancestor in Path(target).parents if not os.path.lexists(ancestor)]
    clear_leftovers(ops, target)
    path = f"{parent}/{WriterIdentity.for_node(os.uname().nodename).temporary(name)}"
    try:
        os.makedirs(parent, exist_ok=True)
        ops.mkdir(path)
        yield path
        if os.path.lexists(path):
            _remove_directory(ops, path)
    except BaseException as error:
        try:
            if os.path.lexists(path):
                _remove_directory(ops, path)
        except OSError as cleanup_error:
            if isinstance(error, BaftError):
                error.message += f" {path} could not be removed ({cleanup_error.strerror})."
        with suppress(OSError):  # Something else is stored there by now.
            for ancestor in new_parents:
                ancestor.rmdir()
        raise


def clear_leftovers(ops: FileOps, target: str) -> list[str]:
    """Remove the temporary directories that this user's dead processes have left for `target`.

    Returns:
        The other temporary directories next to it, except those of processes that are known to be running.
    """
    parent, name = os.path.split(target)
    writer = WriterIdentity.for_node(os.uname().nodename)
    remaining = []
    for entry in sorted(ops.listdir(parent)) if os.path.isdir(parent) else ():
        path = f"{parent}/{entry}"
        is_temporary = bool(temporary_target(entry)) or entry.startswith(_OLD_PREFIX)
        is_local = writer.is_from_this_machine(entry)
        if not is_temporary or (is_local and writer.is_live(entry)):
            continue
        if is_local and temporary_target(entry) == name:
            with suppress(OSError):  # It is then returned.
                status = ops.stat(path)
                if stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid():  # /proc may hide other users.
                    _remove_directory(ops, path)
        if os.path.isdir(path):
            remaining.append(path)
    return remaining


def _resolve(path: str) -> str:
    """Return the path that the export replaces. A symlink is resolved, since the final rename would replace it."""
    ancestor = os.path.dirname(path)
    while not os.path.lexists(ancestor):
        ancestor = os.path.dirname(ancestor)
    if not os.path.isdir(ancestor):
        raise UsageError(
            f"{path} cannot be created because {ancestor} is {_describe_non_directory(ancestor)}.",
            hint="Choose another directory, or remove that file.",
        )
    if not os.path.islink(path):
        return path
    if not os.path.isdir(path):
        raise UsageError(
            f"{path} is {_describe_non_directory(path)}.", hint="Create that directory, or choose another one."
        )
    return os.path.realpath(path)


def _describe_non_directory(path: str) -> str:
    """Describe what is at `path`, which is not a directory."""
    if not os.path.islink(path):
        return "a file"
    try:
        os.stat(path)
    except FileNotFoundError:
        return f"a link to {os.path.realpath(path)}, which does not exist"
    except OSError as error:
        return f"a link that cannot be followed ({error.strerror})"
    return f"a link to {os.path.realpath(path)}, which is not a directory"


def _check_target(ops: FileOps, target: str) -> None:
    try:
        names = ops.listdir(target)
    except FileNotFoundError:
        return
    except NotADirectoryError as error:
        raise UsageError(f"{target} is a file.", hint="Choose a new directory.") from error
    if names:
        raise UsageError(f"{target} is not empty.", hint="Choose a new directory, or empty this one first.")
    if os.path.ismount(target):
        raise UsageError(
            f"{target} is a mount point, which cannot be replaced by a new directory.",
            hint=f"Choose a new directory inside it: {target.rstrip('/')}/export.",
        )


def _remove_directory(ops: FileOps, path: str) -> None:
    for name in ops.listdir(path):
        inner = f"{path}/{name}"
        if stat.S_ISDIR(ops.stat(inner).st_mode):
            _remove_directory(ops, inner)
        else:
            ops.unlink(inner)
    ops.rmdir(path)
