"""Describe a job's checkpoints in an object store from listings and the manifests, validating all of them.

Describing a complete checkpoint reads only its `MANIFEST`. Shard manifests are read on demand.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from msgspec.structs import asdict

from baftd.checkpoint.model.ids import CheckpointId, step_directory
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
from baftd.storage.base.manifest_cache import ManifestCache
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest, manifest_digest
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    DELETING,
    checkpoint_of,
    rank_of_manifest,
    shard_manifest_name,
    shard_name,
)
from baftd.storage.base.relocated import JobNameMismatch
from baftd.storage.base.throttling import StoreThrottled
from baftd.storage.objectstore.client import ObjectInfo, ObjectStoreClient

__all__ = ["ObjectInventory"]

T = TypeVar("T")

_MAX_FAILED_READS = 3
"""Number of unreadable manifests at which the whole store counts as unreadable."""

Objects = Mapping[str, ObjectInfo]
"""The objects of one checkpoint, by relative name."""


@dataclass(frozen=True)
class ObjectInventory:
    """Reads the checkpoints of `job` under the store's prefix."""

    store: ObjectStoreClient
    job: str
    saved_as: str = ""
    """The job name to expect in manifests, if it differs from `job`."""

    def prefix(self, checkpoint: CheckpointId) -> str:
        """Return the checkpoint's prefix, relative to the store's prefix."""
        return f"{self.job}/{step_directory(checkpoint)}"

    def _manifest_name(self, checkpoint: CheckpointId) -> str:
        return f"{self.prefix(checkpoint)}/{CHECKPOINT_MANIFEST}"

    def checkpoint_ids(self) -> list[CheckpointId]:
        """Return the checkpoints that have any object, newest first."""
        prefixes, _ = self.store.children(f"{self.job}/")
        return sorted(filter(None, map(checkpoint_of, prefixes)), reverse=True)

    def uncommitted(self, checkpoints: Sequence[CheckpointId]) -> list[CheckpointId]:
        """Return those of `checkpoints` that are not known to have a `MANIFEST`."""
        found = _unless_refused(lambda: self.store.head_all(list(map(self._manifest_name, checkpoints))))
        return [checkpoint for checkpoint in checkpoints if self._manifest_name(checkpoint) not in found]

    def read_headers(self, checkpoints: Iterable[CheckpointId]) -> list[DurableCheckpoint]:
        """See `Tier.read_headers`."""
        names = {self._manifest_name(checkpoint): checkpoint for checkpoint in checkpoints}
        starts = _unless_refused(lambda: self.store.read_starts(list(names), HEADER_LIMIT))
        headers = (
            describe_header(data, f"{self.store.url}/{self.prefix(names[name])}", self.job, names[name])
            for name, data in starts.items()
            if isinstance(data, bytes)
        )
        return [header for header in headers if header is not None]

    def objects(self) -> dict[CheckpointId, Objects]:
        """Return the objects of every checkpoint, newest checkpoint first."""
        found: dict[CheckpointId, dict[str, ObjectInfo]] = {}
        for name, one in self.store.list_objects(f"{self.job}/").items():
            directory, _, inner = name.partition("/")
            checkpoint = checkpoint_of(directory)
            if checkpoint is not None and inner:
                found.setdefault(checkpoint, {})[inner] = one
        return {checkpoint: found[checkpoint] for checkpoint in sorted(found, reverse=True)}

    def list_checkpoint(self, checkpoint: CheckpointId) -> Objects:
        """Return the objects of one checkpoint, which are empty if it does not exist."""
        return self.store.list_objects(f"{self.prefix(checkpoint)}/")

    def find(self, checkpoint: CheckpointId, names: Iterable[str]) -> Objects:
        """Return those of the checkpoint's objects `names` that exist, without a listing."""
        prefix = f"{self.prefix(checkpoint)}/"
        found = self.store.head_all([prefix + name for name in names])
        return {name.removeprefix(prefix): info for name, info in found.items()}

    def describe(self, found: Mapping[CheckpointId, Objects], *, others: int = 0) -> list[DurableCheckpoint]:
        """Describe checkpoints, given their objects. `others` is the number of further ones that may be readable."""
        manifests = {
            checkpoint: self._manifest_name(checkpoint)
            for checkpoint, objects in found.items()
            if CHECKPOINT_MANIFEST in objects
        }
        read = self._read_manifests(list(manifests.values()), others)
        rows = []
        for checkpoint, objects in found.items():
            row = DurableCheckpoint(
                job=self.job,
                checkpoint=checkpoint,
                state="incomplete",
                path=f"{self.store.url}/{self.prefix(checkpoint)}",
                nbytes=sum(one.nbytes for one in objects.values()),
                deleting=any(name.startswith(DELETING) for name in objects),
            )
            data = read.get(manifests.get(checkpoint, ""))
            if data is None or isinstance(data, FileNotFoundError):  # never written, or deleted meanwhile
                rows.append(self._incomplete(row, objects))
                continue
            if isinstance(data, Degraded):
                rows.append(replace(row, state="unavailable", reason=f"{row.path}: {data.message}"))
                continue
            try:
                rows.append(self._complete(row, self._decode(checkpoint, data), objects))
            except FormatError as error:
                saved_as = error.saved_as if isinstance(error, JobNameMismatch) else ""
                rows.append(replace(row, state="damaged", reason=error.message, saved_as=saved_as))
        return rows

    def _read_manifests(self, names: Sequence[str], others: int) -> Mapping[str, bytes | Exception]:
        """Read `MANIFEST` objects. One that the store refuses maps to its error, so that it cannot hide the others."""
        try:
            return self.store.read_all(names, CHECKPOINT_LIMIT)
        except Degraded as error:  # find out below which ones failed
            if isinstance(error, StoreThrottled) and not self.store.waits_long:
                raise  # Only a long wait can show that the cause is a single object.
        read: dict[str, bytes | Exception] = {}
        failures = 0
        for name in names:
            try:
                read.update(self.store.waiting_briefly().read_all([name], CHECKPOINT_LIMIT))
            except Degraded as error:
                read[name] = error
                failures += 1
                if failures == min(len(names) + others, _MAX_FAILED_READS):
                    raise
        return read

    def committed(self, checkpoint: CheckpointId, cache: ManifestCache | None = None) -> CheckpointManifest:
        """Read `MANIFEST`. Raise `FileNotFoundError` if it is missing, and `FormatError` if it is damaged."""
        name = self._manifest_name(checkpoint)
        if cache is not None and (found := self.store.head(name)).e_tag:
            return cache.get((name, self.saved_as, found), partial(self.committed, checkpoint))
        return self._decode(checkpoint, self.store.read(name, CHECKPOINT_LIMIT))

    def shards(
        self, checkpoint: CheckpointId, ranks: Iterable[int], objects: Objects
    ) -> dict[int, tuple[ShardManifest, ShardRecord] | FormatError | FileNotFoundError]:
        """Return the manifest and record of each rank's shard, or the error that makes the shard unusable."""
        prefix = self.prefix(checkpoint)
        names = {rank: f"{prefix}/{shard_manifest_name(rank)}" for rank in ranks}
        read = self.store.read_all(list(names.values()), MANIFEST_LIMIT)
        found: dict[int, tuple[ShardManifest, ShardRecord] | FormatError | FileNotFoundError] = {}
        for rank, name in names.items():
            data = read[name]
            if isinstance(data, Exception):
                found[rank] = data
                continue
            try:
                found[rank] = self._shard(checkpoint, rank, data, objects)
            except (FormatError, FileNotFoundError) as error:
                found[rank] = error
        return found

    def shard(self, checkpoint: CheckpointId, rank: int, expected_digest: bytes) -> tuple[ShardManifest, ShardRecord]:
        """Return the manifest and record of one shard. Raise `FormatError` or `FileNotFoundError`."""
        prefix = self.prefix(checkpoint)
        objects = {shard_name(rank): self.store.head(f"{prefix}/{shard_name(rank)}")}
        name = f"{prefix}/{shard_manifest_name(rank)}"
        manifest, record = self._shard(checkpoint, rank, self.store.read(name, MANIFEST_LIMIT), objects)
        if record.manifest_digest != expected_digest:
            path = f"{self.store.url}/{name}"
            raise FormatError(f"{path} differs from the manifest that the checkpoint was committed with.")
        return manifest, record

    def committed_shard(self, committed: CheckpointManifest, rank: int) -> tuple[ShardManifest, ShardRecord]:
        """Return the manifest and record of a committed shard. Raise `VerificationFailed` or `UsageError`."""
        if rank >= committed.world:
            where = f"{self.store.url}/{self.prefix(committed.checkpoint)}"
            raise UsageError(f"{where} has shards of {committed.world} ranks, so rank {rank} is out of range")
        try:
            return self.shard(committed.checkpoint, rank, committed.parts[rank].manifest_digest)
        except FileNotFoundError as error:
            raise VerificationFailed(f"rank {rank}: {error.filename} is missing.") from error

    def _decode(self, checkpoint: CheckpointId, data: bytes | Exception) -> CheckpointManifest:
        if isinstance(data, Exception):
            raise data
        path = f"{self.store.url}/{self.prefix(checkpoint)}/{CHECKPOINT_MANIFEST}"
        return decode_checkpoint_manifest(data, path, self.saved_as or self.job, checkpoint)

    def _shard(
        self, checkpoint: CheckpointId, rank: int, data: bytes, objects: Objects
    ) -> tuple[ShardManifest, ShardRecord]:
        prefix = f"{self.store.url}/{self.prefix(checkpoint)}"
        path, shard = f"{prefix}/{shard_manifest_name(rank)}", f"{prefix}/{shard_name(rank)}"
        manifest = decode_shard_manifest(data, path, self.saved_as or self.job, checkpoint, rank)
        _check_size(shard, objects.get(shard_name(rank)), manifest.nbytes)
        return manifest, manifest.record(shard, manifest_digest(data))

    def _complete(self, row: DurableCheckpoint, manifest: CheckpointManifest, objects: Objects) -> DurableCheckpoint:
        records, problems = [], []
        for part in manifest.parts:
            shard = f"{row.path}/{shard_name(part.rank)}"
            try:
                if shard_manifest_name(part.rank) not in objects:
                    raise FileNotFoundError(2, "is missing", f"{row.path}/{shard_manifest_name(part.rank)}")
                _check_size(shard, objects.get(shard_name(part.rank)), part.nbytes)
            except FormatError as error:
                problems.append(f"rank {part.rank}: {error.message}")
            except FileNotFoundError as error:
                problems.append(f"rank {part.rank}: {error.filename} is missing.")
            else:
                records.append(ShardRecord(path=shard, **asdict(part)))
        return describe_committed(row, manifest, records, problems)

    def _incomplete(self, row: DurableCheckpoint, objects: Objects) -> DurableCheckpoint:
        ranks = sorted(rank for rank in map(rank_of_manifest, objects) if rank is not None)
        shards, problems = [], []
        for rank, one in self.shards(row.checkpoint, ranks, objects).items():
            if isinstance(one, FormatError):
                problems.append(f"rank {rank}: {one.message}")
            elif isinstance(one, FileNotFoundError):
                problems.append(f"rank {rank}: {one.filename} is missing.")
            else:
                shards.append(one)
        return describe_uncommitted(row, shards, problems)


def _unless_refused(request: Callable[[], Mapping[str, T]]) -> Mapping[str, T]:
    """Return the results of a shortcut, or none if it fails. The store may refuse one object; `describe` names it."""
    try:
        return request()
    except StoreThrottled:
        raise
    except Degraded:
        return {}


def _check_size(path: str, found: ObjectInfo | None, nbytes: int) -> None:
    if found is None:
        raise FileNotFoundError(2, "is missing", path)
    if found.nbytes != nbytes:
        raise FormatError(f"{path} has {found.nbytes} bytes instead of {nbytes}.")
