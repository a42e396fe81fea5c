"""Where a checkpoint lies in a durable directory, and the steps by which something gets its name there."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace

from baftd.checkpoint.model.ids import CheckpointId, Token, step_directory
from baftd.errors import BaftError, Fenced, FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import ShardRecord
from baftd.storage.base.inventory import check_same_commit, check_stored_shard
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest
from baftd.storage.base.os_errors import translate
from baftd.storage.base.paths import CHECKPOINT_MANIFEST, DELETING, Writer, shard_manifest_name, writing_name
from baftd.storage.filesystem.fence import Fence
from baftd.storage.filesystem.inventory import Inventory
from baftd.storage.filesystem.leases import Presence, Reading
from baftd.storage.io.atomic_file import write_small
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.mkdir import make_directory, make_job

__all__ = ["LATE", "Place", "Writing"]

LATE = 60.0
"""Seconds for which what another node has written may stay unseen: so long an NFS client believes what it knows."""
_GIVES_WAY = 10.0
"""Seconds that a deletion gets to notice that somebody reads the checkpoint."""
_PAUSE = 0.02
"""Seconds between two looks at what is to appear."""


@dataclass(frozen=True)
class Place:
    """A checkpoint's directory under `root`, and who looks after it."""

    ops: FileOps
    writer: Writer
    root: str
    job: str
    checkpoint: CheckpointId
    saved_as: str = ""
    """The job name to expect in manifests, if it differs from `job`."""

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
        return Fence(self.ops, self.writer, self.job, self.job_path)

    @property
    def inventory(self) -> Inventory:
        """What lies in the directory."""
        return Inventory(self.ops, self.writer, self.saved_as or self.job, self.checkpoint, self.path)

    @contextmanager
    def reading(self, clock: Callable[[], float]) -> Iterator[tuple[CheckpointManifest, Reading]]:
        """The manifest of a complete checkpoint, which no node deletes while the block runs and renews its `Reading`.

        Raises `VerificationFailed` where there is none, `FormatError` when it is damaged.
        """
        until = clock() + _GIVES_WAY
        with Reading(self.ops, self.writer, self.path, clock) as reading:
            while True:
                try:
                    manifest = self.inventory.checkpoint_manifest()
                    break
                except FileNotFoundError as error:
                    if clock() >= until or not self._may_be_kept():
                        text = f"{self.path} has no {CHECKPOINT_MANIFEST}: it is not complete."
                        raise VerificationFailed(text) from error
                time.sleep(_PAUSE)
            yield manifest, reading

    def _may_be_kept(self) -> bool:
        """Whether somebody who wants to delete the checkpoint may yet see that it is read."""
        try:
            names = self.ops.listdir(self.path)
        except FileNotFoundError:
            return False
        somebody = Presence(self.ops, self.writer, self.job_path).somebody(self.path, names, DELETING)
        return bool(somebody) or CHECKPOINT_MANIFEST in names

    @contextmanager
    def writing(self, token: Token, what: str, path: str, need: int) -> Iterator[Writing]:
        """Write under `token`; errors of the file system become ours. One that comes from being fenced (the directory
        is deleted under a stale writer) says so. `need`: bytes, for the message of a full file system."""
        writing = Writing(self, token)
        try:
            yield writing
        except BaftError as error:
            error.message = " ".join([error.message, *writing.left])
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
            explanation = translate(error, where, path, need=need, free=free)
            explanation.message = " ".join([explanation.message, *writing.left])
            raise explanation from error


