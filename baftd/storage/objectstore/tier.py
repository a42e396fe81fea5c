"""The durable tier in an object store that all nodes share: S3 and what speaks like it, Google's, Azure's.

An object appears whole or not at all, so nothing has a temporary name. A shard is sent in parts and put together when
the last has come; then its manifest; then, by whoever commits, `MANIFEST`, which is created only if nobody has. Layout
and formats are those of a directory: `<prefix>/<job>/step-<k>.e<epoch>/rank-00000.safetensors` and so on.

What is different from a directory:

- A reader leaves no sign. Where a checkpoint is deleted while it is read, the reader finds an object gone and says so.
- An incomplete checkpoint of an overtaken epoch can never be completed: a sweep removes it.
- Parts of an upload whose process was killed are in no listing. In S3 a sweep ends such uploads where the keys are
  known (`object_leftovers.py`); with a role a lifecycle rule of the bucket (AbortIncompleteMultipartUpload) has to.
  Google's and Azure's stores drop them after a week.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

import xxhash

from baftd.checkpoint.model.ids import CheckpointId, Token, check_job_name
from baftd.checkpoint.serialization.header import header_length
from baftd.errors import BaftError, Degraded, FormatError, JobNameError, NoRoom, UsageError, VerificationFailed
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
from baftd.storage.base.inventory import check_same_commit, check_stored_shard
from baftd.storage.base.manifests import (
    CheckpointManifest,
    ShardManifest,
    decode_tag,
    encode_tag,
    manifest_digest,
)
from baftd.storage.base.paths import (
    CHECKPOINT_MANIFEST,
    DELETING,
    checkpoint_of,
    fence_epoch,
    shard_manifest_name,
    shard_name,
    writing_epoch,
    writing_name,
)
from baftd.storage.base.relocated import JobNameMismatch, check_not_relocated
from baftd.storage.base.tags import (
    MAX_TAG_BYTES,
    Tag,
    check_not_pinned,
    collect_tags,
    is_tag_file,
    tag_file_name,
    tags_of,
)
from baftd.storage.base.verify import outcome, tensors_hit, verify_checkpoint
from baftd.storage.io.writer import Bounds
from baftd.storage.objectstore.client import PATIENCE, ObjectStoreAt
from baftd.storage.objectstore.download import Download
from baftd.storage.objectstore.fence import ObjectFence
from baftd.storage.objectstore.inventory import ObjectInventory, Objects
from baftd.storage.objectstore.multipart_gc import S3Uploads
from baftd.storage.objectstore.upload import STALL, Upload

__all__ = ["ObjectTier"]


class ObjectTier:
    """A `Tier` below `url`, an address as the setting `durable_url` takes it.

    `node`: this node's name, for manifests. `endpoint`: of a server that is not the provider's own. `readback`: read
    every shard again before its manifest is written. `clock`: monotonic seconds, of deadlines. `timeout`: seconds that
    a shard may take. `cluster`: other nodes write as well.
    """

    def __init__(
        self,
        url: str,
        *,
        node: str,
        endpoint: str = "",
        readback: bool = False,
        clock: Callable[[], float] = time.monotonic,
        timeout: float = 1800.0,
        cluster: bool = False,
    ) -> None:
        """Raises `UsageError` where the library for object stores is missing, or cannot use `url`."""
        self.url = url
        self.node = node
        self._store = ObjectStoreAt(url, endpoint=endpoint, clock=clock, patience=min(PATIENCE, timeout))
        self._uploads = S3Uploads.of(url, endpoint)
        self._readback = readback
        self._clock = clock
        self._timeout = timeout
        self._stall = min(STALL, timeout)
        self._cluster = cluster

    def identity(self) -> str:
        """See `Tier.identity`. Told from the address: it is known while the store is away."""
        return xxhash.xxh3_128_hexdigest(self.url.encode()) if self._cluster else ""

    # ------------------------------------------------------------------------------------------ tokens

    def open_epoch(self, job: str, token: Token) -> None:
        """See `Tier.open_epoch`."""
        self._fence(job, f"opening epoch {token.epoch}").open(token)

    def newest_token(self, job: str) -> Token | None:
        """See `Tier.newest_token`. Raises `FormatError` when the fence's object is damaged."""
        try:
            return self._fence(job, "reading the newest epoch").newest()
        except FileNotFoundError:
            return None  # overtaken this very moment: whoever did it knows better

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
        job, checkpoint, rank, length = shard.job, shard.checkpoint, shard.rank, shard.length
        inventory = self._inventory(job, f"writing the shard of rank {rank} of {checkpoint}")
        store = inventory.store
        manifest = ShardManifest.from_write(shard, self.node)
        until = self._clock() + self._timeout
        bounds = Bounds(self._clock, limiter, cancel, until if deadline is None else min(until, deadline), progress)
        fence, writer = ObjectFence(store, job), by or shard.token
        fence.open(writer)
        place = inventory.place(checkpoint)
        if writer.epoch > checkpoint.epoch:  # else a sweep takes it for one of an overtaken epoch
            store.put(f"{place}/{writing_name(writer.epoch)}", b"")
        existing = self._existing(inventory, manifest)
        if existing is not None:
            return replace(existing, store=self.identity())
        name = f"{place}/{shard_name(rank)}"
        what = f"rank {rank}: {self.url}/{name}"
        upload = Upload(
            store,
            shard.fd,
            shard.offset,
            length,
            shard.chunks,
            shard.digests,
            bounds,
            what,
            lambda: fence.check(writer),
            self._stall,
        )
        tag = upload.run(name)
        encoded = manifest.encode()
        with _taken_back(store, name):
            found = store.size(name)
            if found.nbytes != length or (tag and found.e_tag and found.e_tag != tag):
                raise VerificationFailed(
                    f"{what}: the store has {found.nbytes} bytes there (entity tag {found.e_tag}), not the {length} "
                    f"that were sent ({tag})."
                )
            if self._readback:
                again = replace(bounds, limiter=None, progress=None)
                Download(store, shard.chunks, shard.digests, again, f"{what} read back", stall=self._stall).run(name)
            fence.check(writer)
            store.put(f"{place}/{shard_manifest_name(rank)}", encoded)
        record = manifest.record(f"{self.url}/{name}", manifest_digest(encoded))
        return replace(record, store=self.identity())

    def _existing(self, inventory: ObjectInventory, manifest: ShardManifest) -> ShardRecord | None:
        """The record of the same shard when it is there already; makes room for `manifest` when another one is."""
        checkpoint, rank = manifest.checkpoint, manifest.rank
        objects = inventory.of(checkpoint)
        name = shard_manifest_name(rank)
        if name in objects:
            found = inventory.shards(checkpoint, [rank], objects)[rank]
            if isinstance(found, tuple) and found[0].written_on(manifest.node) == manifest:
                return found[1]
        place = inventory.place(checkpoint)
        if CHECKPOINT_MANIFEST in objects:
            raise UsageError(
                f"{self.url}/{place} is committed and cannot take another shard of rank {rank}.",
                hint="Delete the checkpoint first, if it is damaged.",
            )
        if name in objects:
            inventory.store.remove([f"{place}/{name}"])
        return None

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
        """See `Tier.commit`. All shards lie in this store."""
        inventory = self._inventory(job, f"committing {checkpoint}")
        place = inventory.place(checkpoint)
        refusal = f"{self.url}/{place} cannot be committed"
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
            where=f"{self.url}/{place}",
        )
        ordered = sorted(records, key=lambda record: record.rank)
        foreign = next((record for record in ordered if record.store != ordered[0].store), None)
        if foreign is not None:
            raise UsageError(
                f"{refusal}: node {foreign.node} has written the shard of rank {foreign.rank} to another place.",
                hint="All nodes of a job need the same durable_url.",
            )
        fence = ObjectFence(inventory.store, job)
        fence.check(by or token)
        stored = self._check_parts(inventory, checkpoint, ordered, token, world, refusal)
        fence.check(by or token)
        name = f"{place}/{CHECKPOINT_MANIFEST}"
        if not inventory.store.create(name, manifest.encode()) and not self._is_committed(inventory, manifest):
            inventory.store.put(name, manifest.encode())  # a damaged one: all shards were just looked at
        return DurableCheckpoint(
            job=job,
            checkpoint=checkpoint,
            state="complete",
            path=f"{self.url}/{place}",
            token=token,
            parent=parent,
            updates=updates,
            world=world,
            nbytes=manifest.nbytes,
            plan_digest=plan_digest,
            parts=tuple(stored),
        )

    def _check_parts(
        self,
        inventory: ObjectInventory,
        checkpoint: CheckpointId,
        records: Sequence[ShardRecord],
        token: Token,
        world: int,
        refusal: str,
    ) -> list[ShardRecord]:
        """The shards that `records` are about, as they lie here; raises `VerificationFailed` if one is not that one."""
        found = inventory.shards(checkpoint, range(world), inventory.of(checkpoint))
        stored = []
        for record in records:
            one = found[record.rank]
            if isinstance(one, FileNotFoundError):
                raise VerificationFailed(
                    f"{refusal}: rank {record.rank}: {one.filename} is missing.",
                    hint="All nodes of a job need the same durable_url: they share one store.",
                )
            if isinstance(one, FormatError):
                raise VerificationFailed(f"{refusal}: rank {record.rank}: {one.message}")
            manifest, there = one
            check_stored_shard(record, manifest, there, token, world, refusal)
            stored.append(there)
        return stored

    def _is_committed(self, inventory: ObjectInventory, manifest: CheckpointManifest) -> bool:
        """Whether `manifest` is there already; False for a damaged one; raises `UsageError` if another one is."""
        try:
            found = inventory.committed(manifest.checkpoint)
        except FormatError:
            return False
        except FileNotFoundError as error:
            raise VerificationFailed(f"{error.filename} was deleted while the checkpoint was committed.") from error
        check_same_commit(found, manifest, f"{self.url}/{inventory.place(manifest.checkpoint)}")
        return True

    # ------------------------------------------------------------------------------------------ reading

    def jobs(self) -> Sequence[str]:
        """See `Tier.jobs`."""
        names, _ = self._store.doing("listing jobs").children("")
        return sorted(name for name in names if self._is_job(name))

    def list(self, job: str) -> Sequence[DurableCheckpoint]:
        """See `Tier.list`."""
        inventory = self._inventory(job, "listing the checkpoints")
        return inventory.describe(inventory.objects())

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """See `Tier.describe`."""
        inventory = self._inventory(job, f"reading {checkpoint}", saved_as)
        objects = inventory.of(checkpoint)
        return inventory.describe({checkpoint: objects})[0] if objects else None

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
        inventory = self._inventory(job, f"verifying {checkpoint}")

        def verify_one(record: ShardRecord, on_progress: Callable[[int], None] | None) -> VerifyLine:
            return self._verify(inventory, checkpoint, record, Bounds(self._clock, limiter, cancel, None, on_progress))

        path = f"{self.url}/{inventory.place(checkpoint)}"
        return verify_checkpoint(self.describe(job, checkpoint), path, verify_one, ranks=ranks, progress=progress)

    def _verify(
        self, inventory: ObjectInventory, checkpoint: CheckpointId, record: ShardRecord, bounds: Bounds
    ) -> VerifyLine:
        """Read one shard whole. Damage is the answer; `Degraded` (cancelled, the store is away) is raised."""
        name = f"{inventory.place(checkpoint)}/{shard_name(record.rank)}"
        what = f"rank {record.rank}: {self.url}/{name}"
        try:
            objects = {shard_name(record.rank): inventory.store.size(name)}
            found = inventory.shards(checkpoint, [record.rank], objects)[record.rank]
            if isinstance(found, Exception):
                raise found
            manifest, there = found
            if there.manifest_digest != record.manifest_digest:
                raise FormatError("its manifest is not the one that the checkpoint was committed with.")
            download = Download(
                inventory.store,
                manifest.chunks(),
                manifest.digests,
                bounds,
                what,
                stop_at_first=False,
                stall=self._stall,
            )
            bad = download.run(name)
            tensors = tensors_hit(lambda: self._header(name), manifest, bad)
        except Degraded:
            raise
        except BaftError as error:
            return VerifyLine(False, f"{what}: {error.message}", record.rank, nbytes=record.nbytes)
        except FileNotFoundError as error:
            return VerifyLine(False, f"{what}: {error.filename} is missing.", record.rank, nbytes=record.nbytes)
        return outcome(what, record.rank, manifest.nbytes, bad, download.describe, tensors)

    def _header(self, name: str) -> bytes:
        first = self._store.part(name, 0, 8)
        if len(first) != 8:
            raise FormatError(f"{self.url}/{name} ends inside its header")
        return self._store.part(name, 0, header_length(first))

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
        inventory = self._inventory(job, f"reading the shard of rank {rank} of {checkpoint}", saved_as)
        place = inventory.place(checkpoint)
        try:
            committed = inventory.committed(checkpoint)
        except FileNotFoundError as error:
            text = f"{self.url}/{place} has no {CHECKPOINT_MANIFEST}: it is not complete."
            raise VerificationFailed(text) from error
        manifest, record = inventory.part(committed, rank)
        name = f"{place}/{shard_name(rank)}"
        what = f"rank {rank}: {self.url}/{name}"
        if manifest.nbytes > sink.room:
            raise NoRoom(f"{what} has {manifest.nbytes} bytes, there is room for {sink.room}.")
        table = manifest.chunks()
        bounds = Bounds(self._clock, None, cancel, deadline, progress)
        Download(inventory.store, table, manifest.digests, bounds, what, sink, stall=self._stall).run(name)
        return FetchedShard(record, manifest.updates, manifest.world, tuple(table), manifest.digests)

    @contextmanager
    def lend(self, job: str, checkpoint: CheckpointId, rank: int) -> Iterator[LentShard]:
        """Every node reads from the store itself: raises `VerificationFailed`."""
        raise VerificationFailed(
            f"rank {rank}: {checkpoint} of job {job} lies in {self.url}, which this node does not lend from.",
            hint="Give all nodes the same durable_url.",
        )
        yield

    # ------------------------------------------------------------------------------------------ tags

    def tags(self, job: str) -> Sequence[Tag]:
        """See `Tier.tags`."""
        store = self._inventory(job, "reading the tags").store

        def read(names: Sequence[str]) -> dict[str, Tag | FormatError | FileNotFoundError]:
            results: dict[str, Tag | FormatError | FileNotFoundError] = {}
            for path, data in store.read_all([f"{job}/{name}" for name in names], MAX_TAG_BYTES).items():
                name = path.removeprefix(f"{job}/")
                try:
                    results[name] = decode_tag(data, f"{self.url}/{path}") if isinstance(data, bytes) else data
                except FormatError as error:
                    results[name] = error
            return results

        return collect_tags(lambda: [name for names in store.children(f"{job}/") for name in names], read)

    def put_tag(self, job: str, tag: Tag) -> None:
        """See `Tier.put_tag`."""
        store = self._inventory(job, f"writing {tag.kind} tag {tag.name}").store
        store.put(f"{job}/{tag_file_name(tag.kind, tag.name)}", encode_tag(tag))

    def delete_tag(self, job: str, kind: str, name: str) -> None:
        """See `Tier.delete_tag`."""
        self._inventory(job, f"deleting {kind} tag {name}").store.remove([f"{job}/{tag_file_name(kind, name)}"])

    # ------------------------------------------------------------------------------------------ removing

    def delete(self, job: str, checkpoint: CheckpointId, *, token: Token | None = None) -> int:
        """See `Tier.delete`. Whoever reads it finds its objects gone, and says so."""
        inventory = self._inventory(job, f"deleting {checkpoint}")
        if token is not None:
            ObjectFence(inventory.store, job).check(token)
            check_not_relocated(self.describe(job, checkpoint))
            self._announce_deletion(inventory, checkpoint)
        freed = _remove(inventory.store, inventory.place(checkpoint), inventory.of(checkpoint))
        for tag in tags_of(self.tags(job), checkpoint):
            self.delete_tag(job, tag.kind, tag.name)
        return freed

    def delete_job(self, job: str) -> None:
        """See `Tier.delete_job`."""
        inventory = self._inventory(job, "deleting the checkpoints")
        for checkpoint, objects in reversed(inventory.objects().items()):
            _remove(inventory.store, inventory.place(checkpoint), objects)
        _, names = inventory.store.children(f"{job}/")
        inventory.store.remove(f"{job}/{name}" for name in names if is_tag_file(name) or fence_epoch(name))

    def _announce_deletion(self, inventory: ObjectInventory, checkpoint: CheckpointId) -> None:
        """Write a deletion marker, then check for pins. Pinning does the reverse, so one side sees the other."""
        marker = f"{inventory.place(checkpoint)}/{DELETING}-{secrets.token_hex(8)}"
        with suppress(NoRoom):  # A full store accepts no new pin either, and retention must be able to free space.
            inventory.store.put(marker, b"")
        with _taken_back(inventory.store, marker):
            check_not_pinned(self.tags(inventory.job), checkpoint)

    def sweep(self, job: str, *, dry_run: bool = False) -> Sweep:
        """See `Tier.sweep`. What is complete stays, and all that the newest epoch may be writing."""
        inventory = self._inventory(job, "sweeping")
        _, names = inventory.store.children(f"{job}/")
        newest = max((epoch for epoch in map(fence_epoch, names) if epoch is not None), default=0)
        lines: list[str] = []
        total = 0
        for checkpoint, listed in inventory.objects().items():
            if not _is_left(checkpoint, listed, newest) or self._is_relocated(job):
                continue
            objects = inventory.of(checkpoint)  # a start that began from it may be writing it by now
            if not _is_left(checkpoint, objects, newest):
                continue
            place = inventory.place(checkpoint)
            if not dry_run:
                _remove(inventory.store, place, objects)
            nbytes = sum(found.nbytes for found in objects.values())
            lines.append(f"{self.url}/{place}: {nbytes} bytes, its epoch was overtaken before it was complete")
            total += nbytes
        problems = []
        try:
            lines += self._end_uploads(inventory, newest, dry_run=dry_run)
        except (OSError, ValueError, SyntaxError) as error:  # SyntaxError: what came is no XML
            problems.append(f"{self.url}/{job}: interrupted uploads cannot be removed: {type(error).__name__}.")
        return Sweep(tuple(lines), total, tuple(problems))

    def _end_uploads(self, inventory: ObjectInventory, newest: int, *, dry_run: bool) -> Sequence[str]:
        """End uploads of overtaken epochs, which can name nothing. A line for each."""
        lines = []
        if self._uploads is None:
            return []
        for upload in self._uploads.below(f"{inventory.job}/"):
            checkpoint = checkpoint_of(upload.name.split("/")[1])
            if checkpoint is None or checkpoint.epoch >= newest:
                continue
            if writing_epoch(checkpoint, inventory.of(checkpoint)) >= newest:
                continue
            if not dry_run:
                self._uploads.end(upload)
            lines.append(f"{self.url}/{upload.name}: an interrupted upload")
        return lines

    # ------------------------------------------------------------------------------------------ helpers

    def _inventory(self, job: str, what: str, saved_as: str = "") -> ObjectInventory:
        return ObjectInventory(self._store.doing(f"{what} of job {job}"), check_job_name(job), saved_as)

    def _fence(self, job: str, what: str) -> ObjectFence:
        return ObjectFence(self._store.doing(f"{what} of job {job}"), check_job_name(job))

    def _is_relocated(self, job: str) -> bool:
        """Return whether the prefix was copied from another job. The copy may still be in progress."""
        try:
            self.newest_token(job)
        except FormatError as error:
            return isinstance(error, JobNameMismatch)
        return False

    def _is_job(self, name: str) -> bool:
        try:
            check_job_name(name)
        except JobNameError:
            return False
        below, objects = self._store.children(f"{name}/")
        return any(checkpoint_of(one) for one in below) or any(fence_epoch(one) for one in objects)


@contextmanager
def _taken_back(store: ObjectStoreAt, name: str) -> Iterator[None]:
    """After an error the object `name` goes again."""
    try:
        yield
    except FileNotFoundError as error:
        raise VerificationFailed(f"{error.filename} was deleted while its shard was written.") from error
    except BaseException as error:
        try:
            store.remove([name])
        except BaftError as second:
            if isinstance(error, BaftError):
                error.message += f" What was written could not be removed: {second.message}"
        raise


def _is_left(checkpoint: CheckpointId, objects: Objects, newest: int) -> bool:
    """Whether these are of an incomplete checkpoint that nobody can complete any more."""
    return bool(objects) and CHECKPOINT_MANIFEST not in objects and writing_epoch(checkpoint, objects) < newest


def _remove(store: ObjectStoreAt, place: str, objects: Objects) -> int:
    """A checkpoint: MANIFEST first, so that no interruption leaves one whose shards are missing. Bytes freed."""
    if CHECKPOINT_MANIFEST in objects:
        store.remove([f"{place}/{CHECKPOINT_MANIFEST}"])
    store.remove(f"{place}/{name}" for name in objects if name != CHECKPOINT_MANIFEST)
    return sum(found.nbytes for found in objects.values())
