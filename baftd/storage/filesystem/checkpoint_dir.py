"""A checkpoint's directory, and the protocol for publishing files in it.

The directory has entries for every rank, so the write of one shard looks up names in it and does not list it.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, step_directory
from baftd.errors import BaftError, Fenced, FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import ShardRecord
from baftd.storage.base.inventory import check_same_commit, check_stored_shard, missing_manifest_error
from baftd.storage.base.manifest_cache import ManifestCache
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest
from baftd.storage.base.os_errors import translate_os_error
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    DELETING,
    READING,
    WriterIdentity,
    latest_writer_epoch,
    rank_of_data,
    shard_manifest_name,
    temporary_target,
    writer_marker_name,
)
from baftd.storage.filesystem.fence import Fence, OpenFences
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.filesystem.leases import LeaseChecker, ReadLease
from baftd.storage.io.atomic_file import write_small
from baftd.storage.io.file_ops import FileOps, exists, stat_afresh
from baftd.storage.io.mkdir import make_directory, make_job_directory

__all__ = ["VISIBILITY_TIMEOUT", "CheckpointDir", "WriteTransaction"]

VISIBILITY_TIMEOUT = 60.0
"""Seconds to wait for another node's files to become visible. NFS clients cache metadata for this long."""
_DELETION_BACKOFF_TIMEOUT = 10.0
"""Seconds that a reader waits for a concurrent deletion to notice it and restore the manifest."""
_POLL_INTERVAL = 0.02
"""Seconds between checks for a file to appear."""


@dataclass(frozen=True)
class CheckpointDir:
    """The directory of one checkpoint under `root`."""

    ops: FileOps
    writer: WriterIdentity
    root: str
    job: str
    checkpoint: CheckpointId
    saved_as: str = ""
    """The job name to expect in manifests, if it differs from `job`."""
    open_fences: OpenFences = field(default_factory=dict, compare=False, repr=False)
    """See `Fence.opened`."""

    @property
    def job_path(self) -> str:
        """Directory of the job."""
        return f"{self.root}/{self.job}"

    @property
    def path(self) -> str:
        """Directory of the checkpoint."""
        return f"{self.job_path}/{step_directory(self.checkpoint)}"

    @property
    def fence(self) -> Fence:
        """The job's fence."""
        return Fence(self.ops, self.writer, self.job, self.job_path, self.open_fences)

    @property
    def inventory(self) -> Inventory:
        """A reader for the directory's manifests."""
        return Inventory(self.ops, self.writer, self.saved_as or self.job, self.checkpoint, self.path)

    @contextmanager
    def reading(
        self, clock: Callable[[], float], cache: ManifestCache | None = None
    ) -> Iterator[tuple[CheckpointManifest, ReadLease]]:
        """Take a read lease and yield the checkpoint manifest with it.

        No node deletes the checkpoint while the lease is renewed. Raises `Degraded` if the manifest is
        missing, and `FormatError` if it is damaged.
        """
        deadline = clock() + _DELETION_BACKOFF_TIMEOUT
        with ReadLease(self.ops, self.writer, self.path, clock) as reading:
            while True:
                try:
                    manifest = self._manifest(cache or ManifestCache())
                    break
                except FileNotFoundError as error:
                    if clock() >= deadline or not self._may_manifest_reappear():
                        raise missing_manifest_error(self.path) from error
                time.sleep(_POLL_INTERVAL)
            yield manifest, reading

    def _manifest(self, cache: ManifestCache) -> CheckpointManifest:
        path = f"{self.path}/{CHECKPOINT_MANIFEST}"
        status = stat_afresh(self.ops, path)
        version = (path, self.saved_as, status.st_ino, status.st_size, status.st_mtime_ns)
        return cache.get(version, self.inventory.checkpoint_manifest)

    def _may_manifest_reappear(self) -> bool:
        """Return whether a concurrent deletion may still notice the read lease and restore the manifest."""
        try:
            names = self.ops.listdir(self.path)
        except FileNotFoundError:
            return False
        deleter = LeaseChecker(self.ops, self.writer, self.job_path).find_holder(self.path, names, DELETING)
        return bool(deleter) or CHECKPOINT_MANIFEST in names

    @contextmanager
    def writing(self, token: FencingToken, what: str, path: str, need: int) -> Iterator[WriteTransaction]:
        """Yield a write transaction under `token`, and translate file system errors.

        If the directory was deleted under a stale writer, raise `Fenced` instead. `need` is the number of bytes to
        report if the file system is full.
        """
        writing = WriteTransaction(self, token)
        try:
            yield writing
        except BaftError as error:
            error.message = " ".join([error.message, *writing.cleanup_errors])
            raise
        except OSError as error:
            try:
                if isinstance(error, FileNotFoundError):
                    self.fence.check(token)
                free = self.ops.free_bytes(self.root)
            except OSError:
                free = None
            except Fenced as fenced:
                raise fenced from error
            where = f"{what} of {self.checkpoint} of job {self.job}"
            explanation = translate_os_error(error, where, path, need=need, free=free)
            explanation.message = " ".join([explanation.message, *writing.cleanup_errors])
            raise explanation from error