@dataclass
class Writing:
    """One attempt to write something into `place` under `token`."""

    place: Place
    token: Token
    left: list[str] = field(default_factory=list)
    """A sentence for each temporary file that could not be removed."""

    def enter(self) -> None:
        """Make the directory for good; raises `Fenced` unless `token` is the newest."""
        ops, place = self.place.ops, self.place
        make_job(ops, place.root, place.job)
        place.fence.open(self.token)
        make_directory(ops, place.path)
        if self.token.epoch > place.checkpoint.epoch:  # else a sweep takes what is written for that of an overtaken one
            ops.close(ops.open(f"{place.path}/{writing_name(self.token.epoch)}", os.O_WRONLY | os.O_CREAT))
        ops.fsync_directory(place.job_path)

    def existing(self, manifest: ShardManifest) -> ShardRecord | None:
        """The record of the same shard when it is there already; makes room for `manifest` when another one is."""
        ops, place = self.place.ops, self.place
        names = ops.listdir(place.path)
        if shard_manifest_name(manifest.rank) in names:
            try:
                found, record = place.inventory.shard(manifest.rank)
                same = found.written_on(manifest.node) == manifest
            except (FormatError, FileNotFoundError):
                same = False
            if same:
                ops.fsync_directory(place.path)  # its writer may have died before it did so
                return record
        if CHECKPOINT_MANIFEST in names:
            later = self.token.epoch > place.checkpoint.epoch
            raise UsageError(
                f"{place.path} is committed and cannot take another shard of rank {manifest.rank}.",
                hint="It was saved with its ranks on other nodes, and is durable as it is."
                if later
                else "Delete the checkpoint first, if it is damaged.",
            )
        if shard_manifest_name(manifest.rank) in names:
            ops.unlink(f"{place.path}/{shard_manifest_name(manifest.rank)}")
            ops.fsync_directory(place.path)
        return None

    def check_part(
        self, record: ShardRecord, token: Token, world: int, late: Callable[[ShardRecord], bool]
    ) -> ShardRecord:
        """The shard that `record` is about, as it lies here; raises `VerificationFailed` if it is not that one, or not
        of the start `token`.

        One that cannot be seen is waited for while `late` says so.
        """
        refusal = f"{self.place.path} cannot be committed"
        while True:
            try:
                manifest, stored = self.place.inventory.shard(record.rank, record.manifest_digest)
                break
            except FormatError as error:
                if not late(record):
                    raise VerificationFailed(f"{refusal}: rank {record.rank}: {error.message}") from error
            except FileNotFoundError as error:
                if not late(record):
                    raise VerificationFailed(
                        f"{refusal}: rank {record.rank}: {error.filename} is missing.",
                        hint="All nodes of a job need the same durable_dir, on a file system that they share.",
                    ) from error
            time.sleep(_PAUSE)
            with contextlib.suppress(FileNotFoundError):  # it is late itself
                self.place.ops.listdir(self.place.path)  # opening it has an NFS client ask what is new in there
        check_stored_shard(record, manifest, stored, token, world, refusal)
        return replace(stored, store=record.store)

    def is_committed(self, manifest: CheckpointManifest) -> bool:
        """Whether `manifest` is there already; raises `UsageError` if another one is."""
        try:
            found = self.place.inventory.checkpoint_manifest()
        except (FileNotFoundError, FormatError):
            return False  # a damaged one is replaced: all shards were just looked at
        check_same_commit(found, manifest, self.place.path)
        return True

    @contextmanager
    def temporary(self, final: str) -> Iterator[str]:
        """A temporary path for a file to be called `final`, removed after an error."""
        path = f"{self.place.path}/{self.place.writer.temporary(final)}"
        try:
            yield path
        except BaseException:
            try:
                self.place.ops.unlink(path)
            except FileNotFoundError:
                pass  # not made, or named
            except OSError as second:
                self.left.append(f"{path} could not be removed ({second.strerror}): `baftd gc` will do it.")
            raise

    def name(self, temporary: str, final: str) -> None:
        """Give a synced file its name, for good, unless the token was overtaken meanwhile."""
        self.place.fence.check(self.token)
        self.place.ops.rename(temporary, final)
        self.place.ops.fsync_directory(self.place.path)

    def publish(self, name: str, data: bytes) -> None:
        """A small file, whole or not at all."""
        with self.temporary(name) as temporary:
            write_small(self.place.ops, temporary, data)
            self.name(temporary, f"{self.place.path}/{name}")
