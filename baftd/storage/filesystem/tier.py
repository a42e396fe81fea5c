"""The durable tier in a local or shared directory.

A shard is written under a temporary name, synced and renamed, and then its directory is synced. Its manifest follows in
the same way, so a manifest never appears before its data is durable. The committing node writes the checkpoint's
`MANIFEST` once all shard manifests exist. An incremental shard has several data files; see `incremental`.
"""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, check_job_name
from baftd.errors import BaftError, Degraded, FormatError, JobNameError, NoRoom, UsageError
from baftd.storage.base.interface import (
    Cancel,
    ChunkSelector,
    CommitRequest,
    DurableCheckpoint,
    FetchedShard,
    Limiter,
    OpenShard,
    ShardReader,
    ShardRecord,
    ShardWrite,
    Sink,
    SweepResult,
    VerifyResult,
)
from baftd.storage.base.manifest_cache import ManifestCache
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest, manifest_digest
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    DATA_FILE_PATTERN,
    WriterIdentity,
    checkpoint_of,
    shard_manifest_name,
    shard_name,
)
from baftd.storage.base.relocated import check_not_relocated
from baftd.storage.base.tags import Tag
from baftd.storage.base.verify_checkpoint import failed_result, shard_result, verify_checkpoint
from baftd.storage.filesystem.checkpoint_dir import VISIBILITY_TIMEOUT, CheckpointDir, WriteTransaction
from baftd.storage.filesystem.delete import CheckpointDeleter
from baftd.storage.filesystem.fence import Fence, OpenFences
from baftd.storage.filesystem.incremental import IncrementalWrite, LinksUnsupported
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.filesystem.shard_data import ShardData
from baftd.storage.filesystem.store_id import StoreGuard
from baftd.storage.filesystem.tag_files import TagFiles
from baftd.storage.io.file_ops import FileOps, OsFiles
from baftd.storage.io.mkdir import make_job_directory
from baftd.storage.io.reader import ShardRead, read_file
from baftd.storage.io.writer import BLOCK, PAGE, THREADS, BulkWriter, TransferControl
from baftd.text.display import format_bytes

__all__ = ["DirectoryTier"]


