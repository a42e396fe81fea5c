"""Describe a checkpoint directory from its manifests and file sizes, validating everything that is read."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import Degraded, FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import DurableCheckpoint, ShardRecord
from baftd.storage.base.inventory import (
    CHECKPOINT_LIMIT,
    HEADER_LIMIT,
    MANIFEST_LIMIT,
    decode_checkpoint_manifest,
    decode_shard_manifest,
    describe_committed,
    describe_header,
    describe_uncommitted,
)
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest, manifest_digest
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    WriterIdentity,
    is_temporary,
    rank_of_manifest,
    shard_manifest_name,
)
from baftd.storage.base.relocated import JobNameMismatch
from baftd.storage.filesystem.store_id import read_store_id
from baftd.storage.io.atomic_file import read_small, read_start
from baftd.storage.io.file_ops import FileOps

__all__ = ["Inventory"]


@dataclass(frozen=True)
class Inventory:
    """Reads the directory `path` of one checkpoint."""

    ops: FileOps
    writer: WriterIdentity
    job: str
    checkpoint: CheckpointId
    path: str

    def describe(self) -> DurableCheckpoint | None:
        """Describe the checkpoint, or return None if its directory does not exist.

        A failed read makes it "unavailable" and does not raise, so that it cannot hide the others in a listing.
        """
        found = DurableCheckpoint(job=self.job, checkpoint=self.checkpoint, state="incomplete", path=self.path)
        try:
            with suppress(FileNotFoundError):  # it may be being deleted, which a second look shows
                return self._describe(found)
            return self._describe(found)
        except OSError as error:
            return replace(found, state="unavailable", reason=f"{error.filename or self.path}: {error.strerror}")

    def _describe(self, found: DurableCheckpoint) -> DurableCheckpoint | None:
        try:
            names = self.ops.listdir(self.path)
        except FileNotFoundError:
            return None
        except NotADirectoryError as error:
            return replace(found, state="damaged", reason=f"{self.path}: {error.strerror}")
        in_use = any(self.writer.is_live(name) for name in names if is_temporary(name))
        found = replace(found, in_use=in_use)
        if CHECKPOINT_MANIFEST not in names:
            return self._incomplete(found, names)
        try:
            manifest = self.checkpoint_manifest()
        except FormatError as error:
            saved_as = error.saved_as if isinstance(error, JobNameMismatch) else ""
            return replace(found, state="damaged", reason=error.message, nbytes=self._size_of(names), saved_as=saved_as)
        try:
            return self._complete(found, manifest, set(names))
        except FormatError as error:  # the store ID is malformed, which says nothing about this checkpoint
            return replace(found, state="unavailable", reason=str(error))

    def checkpoint_manifest(self) -> CheckpointManifest:
        """Read `MANIFEST`. Raise `FormatError` if it is damaged or belongs to another checkpoint, or `OSError`."""
        path = f"{self.path}/{CHECKPOINT_MANIFEST}"
        return decode_checkpoint_manifest(self._read(path, CHECKPOINT_LIMIT), path, self.job, self.checkpoint)

    def header(self) -> DurableCheckpoint | None:
        """Return what the header of `MANIFEST` records, or None if `describe` has to tell why there is none."""
        try:
            start = read_start(self.ops, f"{self.path}/{CHECKPOINT_MANIFEST}", HEADER_LIMIT)
        except OSError:
            return None
        return describe_header(start, self.path, self.job, self.checkpoint)

    def shard(self, rank: int, expected_digest: bytes | None = None) -> tuple[ShardManifest, ShardRecord]:
        """Return the manifest and record of a shard, after checking the sizes of its files.

        `expected_digest` is the expected digest of the manifest. Raises `FormatError` or `OSError`.
        """
        path = f"{self.path}/{shard_manifest_name(rank)}"
        data = self._read(path, MANIFEST_LIMIT)
        digest = manifest_digest(data)
        manifest = decode_shard_manifest(data, path, self.job, self.checkpoint, rank)
        if expected_digest is not None and digest != expected_digest:
            raise FormatError(f"{path} differs from the manifest that the checkpoint was committed with.")
        for name, size in manifest.files():
            file = f"{self.path}/{name}"
            status = self.ops.stat(file)
            if not stat.S_ISREG(status.st_mode):
                raise FormatError(f"{file} is not a regular file.")
            if status.st_size != size:
                raise FormatError(f"{file} has {status.st_size} bytes instead of {size}.")
        return manifest, manifest.record(f"{self.path}/{manifest.file_name}", digest)

    def committed_shard(self, committed: CheckpointManifest, rank: int) -> tuple[ShardManifest, ShardRecord]:
        """Return the manifest and record of a shard of a complete checkpoint.

        Raises `VerificationFailed` if the shard is damaged or lost, `Degraded` if it is on another node, `UsageError`
        if `rank` is out of range, and `OSError`.
        """
        if rank >= committed.world:
            raise UsageError(f"{self.path} has shards of {committed.world} ranks, so rank {rank} is out of range")
        try:
            return self.shard(rank, committed.parts[rank].manifest_digest)
        except FileNotFoundError as error:
            node = self.remote_shards(committed).get(rank)
            if node is not None:
                raise Degraded(f"rank {rank}: {error.filename} is stored on node {node}.") from error
            if self._is_lost(error):
                raise VerificationFailed(f"rank {rank}: {error.filename} is missing.") from error
            raise

    def _read(self, path: str, limit: int) -> bytes:
        try:
            return read_small(self.ops, path, limit)
        except OSError as error:
            if error.errno in (errno.EISDIR, errno.ELOOP):
                raise FormatError(f"{path} is not a regular file.") from error
            raise

    def _is_lost(self, error: OSError) -> bool:
        """Return True if a new listing proves that the committed checkpoint lacks the file that `error` is about.

        ENOENT alone does not: a mount or a directory may have vanished.
        """
        if not isinstance(error, FileNotFoundError) or not error.filename:
            return False
        names = self.ops.listdir(self.path)
        return CHECKPOINT_MANIFEST in names and os.path.basename(error.filename) not in names

    def _complete(
        self, found: DurableCheckpoint, manifest: CheckpointManifest, names: Collection[str]
    ) -> DurableCheckpoint:
        records = []
        damage: list[str] = []
        failed_reads: list[str] = []
        elsewhere = []
        others = self.remote_shards(manifest)
        for part in manifest.parts:
            if part.rank in others and shard_manifest_name(part.rank) not in names:
                elsewhere.append((part.rank, part.node))
                continue
            try:
                _, record = self.shard(part.rank, part.manifest_digest)
            except FormatError as error:
                damage.append(f"rank {part.rank}: {error.message}")
            except OSError as error:
                problems = damage if self._is_lost(error) else failed_reads
                problems.append(f"rank {part.rank}: {error.filename or self.path}: {error.strerror}.")
            else:
                records.append(replace(record, store=part.store))
        return replace(describe_committed(found, manifest, records, damage, failed_reads), elsewhere=tuple(elsewhere))

    def remote_shards(self, manifest: CheckpointManifest) -> dict[int, str]:
        """Map each rank whose shard was written to another node's directory to that node.

        The shard may have been copied here since.
        """
        if not any(part.store for part in manifest.parts):
            return {}
        own = read_store_id(self.ops, os.path.dirname(os.path.dirname(self.path)))
        return {part.rank: part.node for part in manifest.parts if part.store not in ("", own)}

    def _incomplete(self, found: DurableCheckpoint, names: Iterable[str]) -> DurableCheckpoint:
        ranks = sorted(rank for rank in map(rank_of_manifest, names) if rank is not None)
        shards = []
        problems = []
        for rank in ranks:
            try:
                shards.append(self.shard(rank))
            except FormatError as error:
                problems.append(f"rank {rank}: {error.message}")
            except OSError as error:
                problems.append(f"rank {rank}: {error.filename or self.path}: {error.strerror}.")
        return replace(describe_uncommitted(found, shards, problems), nbytes=self._size_of(names))

    def _size_of(self, names: Iterable[str]) -> int:
        total = 0
        for name in names:
            try:
                total += self.ops.stat(f"{self.path}/{name}").st_size
            except FileNotFoundError:
                continue  # renamed or removed meanwhile
        return total
