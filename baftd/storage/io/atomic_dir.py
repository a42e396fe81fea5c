"""A directory that appears whole or not at all, and the files that are written into it."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from baftd.errors import BaftError, UsageError
from baftd.storage.base.paths import Writer, is_temporary
from baftd.storage.io.file_ops import FileOps

__all__ = ["NewDirectory", "NewFile", "free_target", "new_directory"]

_STARTED = 16 << 20
"""Bytes from which on their write-back is started."""


class NewFile:
    """A file written from its beginning to its end, its write-back started on the way."""

    def __init__(self, ops: FileOps, fd: int) -> None:
        self._ops = ops
        self._fd = fd
        self._at = 0
        self._started = 0

    def write(self, data: memoryview) -> None:
        """Add all of `data`."""
        done = 0
        while done < len(data):
            done += self._ops.pwrite(self._fd, data[done:], self._at + done)
        self._at += done
        if self._at - self._started >= _STARTED:
            self.finish()

    def finish(self) -> None:
        """Begin to write what was added since."""
        self._ops.start_writeback(self._fd, self._started, self._at - self._started)
        self._started = self._at


@dataclass
class NewDirectory:
    """A directory under a temporary name, `path`."""

    ops: FileOps
    path: str
    _inner: list[str] = field(default_factory=list)

    @contextmanager
    def file(self, name: str, nbytes: int) -> Iterator[NewFile]:
        """A new file, synced when the block ends. name: may have one directory before it, which is made."""
        inner, slash, _ = name.partition("/")
        if slash and inner not in self._inner:
            self.ops.mkdir(f"{self.path}/{inner}")
            self._inner.append(inner)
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
        """Make all names in it durable."""
        for inner in self._inner:
            self.ops.fsync_directory(f"{self.path}/{inner}")
        self.ops.fsync_directory(self.path)


def free_target(ops: FileOps, named: str) -> str:
    """The directory that `new_directory` is to make for `named`: new or empty. A link to an empty one is followed, and
    stays. Raises `UsageError` for anything else that is there."""
    target = _resolve(named)
    _check_target(ops, target)
    return target


@contextmanager
def new_directory(ops: FileOps, target: str) -> Iterator[NewDirectory]:
    """A directory that gets its name, `target`, when the block ends; after an error nothing of it is left.

    What processes that died left of earlier ones is removed first.
    """
    parent, name = os.path.split(target)
    os.makedirs(parent, exist_ok=True)
    writer = Writer.of_node(os.uname().nodename)
    for left in ops.listdir(parent):
        if is_temporary(left) and left.endswith(f"~{name}") and writer.is_ours(left) and not writer.is_live(left):
            _remove_directory(ops, f"{parent}/{left}")
    made = NewDirectory(ops, f"{parent}/{writer.temporary(name)}")
    ops.mkdir(made.path)
    try:
        yield made
        made.sync()
        ops.rename(made.path, target)
        ops.fsync_directory(parent)
    except BaseException as error:
        try:
            _remove_directory(ops, made.path)
        except FileNotFoundError:
            pass  # it has its name
        except OSError as second:
            if isinstance(error, BaftError):
                error.message += f" {made.path} could not be removed ({second.strerror})."
        raise


def _resolve(named: str) -> str:
    """What is to be replaced by the export. Of a link, the directory that it leads to: the new one gets its name by
    renaming, which would replace the link."""
    above = os.path.dirname(named)
    while not os.path.lexists(above):
        above = os.path.dirname(above)
    if not os.path.isdir(above):
        raise UsageError(
            f"{named} cannot be made, since {above} is {_kind(above)}.", hint="Name another directory, or remove that."
        )
    if not os.path.islink(named):
        return named
    if not os.path.isdir(named):
        raise UsageError(f"{named} is {_kind(named)}.", hint="Make that directory, or name another one.")
    return os.path.realpath(named)


def _kind(path: str) -> str:
    """What lies there that is no directory, in words."""
    if not os.path.islink(path):
        return "a file"
    try:
        os.stat(path)
    except FileNotFoundError:
        return f"a link to {os.path.realpath(path)}, which is not there"
    except OSError as error:
        return f"a link that cannot be followed ({error.strerror})"
    return f"a link to {os.path.realpath(path)}, which is no directory"


def _check_target(ops: FileOps, target: str) -> None:
    try:
        names = ops.listdir(target)
    except FileNotFoundError:
        return
    except NotADirectoryError as error:
        raise UsageError(f"{target} is a file.", hint="Name a new directory.") from error
    if names:
        raise UsageError(f"{target} is not empty.", hint="Name a new directory, or empty this one first.")
    if os.path.ismount(target):
        raise UsageError(
            f"{target} is where a file system is mounted, which no new directory can take the place of.",
            hint=f"Name a new directory in it: {target.rstrip('/')}/export.",
        )


def _remove_directory(ops: FileOps, path: str) -> None:
    for name in ops.listdir(path):
        inner = f"{path}/{name}"
        if stat.S_ISDIR(ops.stat(inner).st_mode):
            _remove_directory(ops, inner)
        else:
            ops.unlink(inner)
    ops.rmdir(path)