class DirectoryTier:
    """A `Tier` in the directory `root`, which is created on the first write.

    Args:
        node: This node's name, recorded in manifests and temporary names.
        readback: Read each shard back from the device before publishing it.
        clock: Returns monotonic seconds, for deadlines.
        alive: Returns whether the process (pid, start time in ticks) is running on this machine.
        visibility_timeout: Seconds that a commit waits for shards written by other nodes.
        cluster: Whether other nodes write too, here or to their own directories.
        guard: Checks that the directory stays the same store. A cluster always has one.
        reserve: Returns the bytes that shards must leave free on the file system.
    """

    def __init__(
        self,
        root: str | Path,
        *,
        node: str,
        file_ops: FileOps | None = None,
        readback: bool = False,
        clock: Callable[[], float] = time.monotonic,
        alive: Callable[[int, int], bool] | None = None,
        block: int = BLOCK,
        threads: int = THREADS,
        visibility_timeout: float = VISIBILITY_TIMEOUT,
        cluster: bool = False,
        guard: StoreGuard | None = None,
        reserve: Callable[[], int] | None = None,
    ) -> None:
        if block <= 0 or block % PAGE:
            raise UsageError(f"a write block of {block} bytes is not a multiple of {PAGE}")
        self.root = os.path.abspath(root)
        self.node = node
        self._ops: FileOps = file_ops if file_ops is not None else OsFiles()
        self._readback = readback
        self._clock = clock
        self._writer = WriterIdentity.for_node(node, alive)
        self._block = block
        self._threads = threads
        self._visibility_timeout = visibility_timeout
        self._cluster = cluster
        self._guard = guard or (StoreGuard(self.root, node, file_ops=self._ops, clock=clock) if cluster else None)
        self._reserve = reserve
        self._links_problem = ""
        self._manifests = ManifestCache()
        self._open_fences: OpenFences = {}
        """Only for shard writes. Commits and deletions also look for the checkpoints of newer epochs."""

    def identity(self) -> str:
        """See `Tier.identity`."""
        return self._check_store("read") or (self._check_store("write") if self._cluster else "")

    def free_bytes(self) -> int | None:
        """See `Tier.free_bytes`."""
        with translating_os_errors("reading the free space", self.root):
            free = self._ops.free_bytes(self.root)
            if not free and not os.statvfs(self.root).f_blocks:  # as on some FUSE file systems
                return None
            return free - (self._reserve() if self._reserve is not None else 0)

    def _check_store(self, access: Literal["read", "write"]) -> str:
        """Raise `Degraded` if the path no longer leads to the store. Return the ID that shard records carry."""
        store = self._guard.check(access=access) if self._guard is not None else ""
        return store if self._cluster else ""

    # ------------------------------------------------------------------------------------------ tokens

    def open_epoch(self, job: str, token: FencingToken) -> None:
        """See `Tier.open_epoch`."""
        self._check_store("write")
        with translating_os_errors(f"opening fencing epoch {token.epoch} of job {job}", self._job_path(job)):
            make_job_directory(self._ops, self.root, check_job_name(job))
            self._fence(job).open(token)

    def newest_token(self, job: str) -> FencingToken | None:
        """See `Tier.newest_token`. Raises `FormatError` if the fence file is damaged."""
        with translating_os_errors(f"reading the newest fencing epoch of job {job}", self._job_path(job)):
            try:
                return self._fence(job).newest()
            except FileNotFoundError:
                return None

    # ------------------------------------------------------------------------------------------ writing

    def write_shard(
        self,
        shard: ShardWrite,
        *,
        by: FencingToken | None = None,
        limiter: Limiter | None = None,
        cancel: Cancel | None = None,
        deadline: float | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> ShardRecord:
        """See `Tier.write_shard`."""
        directory = replace(self._checkpoint_dir(shard.job, shard.checkpoint), open_fences=self._open_fences)
        if shard.offset % PAGE:
            raise UsageError(f"the shard starts at offset {shard.offset} of its file, not at a multiple of {PAGE}")
        manifest = ShardManifest.from_write(shard, self.node)
        store = self._check_store("write")
        bounds = TransferControl(self._clock, limiter, cancel, deadline, progress)
        rank = shard.rank
        path = f"{directory.path}/{shard_name(rank)}"
        with directory.writing(by or shard.token, f"writing the shard of rank {rank}", path, shard.length) as writing:
            writing.begin()
            existing = writing.find_existing(manifest)
            if existing is not None:
                return replace(existing, store=store)
            self._check_reserve(shard, shard.length if shard.incremental is None else 0)
            stored = self._write_incremental(writing, shard, manifest, bounds)
            if stored is None:
                self._write_file(writing, shard, manifest, bounds)
            else:
                manifest = stored[0]
            encoded = manifest.encode()
            writing.publish(shard_manifest_name(rank), encoded)
        record = manifest.record(f"{directory.path}/{manifest.file_name}", manifest_digest(encoded))
        return replace(record, store=store, written=None if stored is None else stored[1] + len(encoded))

    def _write_incremental(
        self, writing: WriteTransaction, shard: ShardWrite, manifest: ShardManifest, bounds: TransferControl
    ) -> tuple[ShardManifest, int] | None:
        """Write a shard's data files. Return its manifest and the bytes written, or None if it needs a single file."""
        if shard.incremental is None:
            return None
        if not self._links_problem:
            write = IncrementalWrite(writing, shard, manifest, shard.incremental, bounds, self._readback)
            try:
                return write.run(), write.written
            except LinksUnsupported as error:
                self._links_problem = (
                    f"{self.root} does not support hard links ({error}), so shards are written in full."
                )
        shard.incremental.warn(self._links_problem)
        return None

    def _write_file(
        self, writing: WriteTransaction, shard: ShardWrite, manifest: ShardManifest, bounds: TransferControl
    ) -> None:
        """Write a shard as one safetensors file."""
        path = f"{writing.directory.path}/{shard_name(shard.rank)}"
        label = f"rank {shard.rank}: {path}"
        with writing.temporary(shard_name(shard.rank)) as temporary:
            fd = BulkWriter(self._ops, shard, bounds, label, self._block, self._threads).write(temporary)
            try:
                self._ops.fsync(fd)
                if self._readback:
                    control = bounds.for_readback(shard.length)
                    read_file(self._ops, fd, ShardRead(manifest, control, f"{label} read back"))
            finally:
                self._ops.close(fd)
            self._check_reserve(shard, 0)  # other ranks have written at the same time
            writing.finalize(temporary, path)

    def _check_reserve(self, shard: ShardWrite, need: int) -> None:
        """Raise `NoRoom` unless the reserve stays free after `need` more bytes."""
        reserve = self._reserve() if self._reserve is not None else 0
        if reserve and self._ops.free_bytes(self.root) - need < reserve:
            raise NoRoom(
                f"writing the shard of rank {shard.rank} of {shard.checkpoint} of job {shard.job} failed: {self.root}: "
                f"the file system is almost full, and the default durable_dir leaves {format_bytes(reserve)} free. "
                "Existing data is not affected.",
                hint="Free space, or set durable_dir to another directory.",
            )

    def commit(self, request: CommitRequest) -> DurableCheckpoint:
        """See `Tier.commit`."""
        directory = self._checkpoint_dir(request.job, request.checkpoint)
        manifest = CheckpointManifest.from_request(request, self.node, directory.path)
        store, by, spans_stores = self._check_store("write"), request.by or request.token, request.spans_stores
        local = [record for record in request.ordered if not spans_stores or record.store == store]
        elsewhere = [record for record in request.ordered if spans_stores and record.store != store]
        with directory.writing(by, "committing", f"{directory.path}/{CHECKPOINT_MANIFEST}", 0) as writing:
            directory.fence.check(by)
            may_appear = partial(self._may_appear, until=self._clock() + self._visibility_timeout)
            stored = [writing.check_shard(record, request.token, request.world, may_appear) for record in local]
            committed = writing.is_committed(manifest)
            if not committed:
                writing.remove_unused_data()
            # The shards' writer may have died before it synced the directory.
            self._ops.fsync_directory(directory.path)
            if not committed:
                writing.publish(CHECKPOINT_MANIFEST, manifest.encode())
        return request.result(directory.path, stored, elsewhere)

    # ------------------------------------------------------------------------------------------ reading

    def jobs(self) -> Sequence[str]:
        """See `Tier.jobs`."""
        self._check_store("read")
        with translating_os_errors("listing jobs", self.root):
            try:
                names = self._ops.listdir(self.root)
            except FileNotFoundError:
                return []
            return sorted(name for name in names if self._is_job(name))

    def checkpoint_ids(self, job: str) -> Sequence[CheckpointId]:
        """See `Tier.checkpoint_ids`."""
        self._check_store("read")
        path = self._job_path(job)
        with translating_os_errors(f"listing the checkpoints of job {job}", path):
            try:
                names = self._ops.listdir(path)
            except FileNotFoundError:
                return []
        return sorted(filter(None, map(checkpoint_of, names)), reverse=True)

    def read_headers(self, job: str, checkpoints: Collection[CheckpointId]) -> Sequence[DurableCheckpoint]:
        """See `Tier.read_headers`."""
        headers = (self._checkpoint_dir(job, checkpoint).inventory.header() for checkpoint in checkpoints)
        return [header for header in headers if header is not None]

    def list(self, job: str, *, only: Container[CheckpointId] | None = None) -> Sequence[DurableCheckpoint]:
        """See `Tier.list`."""
        checkpoints = [checkpoint for checkpoint in self.checkpoint_ids(job) if only is None or checkpoint in only]
        found = [self._checkpoint_dir(job, checkpoint).inventory.describe() for checkpoint in checkpoints]
        return [one for one in found if one is not None]

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """See `Tier.describe`."""
        directory = self._checkpoint_dir(job, checkpoint, saved_as)
        with translating_os_errors(f"reading {checkpoint} of job {job}", directory.path):
            found = directory.inventory.describe()
        if found is None:  # it was deleted only if the directory is still mounted
            self._check_store("read")
        return found

    def verify(
        self,
        job: str,
        checkpoint: CheckpointId,
        *,
        cancel: Cancel | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> Sequence[VerifyResult]:
        """See `Tier.verify`. `progress` receives the bytes read across all shards."""
        directory = self._checkpoint_dir(job, checkpoint)
        with translating_os_errors(f"verifying {checkpoint} of job {job}", directory.path):
            found = directory.inventory.describe()

        def verify_one(record: ShardRecord, on_progress: Callable[[int], None] | None) -> VerifyResult:
            bounds = TransferControl(self._clock, None, cancel, None, on_progress)
            return _verify_shard(self._ops, directory.inventory, record, bounds, self._threads)

        results = verify_checkpoint(found, directory.path, verify_one, progress)
        files = re.findall(DATA_FILE_PATTERN, found.reason) if found is not None and found.state == "damaged" else []
        if files:  # a data file with the wrong size, which other checkpoints may share
            others = [one for one in self.list(job) if one.checkpoint != checkpoint]
            affected = [str(one.checkpoint) for one in reversed(others) if any(name in one.reason for name in files)]
            if affected:
                results.append(VerifyResult(False, f"the damaged data is shared with {', '.join(affected)}"))
        return results

    def fetch(
        self,
        job: str,
        checkpoint: CheckpointId,
        rank: int,
        sink: Sink,
        *,
        saved_as: str = "",
        select: ChunkSelector | None = None,
        cancel: Cancel | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> FetchedShard:
        """See `Tier.fetch`."""
        directory = self._checkpoint_dir(job, checkpoint, saved_as)
        shard = f"{directory.path}/{shard_name(rank)}"
        with (
            translating_os_errors(f"reading the shard of rank {rank}", shard),
            directory.reading(self._clock, self._manifests) as (committed, lease),
        ):
            manifest, record = directory.inventory.committed_shard(committed, rank)
            data = ShardData(self._ops, directory.path, manifest)

            def on_progress(done: int) -> None:
                lease.renew()
                if progress is not None:
                    progress(done)

            bounds = TransferControl(self._clock, None, cancel, None, on_progress)
            read = ShardRead(manifest, bounds, data.label, sink, select)
            data.read(read, self._threads)
        return FetchedShard(record, manifest.updates, manifest.world, tuple(read.table), manifest.digests)

    @contextmanager
    def open_shard(self, job: str, checkpoint: CheckpointId, rank: int) -> Iterator[OpenShard]:
        """See `Tier.open_shard`. The open shard stays readable even if the checkpoint is deleted."""
        directory = self._checkpoint_dir(job, checkpoint)
        shard = f"{directory.path}/{shard_name(rank)}"
        with translating_os_errors(f"reading the shard of rank {rank}", shard), ExitStack() as stack:
            with directory.reading(self._clock, self._manifests) as (committed, _):
                manifest, record = directory.inventory.committed_shard(committed, rank)
                opened = stack.enter_context(ShardData(self._ops, directory.path, manifest).open(record))
            yield opened

    @contextmanager
    def open_reader(
        self, job: str, checkpoint: CheckpointId, rank: int, *, saved_as: str = ""
    ) -> Iterator[ShardReader]:
        """See `Tier.open_reader`."""
        directory = self._checkpoint_dir(job, checkpoint, saved_as)
        with ExitStack() as stack:
            with (
                translating_os_errors(f"reading the shard of rank {rank}", f"{directory.path}/{shard_name(rank)}"),
                directory.reading(self._clock, self._manifests) as (committed, _),
            ):
                manifest, record = directory.inventory.committed_shard(committed, rank)
                data = ShardData(self._ops, directory.path, manifest)
                opened = stack.enter_context(data.open(record))
            yield ShardReader(record, manifest.chunks(), manifest.digests, partial(data.read_into, opened))

    # ------------------------------------------------------------------------------------------ tags

    def tags(self, job: str) -> Sequence[Tag]:
        """See `Tier.tags`."""
        self._check_store("read")
        path = self._job_path(job)
        with translating_os_errors(f"reading the tags of job {job}", path):
            try:
                return TagFiles(self._ops, self._writer, path).read()
            except FileNotFoundError:
                return []

    def put_tag(self, job: str, tag: Tag) -> None:
        """See `Tier.put_tag`."""
        self._check_store("write")
        path = self._job_path(job)
        with translating_os_errors(f"writing {tag.kind} tag {tag.name} of job {job}", path):
            make_job_directory(self._ops, self.root, job)
            TagFiles(self._ops, self._writer, path).put(tag)

    def delete_tag(self, job: str, kind: str, name: str) -> None:
        """See `Tier.delete_tag`."""
        self._check_store("read")
        path = self._job_path(job)
        with translating_os_errors(f"deleting {kind} tag {name} of job {job}", path):
            TagFiles(self._ops, self._writer, path).delete(kind, name)

    # ------------------------------------------------------------------------------------------ removing

    def delete(self, job: str, checkpoint: CheckpointId, *, token: FencingToken | None = None) -> int:
        """See `Tier.delete`."""
        directory = self._checkpoint_dir(job, checkpoint)
        with translating_os_errors(f"deleting {checkpoint} of job {job}", directory.path):
            try:
                if token is not None:
                    directory.fence.check(token)
                    check_not_relocated(directory.inventory.describe())
                deleter = CheckpointDeleter(self._ops, self._writer, directory.job_path)
                return deleter.delete(checkpoint, keep_pinned=token is not None)
            except FileNotFoundError:
                return 0

    def delete_job(self, job: str) -> None:
        """See `Tier.delete_job`."""
        self._check_store("read")
        path = self._job_path(job)
        with translating_os_errors(f"deleting job {job}", path):
            CheckpointDeleter(self._ops, self._writer, path).delete_job()

    def sweep(
        self, job: str, *, dry_run: bool = False, writing: CheckpointId | None = None, skip_committed: bool = False
    ) -> SweepResult:
        """See `Tier.sweep`."""
        path = self._job_path(job)
        with translating_os_errors(f"sweeping job {job}", path):
            try:
                deleter = CheckpointDeleter(self._ops, self._writer, path)
                if not dry_run:
                    deleter.sync_directories()
                    self._ops.fsync_directory(self.root)
                return deleter.sweep(dry_run=dry_run, writing=writing, skip_committed=skip_committed)
            except FileNotFoundError:
                return SweepResult()

    # ------------------------------------------------------------------------------------------ helpers

    def _may_appear(self, record: ShardRecord, until: float) -> bool:
        """Return whether a missing shard may still become visible."""
        return record.node != self.node and self._clock() < until

    def _job_path(self, job: str) -> str:
        return f"{self.root}/{check_job_name(job)}"

    def _is_job(self, name: str) -> bool:
        try:
            check_job_name(name)
            names = self._ops.listdir(f"{self.root}/{name}")
        except (JobNameError, NotADirectoryError, FileNotFoundError):
            return False
        except OSError:
            return True  # `list` reports the error for this job without hiding the others
        return any(checkpoint_of(inner) is not None or inner.startswith("EPOCH-") for inner in names)

    def _checkpoint_dir(self, job: str, checkpoint: CheckpointId, saved_as: str = "") -> CheckpointDir:
        return CheckpointDir(self._ops, self._writer, self.root, check_job_name(job), checkpoint, saved_as)

    def _fence(self, job: str) -> Fence:
        return Fence(self._ops, self._writer, job, self._job_path(job))


def _verify_shard(
    ops: FileOps, inventory: Inventory, record: ShardRecord, bounds: TransferControl, threads: int
) -> VerifyResult:
    """Verify one shard. Damage and read errors are returned in the result, and cancellation raises `Degraded`."""
    what = f"rank {record.rank}: {record.path}"
    try:
        manifest, _ = inventory.shard(record.rank, record.manifest_digest)
        data = ShardData(ops, inventory.path, manifest)
        read = ShardRead(manifest, bounds, what, stop_at_first=False)
        data.read(read, threads)
        bad = read.damaged
        result = shard_result(what, manifest, bad, data.read_header)
        if bad and manifest.incremental is not None and (others := list(_also_damaged(inventory, data, bad))):
            return replace(result, text=f"{result.text}; the damaged data is shared with {', '.join(others)}")
    except Degraded:
        raise
    except (BaftError, OSError) as error:
        return failed_result(what, record, error)
    return result


def _also_damaged(inventory: Inventory, data: ShardData, bad: Sequence[int]) -> Iterator[str]:
    """Yield the job's other checkpoints that the damage in the `bad` chunks of `data` affects."""
    job_path = os.path.dirname(inventory.path)
    for checkpoint in sorted(filter(None, map(checkpoint_of, data.ops.listdir(job_path)))):
        if checkpoint == inventory.checkpoint:
            continue
        other = replace(inventory, checkpoint=checkpoint, path=f"{job_path}/{checkpoint}")
        try:
            manifest, _ = other.shard(data.manifest.rank)
            if ShardData(data.ops, other.path, manifest).shares_damage(data, bad):
                yield str(checkpoint)
        except (FormatError, OSError):
            continue  # it has no such shard here, or its own verification reports the problem
