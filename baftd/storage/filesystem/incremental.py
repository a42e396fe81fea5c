"""Store a shard incrementally in a checkpoint directory.

The directory gets hard links to the data files that the shard shares with an earlier checkpoint, its base. It is
therefore self-contained, and checkpoints can be deleted in any order. Data files never change and have unique names.
The new files are synced, then all names are created and synced, and the caller publishes the manifest last.
"""

from __future__ import annotations

import contextlib
import errno
import os
import secrets
from dataclasses import dataclass

import msgspec

from baftd.errors import FormatError, VerificationFailed
from baftd.storage.base.interface import IncrementalOptions, ShardWrite
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    COPIES_SUFFIX,
    PATCH_SUFFIX,
    checkpoint_of,
    damaged_file,
    data_file_name,
)
from baftd.storage.filesystem.checkpoint_dir import CheckpointDir, WriteTransaction
from baftd.storage.filesystem.shard_data import ShardData
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.incremental_writer import BaseUnusable, DataFile, IncrementalWriter
from baftd.storage.io.reader import ShardRead
from baftd.storage.io.writer import TransferControl

__all__ = ["IncrementalWrite", "LinksUnsupported", "probe_links"]

_LINKS_UNSUPPORTED = frozenset({errno.EPERM, errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.EXDEV})


class LinksUnsupported(Exception):
    """The file system refuses hard links between directories. The message is the system's reason."""


def probe_links(ops: FileOps, directory: str, name: str) -> None:
    """Link the file `name` in `directory` into its parent and remove both. Raises `LinksUnsupported` and `OSError`."""
    source, target = f"{directory}/{name}", f"{os.path.dirname(directory)}/{name}"
    ops.close(ops.open(source, os.O_WRONLY | os.O_CREAT | os.O_EXCL))
    try:
        _link(ops, source, target)
        ops.unlink(target)
    finally:
        ops.unlink(source)


def _link(ops: FileOps, source: str, target: str) -> None:
    try:
        ops.link(source, target)
    except OSError as error:
        if error.errno in _LINKS_UNSUPPORTED:
            raise LinksUnsupported(error.strerror) from error
        raise


@dataclass
class IncrementalWrite:
    """The write of one shard's data files. `manifest` describes the shard, without a chunk map."""

    writing: WriteTransaction
    shard: ShardWrite
    manifest: ShardManifest
    options: IncrementalOptions
    bounds: TransferControl
    readback: bool
    written: int = 0
    """Bytes written to data files."""

    @property
    def _directory(self) -> CheckpointDir:
        return self.writing.directory

    def run(self) -> ShardManifest:
        """Make the data files durable and return the manifest to publish.

        Raises `LinksUnsupported`, and otherwise like `IncrementalWriter.write`.
        """
        directory = self._directory
        base = self._find_base()
        if base is None:
            probe_links(directory.ops, directory.path, directory.writer.temporary("link"))
            return self._write(None)
        try:
            return self._write(base)
        except BaseUnusable as problem:
            self.options.warn(f"{base.label} {problem}, so {self.shard.checkpoint} does not build on it.")
            return self._write(None)

    def _find_base(self) -> ShardData | None:
        """Return the rank's shard in the closest committed checkpoint, if it is incremental and usable.

        Older checkpoints are no alternative to an unusable one, because they share its files.
        """
        shard, own = self.shard, self._directory
        others = {c for c in map(checkpoint_of, own.ops.listdir(own.job_path)) if c and c != shard.checkpoint}
        for checkpoint in sorted(
            others, key=lambda c: (c.epoch == shard.checkpoint.epoch, c == shard.parent, c), reverse=True
        ):
            directory = CheckpointDir(own.ops, own.writer, own.root, own.job, checkpoint)
            try:
                directory.ops.stat(f"{directory.path}/{CHECKPOINT_MANIFEST}")
            except OSError:
                continue  # incomplete, or being deleted
            if checkpoint in self.options.avoid:
                return None
            try:
                manifest, _ = directory.inventory.shard(shard.rank)
            except (FormatError, OSError):
                return None  # damaged, which `list` reports, or stored on another node
            return ShardData(own.ops, directory.path, manifest) if manifest.incremental is not None else None
        return None

    def _damaged_files(self) -> set[str]:
        return set(filter(None, map(damaged_file, self._directory.ops.listdir(self._directory.job_path))))

    def _write(self, base: ShardData | None) -> ShardManifest:
        directory, ops, rank = self._directory, self._directory.ops, self.shard.rank
        identifier = secrets.token_hex(8)
        with contextlib.ExitStack() as stack:
            names = [data_file_name(rank, identifier, suffix) for suffix in (COPIES_SUFFIX, PATCH_SUFFIX)]
            copies, patches = (DataFile(ops, name, stack.enter_context(self.writing.temporary(name))) for name in names)
            try:
                reader = stack.enter_context(base.open_incremental()) if base is not None else None
            except OSError as error:
                raise BaseUnusable(f"cannot be opened: {error.strerror}") from error
            chunk_map = IncrementalWriter(
                self.shard,
                copies,
                patches,
                base=reader,
                excluded=self._damaged_files(),
                bounds=self.bounds,
                pace=self.options.pace,
                label=f"rank {rank}: {directory.path}",
            ).write()
            self.written += copies.size + patches.size
            directory.fence.check(self.writing.token)
            if base is not None:
                self._link_files(base, {name for name, _ in chunk_map.files} - set(names))
            for file in (copies, patches):
                if file.size:
                    ops.rename(file.path, f"{directory.path}/{file.name}")
            ops.fsync_directory(directory.path)
        manifest = msgspec.structs.replace(self.manifest, incremental=chunk_map)
        if self.readback:
            data = ShardData(ops, directory.path, manifest)
            try:
                data.read(ShardRead(manifest, self.bounds.for_readback(self.shard.length), data.label))
            except VerificationFailed as error:
                if base is None:
                    raise
                raise BaseUnusable(f"may be damaged ({error.message})") from error
        return manifest

    def _link_files(self, base: ShardData, names: set[str]) -> None:
        if names & self._damaged_files():
            raise BaseUnusable("was found damaged during the write")
        for name in sorted(names):
            try:
                _link(self._directory.ops, f"{base.directory}/{name}", f"{self._directory.path}/{name}")
            except FileExistsError:
                continue  # an interrupted write linked the same file
            except OSError as error:
                if error.errno not in (errno.ENOENT, errno.ESTALE, errno.EMLINK):
                    raise
                raise BaseUnusable(f"cannot be linked: {error.strerror}") from error