@dataclass
class WriteTransaction:
    """One write to a checkpoint directory under a fencing token."""

    directory: CheckpointDir
    token: FencingToken
    cleanup_errors: list[str] = field(default_factory=list)
    """A message for each temporary file that could not be removed."""
    _checked_files: dict[int, set[str]] = field(default_factory=dict)
    """The data files of each rank that `check_shard` has accepted."""

    def begin(self) -> None:
        """Create the directory durably. Raise `Fenced` if the token has been superseded."""
        ops, directory = self.directory.ops, self.directory
        make_job_directory(ops, directory.root, directory.job)
        directory.fence.open(self.token)
        make_directory(ops, directory.path)
        if self.token.epoch > directory.checkpoint.epoch:
            self._take_over()
        ops.fsync_directory(directory.job_path)

    def _take_over(self) -> None:
        """Remove the temporary files of fenced writers, and mark the directory as written by this epoch.

        A fenced writer may have stalled between its last fence check and a rename, which now fails. This epoch's own
        temporary files are safe, because they are created after the marker.
        """
        ops, directory = self.directory.ops, self.directory
        marker = f"{directory.path}/{writer_marker_name(self.token.epoch)}"
        if exists(ops, marker):
            return
        names = ops.listdir(directory.path)
        if latest_writer_epoch(directory.checkpoint, names) < self.token.epoch:
            for name in names:
                if temporary_target(name) not in ("", READING, DELETING):
                    with contextlib.suppress(FileNotFoundError):  # renamed or removed since the listing
                        ops.unlink(f"{directory.path}/{name}")
        ops.close(ops.open(marker, os.O_WRONLY | os.O_CREAT))

    def find_existing(self, manifest: ShardManifest) -> ShardRecord | None:
        """Return the record of an identical stored shard. Otherwise remove any other manifest of this rank."""
        ops, directory = self.directory.ops, self.directory
        ops.refresh_directory(directory.path)
        path = f"{directory.path}/{shard_manifest_name(manifest.rank)}"
        has_manifest = exists(ops, path)
        if has_manifest:
            try:
                found, record = directory.inventory.shard(manifest.rank)
                same = found.is_same_shard(manifest)
            except (FormatError, FileNotFoundError):
                same = False
            if same:
                ops.fsync_directory(directory.path)  # its writer may have died before syncing
                return record
        if exists(ops, f"{directory.path}/{CHECKPOINT_MANIFEST}"):
            later = self.token.epoch > directory.checkpoint.epoch
            raise UsageError(
                f"{directory.path} is committed and cannot accept another shard of rank {manifest.rank}.",
                hint="It was saved with a different rank placement and is already durable."
                if later
                else "Delete the checkpoint first, if it is damaged.",
            )
        if has_manifest:
            ops.unlink(path)
            ops.fsync_directory(directory.path)
        return None

    def check_shard(
        self, record: ShardRecord, token: FencingToken, world: int, may_appear: Callable[[ShardRecord], bool]
    ) -> ShardRecord:
        """Return the stored shard for `record`, polling for it while `may_appear` returns True.

        Raises `VerificationFailed` if the shard is missing, differs from `record`, or was not saved under `token`.
        """
        refusal = f"{self.directory.path} cannot be committed"
        while True:
            try:
                manifest, stored = self.directory.inventory.shard(record.rank, record.manifest_digest)
                break
            except FormatError as error:
                if not may_appear(record):
                    raise VerificationFailed(f"{refusal}: rank {record.rank}: {error.message}") from error
            except FileNotFoundError as error:
                if not may_appear(record):
                    raise VerificationFailed(
                        f"{refusal}: rank {record.rank}: {error.filename} is missing.",
                        hint="All nodes of a job need the same durable_dir, on a file system that they share.",
                    ) from error
            time.sleep(_POLL_INTERVAL)
            with contextlib.suppress(FileNotFoundError):  # the directory may not be visible yet either
                self.directory.ops.listdir(self.directory.path)  # makes an NFS client revalidate its directory cache
        check_stored_shard(record, manifest, stored, token, world, refusal)
        self._checked_files[record.rank] = {name for name, _ in manifest.files()}
        return replace(stored, store=record.store)

    def is_committed(self, manifest: CheckpointManifest) -> bool:
        """Return whether `manifest` is already stored. Raise `UsageError` if a different one is."""
        try:
            found = self.directory.inventory.checkpoint_manifest()
        except (FileNotFoundError, FormatError):
            return False  # replace a damaged manifest: all shards were just checked
        check_same_commit(found, manifest, self.directory.path)
        return True

    @contextmanager
    def temporary(self, final: str) -> Iterator[str]:
        """Yield a temporary path for the file `final`, and remove the file on error."""
        path = f"{self.directory.path}/{self.directory.writer.temporary(final)}"
        try:
            yield path
        except BaseException:
            try:
                self.directory.ops.unlink(path)
            except FileNotFoundError:
                pass  # never created, or already renamed
            except OSError as cleanup_error:
                self.cleanup_errors.append(
                    f"{path} could not be removed ({cleanup_error.strerror}): `baftd gc` will remove it."
                )
            raise

    def finalize(self, temporary: str, final: str) -> None:
        """Durably rename a synced file, unless the token has been superseded."""
        self.directory.fence.check(self.token)
        self.directory.ops.rename(temporary, final)
        self.directory.ops.fsync_directory(self.directory.path)

    def remove_unused_data(self) -> None:
        """Remove the data that earlier writes of the checked shards left behind."""
        directory = self.directory
        for name in directory.ops.listdir(directory.path):
            rank = rank_of_data(name)
            if rank in self._checked_files and name not in self._checked_files[rank]:
                directory.fence.check(self.token)
                with contextlib.suppress(FileNotFoundError):  # a repeated commit was faster
                    directory.ops.unlink(f"{directory.path}/{name}")

    def publish(self, name: str, data: bytes) -> None:
        """Write a small file atomically."""
        with self.temporary(name) as temporary:
            write_small(self.directory.ops, temporary, data)
            self.finalize(temporary, f"{self.directory.path}/{name}")
