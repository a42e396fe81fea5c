"""Deleting checkpoints, and what interrupted writers and deletions left behind.

Order of a deletion, each line on the device before the next begins:

    1. MANIFEST loses its name: the checkpoint is incomplete, nobody restores from it
    2. the directory is renamed to `.trash~...`: nobody looks at what is in it any more
    3. the files go, then the directory

so that no interruption leaves a manifest whose bytes are missing. (Where a rename is atomic, as POSIX has it, step 2
alone would do; mounted object stores rename a directory file by file.) `sweep` finishes what stopped in between.

A reader on any node first leaves a file in the directory, then looks for MANIFEST; a deletion first takes MANIFEST
away, then looks for readers, and gives it back if there is one. So one of the two sees the other. Pins use the same
protocol. If the deleting process dies before it gives MANIFEST back to a pinned checkpoint, `sweep` does.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from baftd.checkpoint.model.ids import CheckpointId, step_directory
from baftd.errors import TryAgain
from baftd.storage.base.interface import Sweep
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    DELETING,
    READING,
    Writer,
    checkpoint_of,
    fence_epoch,
    is_temporary,
    is_trash,
    meant_for,
    trash_target,
    writing_epoch,
)
from baftd.storage.base.tags import PIN, check_not_pinned, is_tag_file, tags_of
from baftd.storage.filesystem.leases import Presence
from baftd.storage.filesystem.tag_files import TagFiles
from baftd.storage.io.file_ops import FileOps

__all__ = ["Removal"]


@dataclass(frozen=True)
class Removal:
    """Removes things from one job's directory, `path`. Raises the `OSError`s of the file system."""

    ops: FileOps
    writer: Writer
    path: str

    @property
    def _tags(self) -> TagFiles:
        return TagFiles(self.ops, self.writer, self.path)

    def delete(self, checkpoint: CheckpointId, *, keep_pinned: bool = False) -> int:
        """Remove a checkpoint; bytes freed, 0 when there is no such directory, or another node is deleting it.

        Raises `TryAgain` while somebody reads it, and with `keep_pinned` if it is pinned.
        """
        name = step_directory(checkpoint)
        directory = f"{self.path}/{name}"
        try:
            names = self.ops.listdir(directory)
        except FileNotFoundError:
            if not keep_pinned:
                self._delete_tags(checkpoint)
            return 0
        except NotADirectoryError:
            names = []  # a file of that name goes too
        presence = Presence(self.ops, self.writer, self.path)
        if presence.somebody(directory, names, DELETING):
            return 0

        def check_unused(names: list[str]) -> None:
            self._refuse_readers(presence, directory, names)
            if keep_pinned:
                check_not_pinned(self._tags.read(), checkpoint)

        check_unused(names)
        if CHECKPOINT_MANIFEST in names and not self._uncommit(directory, check_unused):
            return 0
        self._delete_tags(checkpoint)
        trash = f"{self.path}/{self.writer.trash(name)}"
        try:
            self.ops.rename(directory, trash)
        except FileNotFoundError:
            return 0  # another node was faster
        self.ops.fsync_directory(self.path)
        freed = self._empty(trash)
        self.ops.fsync_directory(self.path)
        return freed

    def delete_job(self) -> None:
        """Remove everything that baftd wrote to the job's directory, and the directory if it is then empty."""
        try:
            names = self.ops.listdir(self.path)
        except FileNotFoundError:
            return
        for checkpoint in sorted(filter(None, map(checkpoint_of, names))):
            self.delete(checkpoint)
        self.sweep(dry_run=False)
        names = self.ops.listdir(self.path)
        if any(map(checkpoint_of, names)):
            raise TryAgain(f"another process is still using a checkpoint in {self.path}.", hint="Try again later.")
        for name in names:
            if is_tag_file(name) or is_temporary(name) or fence_epoch(name):
                self._unlink(f"{self.path}/{name}")
        self.ops.fsync_directory(self.path)
        try:
            self.ops.rmdir(self.path)
        except OSError as error:
            # The directory holds the user's own files, or is a symbolic link or a mount point.
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST, errno.ENOTDIR, errno.EBUSY):
                raise

    def _delete_tags(self, checkpoint: CheckpointId) -> None:
        for tag in tags_of(self._tags.read(), checkpoint):
            self._tags.delete(tag.kind, tag.name)

    def _uncommit(self, directory: str, check_unused: Callable[[list[str]], None]) -> bool:
        """Take the manifest away, for good; False where another node was faster."""
        manifest, aside = (f"{directory}/{name}" for name in (CHECKPOINT_MANIFEST, self.writer.temporary(DELETING)))
        try:
            self.ops.rename(manifest, aside)
        except FileNotFoundError:
            return False
        try:
            check_unused(self.ops.listdir(directory))
        except FileNotFoundError:
            return False
        except (TryAgain, OSError):
            self.ops.rename(aside, manifest)
            self.ops.fsync_directory(directory)
            raise
        self.ops.fsync_directory(directory)
        return True

    def _refuse_readers(self, presence: Presence, directory: str, names: list[str]) -> None:
        reader = presence.somebody(directory, names, READING)
        if reader:
            raise TryAgain(f"{directory} is not deleted while {reader} reads it.")

    def settle(self) -> None:
        """Every name that is seen now is on the device afterwards: a process that died may have left names that a
        power cut would still take away."""
        for name in self.ops.listdir(self.path):
            if checkpoint_of(name) is not None:
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # deleted meanwhile, or not ours
                    self.ops.fsync_directory(f"{self.path}/{name}")
        self.ops.fsync_directory(self.path)

    def sweep(self, *, dry_run: bool) -> Sweep:
        """Finish deletions, and remove temporary files of writers that are gone, on whatever node."""
        lines: list[str] = []
        problems: list[str] = []
        total = 0
        for kind, path in self._leftovers():
            try:
                if kind == "pinned":
                    if not dry_run:
                        self.ops.rename(path, f"{os.path.dirname(path)}/{CHECKPOINT_MANIFEST}")
                        self.ops.fsync_directory(os.path.dirname(path))
                    continue
                size = self._size(path)
                if not dry_run:
                    size = self._empty(path) if kind == "trash" else self._unlink(path)
            except FileNotFoundError:
                continue  # another node was faster
            except OSError as error:
                problems.append(f"{path} could not be removed: {error.strerror}.")
                continue
            total += size
            why = "a deletion that was interrupted" if kind == "trash" else "its writer is gone"
            lines.append(f"{path}: {size} bytes, {why}")
        if lines and not dry_run:
            self.ops.fsync_directory(self.path)
        return Sweep(tuple(lines), total, tuple(problems))

    def _leftovers(self) -> Iterator[tuple[str, str]]:
        presence = Presence(self.ops, self.writer, self.path)
        names = sorted(self.ops.listdir(self.path))
        newest = max((epoch for epoch in map(fence_epoch, names) if epoch is not None), default=0)
        for name in names:
            path = f"{self.path}/{name}"
            checkpoint = checkpoint_of(name)
            if is_trash(name) and checkpoint_of(trash_target(name)) is not None:
                yield "trash", path
            elif is_temporary(name) and presence.is_dead(path):
                yield "temporary", path
            elif checkpoint is not None:
                with contextlib.suppress(FileNotFoundError, NotADirectoryError):  # deleted meanwhile, or not ours
                    inners = sorted(self.ops.listdir(path))
                    fenced = writing_epoch(checkpoint, inners) < newest
                    for inner in inners:
                        inside = f"{path}/{inner}"
                        if is_temporary(inner) and presence.is_dead(inside, fenced=fenced):
                            pinned = meant_for(inner) == DELETING and self._is_pinned(checkpoint)
                            yield "pinned" if pinned else "temporary", inside

    def _is_pinned(self, checkpoint: CheckpointId) -> bool:
        return any(tag.kind == PIN and tag.checkpoint == checkpoint for tag in self._tags.read())

    def _empty(self, directory: str) -> int:
        """Remove a directory that has lost its name, and all in it; bytes freed."""
        try:
            names = self.ops.listdir(directory)
        except FileNotFoundError:
            return 0
        except NotADirectoryError:
            return self._unlink(directory)
        freed = sum(self._unlink(f"{directory}/{name}") for name in names)
        try:
            self.ops.rmdir(directory)
        except FileNotFoundError:
            pass  # another node was faster
        except OSError as error:
            # NFS keeps what a process of this node has open under another name until that is closed. A sweep finishes.
            if error.errno not in (errno.ENOTEMPTY, errno.EEXIST):
                raise
        return freed

    def _unlink(self, path: str) -> int:
        try:
            size = self.ops.stat(path).st_size
            self.ops.unlink(path)
        except FileNotFoundError:
            return 0  # another node was faster
        return size

    def _size(self, path: str) -> int:
        try:
            names = self.ops.listdir(path)
        except NotADirectoryError:
            return self.ops.stat(path).st_size
        total = 0
        for name in names:
            with contextlib.suppress(FileNotFoundError):  # another node was faster
                total += self.ops.stat(f"{path}/{name}").st_size
        return total
