"""What lies in a checkpoint's directory, told from its manifests and the sizes of its files. Trusts nothing."""

from __future__ import annotations

import os
import stat
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace

from baftd.checkpoint.model.ids import CheckpointId
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import DurableCheckpoint, ShardRecord
from baftd.storage.base.inventory import (
    CHECKPOINT_LIMIT,
    MANIFEST_LIMIT,
    decode_checkpoint_manifest,
    decode_shard_manifest,
    describe_committed,
    describe_uncommitted,
)
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest, manifest_digest
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    Writer,
    is_temporary,
    rank_of_manifest,
    shard_manifest_name,
    shard_name,
)
from baftd.storage.base.relocated import JobNameMismatch
from baftd.storage.filesystem.store_id import read_store
from baftd.storage.io.atomic_file import read_small
from baftd.storage.io.file_ops import FileOps

__all__ = ["Inventory"]


@dataclass(frozen=True)
class Inventory:
    """Reads the directory `path` of one checkpoint."""

    ops: FileOps
    writer: Writer
    job: str
    checkpoint: CheckpointId
    path: str

    def describe(self) -> DurableCheckpoint | None:
        """What is there; None when there is no such directory. One that cannot be read is damaged, with the reason:
        it must not hide the others."""
        found = DurableCheckpoint(job=self.job, checkpoint=self.checkpoint, state="incomplete", path=self.path)
        try:
            names = self.ops.listdir(self.path)
        except FileNotFoundError:
            return None
        except OSError as error:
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
        except OSError as error:
            return replace(found, state="damaged", reason=f"{self.path}/{CHECKPOINT_MANIFEST}: {error.strerror}")
        try:
            return self._complete(found, manifest, set(names))
        except (FormatError, OSError) as error:  # of the directory's card
            return replace(found, state="damaged", reason=str(error))

    def checkpoint_manifest(self) -> CheckpointManifest:
        """The decoded `MANIFEST`. Raises `FormatError` (damaged, or about another checkpoint) or `OSError`."""
        path = f"{self.path}/{CHECKPOINT_MANIFEST}"
        return decode_checkpoint_manifest(read_small(self.ops, path, CHECKPOINT_LIMIT), path, self.job, self.checkpoint)

    def shard(self, rank: int, expected_digest: bytes | None = None) -> tuple[ShardManifest, ShardRecord]:
        """Manifest and record of a shard whose files are there at full length.

        `expected_digest`: of the manifest's bytes. Raises `FormatError` naming what is wrong, `OSError` else.
        """
        path = f"{self.path}/{shard_manifest_name(rank)}"
        data = read_small(self.ops, path, MANIFEST_LIMIT)
        digest = manifest_digest(data)
        manifest = decode_shard_manifest(data, path, self.job, self.checkpoint, rank)
        if expected_digest is not None and digest != expected_digest:
            raise FormatError(f"{path} is not the one that the checkpoint was committed with.")
        shard = f"{self.path}/{shard_name(rank)}"
        status = self.ops.stat(shard)
        if not stat.S_ISREG(status.st_mode):
            raise FormatError(f"{shard} is not an ordinary file.")
        if status.st_size != manifest.nbytes:
            raise FormatError(f"{shard} has {status.st_size} bytes instead of {manifest.nbytes}.")
        return manifest, manifest.record(shard, digest)

    def part(self, committed: CheckpointManifest, rank: int) -> tuple[ShardManifest, ShardRecord]:
        """The same for a shard of a checkpoint that is complete. Raises `VerificationFailed` where it is not here,
        naming the node that has it; `UsageError` for a rank that saved nothing."""
        if rank >= committed.world:
            raise UsageError(f"{self.path} holds the shards of {committed.world} ranks, not one of rank {rank}")
        try:
            return self.shard(rank, committed.parts[rank].manifest_digest)
        except FileNotFoundError as error:
            node = self.elsewhere(committed).get(rank)
            where = "is missing" if node is None else f"lies on node {node}"
            raise VerificationFailed(f"rank {rank}: {error.filename} {where}.") from error

    def _complete(
        self, found: DurableCheckpoint, manifest: CheckpointManifest, names: Collection[str]
    ) -> DurableCheckpoint:
        records = []
        problems = []
        elsewhere = []
        others = self.elsewhere(manifest)
        for part in manifest.parts:
            if part.rank in others and shard_manifest_name(part.rank) not in names:
                elsewhere.append((part.rank, part.node))
                continue
            try:
                _, record = self.shard(part.rank, part.manifest_digest)
            except FormatError as error:
                problems.append(f"rank {part.rank}: {error.message}")
            except OSError as error:
                problems.append(f"rank {part.rank}: {error.filename or self.path}: {error.strerror}.")
            else:
                records.append(replace(record, store=part.store))
        return replace(describe_committed(found, manifest, records, problems), elsewhere=tuple(elsewhere))

    def elsewhere(self, manifest: CheckpointManifest) -> dict[int, str]:
        """Ranks whose shards were written to directories of other nodes, and these nodes. They may have been copied
        here since."""
        if not any(part.store for part in manifest.parts):
            return {}
        own = read_store(self.ops, os.path.dirname(os.path.dirname(self.path)))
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
