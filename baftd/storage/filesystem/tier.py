"""The durable tier in a directory of a file system: local, or shared by all nodes.

A shard is written under a temporary name, synced, renamed, and its directory synced; then its manifest the same way.
So a manifest is never named before the bytes that it is about are on the device. `MANIFEST` of the checkpoint is
written by whoever commits, once every shard's manifest is there.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

from baftd.checkpoint.model.ids import CheckpointId, Token, check_job_name
from baftd.errors import Degraded, JobNameError, NoRoom, UsageError
from baftd.storage.base.interface import (
    Cancel,
    DurableCheckpoint,
    FetchedShard,
    LentShard,
    Limiter,
    ShardRecord,
    ShardWrite,
    Sink,
    Sweep,
    VerifyLine,
)
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest, manifest_digest
from baftd.storage.base.os_errors import explained
from baftd.storage.base.paths import CHECKPOINT_MANIFEST, Writer, checkpoint_of, shard_manifest_name, shard_name
from baftd.storage.base.relocated import check_not_relocated
from baftd.storage.base.tags import Tag
from baftd.storage.base.verify import verify_checkpoint
from baftd.storage.filesystem.checkpoint_dir import LATE, Place
from baftd.storage.filesystem.delete import Removal
from baftd.storage.filesystem.fence import Fence
from baftd.storage.filesystem.store_id import STORE_CARD, read_store, store_identity
from baftd.storage.filesystem.tag_files import TagFiles
from baftd.storage.filesystem.verify import verify_shard
from baftd.storage.io.file_ops import FileOps, OsFiles
from baftd.storage.io.mkdir import make_job
from baftd.storage.io.reader import BulkReader
from baftd.storage.io.writer import BLOCK, PAGE, THREADS, Bounds, BulkWriter

__all__ = ["DirectoryTier"]


class DirectoryTier:
    """A `Tier` in the directory `root`, which is made when the first shard is written.

    `node`: this node's name; it stands in manifests and in temporary names. `file_ops`: the file operations.
    `readback`: read every shard again from the device before it is named. `clock`: monotonic seconds, of deadlines.
    `alive`: whether a process (pid, start in ticks) runs on this machine. `late`: seconds for which a commit waits for
    shards that other nodes have written. `cluster`: daemons of other nodes write as well, here or to directories of
    their own: the directory must be there, and be the same one all the time.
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
        late: float = LATE,
        cluster: bool = False,
    ) -> None:
        if block <= 0 or block % PAGE:
            raise UsageError(f"a write block of {block} bytes is not a multiple of {PAGE}")
        self.root = os.path.abspath(root)
        self.node = node
        self._ops: FileOps = file_ops if file_ops is not None else OsFiles()
        self._readback = readback
        self._clock = clock
        self._writer = Writer.of_node(node, alive)
        self._block = block
        self._threads = threads
        self._late = late
        self._cluster = cluster
        self._store = ""

    def identity(self) -> str:
        """See `Tier.identity`."""
        if not self._cluster:
            return ""
        if not self._store:
            self._store = store_identity(self.root, node=self.node, file_ops=self._ops)
            return self._store
        with explained("looking whether the directory is there", self.root):
            if read_store(self._ops, self.root) != self._store:
                raise Degraded(
                    f"{self.root} is not the directory that it was when the daemon started: it is not mounted, or its "
                    f"{STORE_CARD} was removed.",
                    hint="Mount it again, or start the daemon again if another directory is meant to be there.",
                )
        return self._store

    # ------------------------------------------------------------------------------------------ tokens

    def open_epoch(self, job: str, token: Token) -> None:
        """See `Tier.open_epoch`."""
        self.identity()
        with explained(f"opening epoch {token.epoch} of job {job}", self._job_path(job)):
            make_job(self._ops, self.root, check_job_name(job))
            self._fence(job).open(token)

    def newest_token(self, job: str) -> Token | None:
        """See `Tier.newest_token`. Raises `FormatError` when the fence's file is damaged."""
        with explained(f"reading the newest epoch of job {job}", self._job_path(job)):
            try:
                return self._fence(job).newest()
            except FileNotFoundError:
                return None

    # ------------------------------------------------------------------------------------------ writing

    def write_shard(
        self,
        shard: ShardWrite,
        *,
        by: Token | None = None,
        limiter: Limiter | None = None,
        cancel: Cancel | None = None,
        deadline: float | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> ShardRecord:
        """See `Tier.write_shard`."""
        place = self._place(shard.job, shard.checkpoint)
        if shard.offset % PAGE:
            raise UsageError(f"the image begins at {shard.offset} of its file, not at a multiple of {PAGE}")
        manifest = ShardManifest.from_write(shard, self.node)
        encoded = manifest.encode()
        store = self.identity()
        bounds = Bounds(self._clock, limiter, cancel, deadline, progress)
        rank = shard.rank
        path = f"{place.path}/{shard_name(rank)}"
        what = f"rank {rank}: {path}"
        with place.writing(by or shard.token, f"writing the shard of rank {rank}", path, shard.length) as writing:
            writing.enter()
            existing = writing.existing(manifest)
            if existing is not None:
                return replace(existing, store=store)
            with writing.temporary(shard_name(rank)) as temporary:
                writer = BulkWriter(
                    self._ops,
                    shard.fd,
                    shard.offset,
                    shard.length,
                    shard.chunks,
                    shard.digests,
                    bounds,
                    what,
                    self._block,
                    self._threads,
                )
                fd = writer.write(temporary)
                try:
                    self._ops.fsync(fd)
                    if self._readback:
                        BulkReader(
                            self._ops, shard.chunks, shard.digests, Bounds(self._clock), f"{what} read back"
                        ).read_open(fd)
                finally:
                    self._ops.close(fd)
                writing.name(temporary, path)
            writing.publish(shard_manifest_name(rank), encoded)
        return replace(manifest.record(path, manifest_digest(encoded)), store=store)

    def commit(
        self,
        job: str,
        checkpoint: CheckpointId,
        records: Sequence[ShardRecord],
        *,
        plan_digest: bytes,
        token: Token,
        updates: int,
        world: int,
        parent: CheckpointId | None = None,
        by: Token | None = None,
    ) -> DurableCheckpoint:
        """See `Tier.commit`."""
        place = self._place(job, checkpoint)
        manifest = CheckpointManifest.from_records(
            job,
            checkpoint,
            records,
            plan_digest=plan_digest,
            token=token,
            updates=updates,
            world=world,
            parent=parent,
            node=self.node,
            where=place.path,
        )
        ordered = sorted(records, key=lambda record: record.rank)
        store = self.identity()
        several = len({record.store for record in records}) > 1
        with place.writing(by or token, "committing", f"{place.path}/{CHECKPOINT_MANIFEST}", 0) as writing:
            place.fence.check(by or token)
            until = self._clock() + self._late
            here = [record for record in ordered if not several or record.store == store]
            late = partial(self._may_come, until=until)
            stored = [writing.check_part(record, token, world, late) for record in here]
            committed = writing.is_committed(manifest)
            # Names may come from a process that died before it synced the directory.
            self._ops.fsync_directory(place.path)
            if not committed:
                writing.publish(CHECKPOINT_MANIFEST, manifest.encode())
        return DurableCheckpoint(
            job=job,
            checkpoint=checkpoint,
            state="complete",
            path=place.path,
            token=token,
            parent=parent,
            updates=updates,
            world=world,
            nbytes=manifest.nbytes,
            plan_digest=plan_digest,
            parts=tuple(stored),
            elsewhere=tuple((record.rank, record.node) for record in ordered if several and record.store != store),
        )

    # ------------------------------------------------------------------------------------------ reading

    def jobs(self) -> Sequence[str]:
        """See `Tier.jobs`."""
        self.identity()
        with explained("listing jobs", self.root):
            try:
                names = self._ops.listdir(self.root)
            except FileNotFoundError:
                return []
            return sorted(name for name in names if self._is_job(name))

    def list(self, job: str) -> Sequence[DurableCheckpoint]:
        """See `Tier.list`."""
        self.identity()
        path = self._job_path(job)
        with explained(f"listing the checkpoints of job {job}", path):
            try:
                names = self._ops.listdir(path)
            except FileNotFoundError:
                return []
            checkpoints = sorted((c for c in map(checkpoint_of, names) if c is not None), reverse=True)
            found = [self._place(job, checkpoint).inventory.describe() for checkpoint in checkpoints]
        return [one for one in found if one is not None]

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """See `Tier.describe`."""
        place = self._place(job, checkpoint, saved_as)
        with explained(f"reading {checkpoint} of job {job}", place.path):
            return place.inventory.describe()

    def verify(
        self,
        job: str,
        checkpoint: CheckpointId,
        *,
        ranks: Sequence[int] | None = None,
        limiter: Limiter | None = None,
        cancel: Cancel | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> Sequence[VerifyLine]:
        """See `Tier.verify`. `progress` is told the bytes read, of all shards together."""
        place = self._place(job, checkpoint)
        with explained(f"verifying {checkpoint} of job {job}", place.path):
            found = place.inventory.describe()

        def verify_one(record: ShardRecord, on_progress: Callable[[int], None] | None) -> VerifyLine:
            bounds = Bounds(self._clock, limiter, cancel, None, on_progress)
            return verify_shard(self._ops, place.inventory, record, bounds, self._threads)

        return verify_checkpoint(found, place.path, verify_one, ranks=ranks, progress=progress)

    def fetch(
        self,
        job: str,
        checkpoint: CheckpointId,
        rank: int,
        sink: Sink,
        *,
        saved_as: str = "",
        cancel: Cancel | None = None,
        deadline: float | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> FetchedShard:
        """See `Tier.fetch`."""
        place = self._place(job, checkpoint, saved_as)
        shard = f"{place.path}/{shard_name(rank)}"
        with explained(f"reading the shard of rank {rank}", shard), place.reading(self._clock) as (committed, reading):
            manifest, record = place.inventory.part(committed, rank)
            if manifest.nbytes > sink.room:
                raise NoRoom(f"rank {rank}: {shard} has {manifest.nbytes} bytes, there is room for {sink.room}.")
            table = manifest.chunks()

            def told(done: int) -> None:
                reading.renew()
                if progress is not None:
                    progress(done)

            bounds = Bounds(self._clock, None, cancel, deadline, told)
            what = f"rank {rank}: {shard}"
            BulkReader(self._ops, table, manifest.digests, bounds, what, sink, threads=self._threads).read(shard)
        return FetchedShard(record, manifest.updates, manifest.world, tuple(table), manifest.digests)

    @contextmanager
    def lend(self, job: str, checkpoint: CheckpointId, rank: int) -> Iterator[LentShard]:
        """See `Tier.lend`. A checkpoint that is deleted meanwhile keeps its bytes for who has them open."""
        place = self._place(job, checkpoint)
        shard = f"{place.path}/{shard_name(rank)}"
        with explained(f"reading the shard of rank {rank}", shard):
            with place.reading(self._clock) as (committed, _):
                manifest, record = place.inventory.part(committed, rank)
                fd = self._ops.open(shard, os.O_RDONLY)
            try:
                yield LentShard(record, fd, tuple(length for _, length in manifest.chunks()), manifest.digests)
            finally:
                self._ops.close(fd)

    # ------------------------------------------------------------------------------------------ tags

    def tags(self, job: str) -> Sequence[Tag]:
        """See `Tier.tags`."""
        self.identity()
        path = self._job_path(job)
        with explained(f"reading the tags of job {job}", path):
            try:
                return TagFiles(self._ops, self._writer, path).read()
            except FileNotFoundError:
                return []

    def put_tag(self, job: str, tag: Tag) -> None:
        """See `Tier.put_tag`."""
        self.identity()
        path = self._job_path(job)
        with explained(f"writing {tag.kind} tag {tag.name} of job {job}", path):
            make_job(self._ops, self.root, job)
            TagFiles(self._ops, self._writer, path).put(tag)

    def delete_tag(self, job: str, kind: str, name: str) -> None:
        """See `Tier.delete_tag`."""
        self.identity()
        path = self._job_path(job)
        with explained(f"deleting {kind} tag {name} of job {job}", path):
            TagFiles(self._ops, self._writer, path).delete(kind, name)

    # ------------------------------------------------------------------------------------------ removing

    def delete(self, job: str, checkpoint: CheckpointId, *, token: Token | None = None) -> int:
        """See `Tier.delete`."""
        place = self._place(job, checkpoint)
        with explained(f"deleting {checkpoint} of job {job}", place.path):
            try:
                if token is not None:
                    place.fence.check(token)
                    check_not_relocated(place.inventory.describe())
                removal = Removal(self._ops, self._writer, place.job_path)
                return removal.delete(checkpoint, keep_pinned=token is not None)
            except FileNotFoundError:
                return 0

    def delete_job(self, job: str) -> None:
        """See `Tier.delete_job`."""
        self.identity()
        path = self._job_path(job)
        with explained(f"deleting job {job}", path):
            Removal(self._ops, self._writer, path).delete_job()

    def sweep(self, job: str, *, dry_run: bool = False) -> Sweep:
        """See `Tier.sweep`."""
        path = self._job_path(job)
        with explained(f"sweeping job {job}", path):
            try:
                removal = Removal(self._ops, self._writer, path)
                if not dry_run:
                    removal.settle()
                    self._ops.fsync_directory(self.root)
                return removal.sweep(dry_run=dry_run)
            except FileNotFoundError:
                return Sweep()

    # ------------------------------------------------------------------------------------------ helpers

    def _may_come(self, record: ShardRecord, until: float) -> bool:
        """Whether a shard that cannot be seen may only be late."""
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
            return True  # `list` of that job will say why; it must not hide the others
        return any(checkpoint_of(inner) is not None or inner.startswith("EPOCH-") for inner in names)

    def _place(self, job: str, checkpoint: CheckpointId, saved_as: str = "") -> Place:
        return Place(self._ops, self._writer, self.root, check_job_name(job), checkpoint, saved_as)

    def _fence(self, job: str) -> Fence:
        return Fence(self._ops, self._writer, job, self._job_path(job))
