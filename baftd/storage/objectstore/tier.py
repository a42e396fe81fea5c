"""The durable tier in an object store shared by all nodes: S3 or compatible, Google Cloud Storage, or Azure.

Objects appear atomically, so there are no temporary names. A shard is written with a multipart upload, followed by its
manifest. The committing node then creates `MANIFEST` with a conditional write. The layout and formats are those of a
directory: `<prefix>/<job>/step-<k>.e<epoch>/rank-00000.safetensors` and so on.

Differences from a directory:

- The store may throttle requests. `baftd.storage.base.throttling` says for how long each call then waits.
- Readers take no lease. A read fails if the checkpoint is deleted meanwhile.
- A sweep removes incomplete checkpoints of superseded epochs, which can never be completed.
- The parts of a killed upload appear in no listing. On S3 with static keys, a sweep aborts such uploads (see
  `multipart_gc.py`). With a role, use the bucket lifecycle rule AbortIncompleteMultipartUpload. Google and Azure
  discard the parts after a week.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace

import xxhash

from baftd.checkpoint.model.ids import CheckpointId, FencingToken, check_job_name
from baftd.checkpoint.serialization.header import header_length
from baftd.errors import BaftError, Degraded, Fenced, FormatError, JobNameError, NoRoom, UsageError, VerificationFailed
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
from baftd.storage.base.inventory import check_same_commit, check_stored_shard, missing_manifest_error
from baftd.storage.base.manifest_cache import ManifestCache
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
    latest_writer_epoch,
    shard_manifest_name,
    shard_name,
    writer_marker_name,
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
from baftd.storage.base.verify_checkpoint import failed_result, shard_result, verify_checkpoint
from baftd.storage.io.reader import ShardRead
from baftd.storage.io.writer import TransferControl
from baftd.storage.objectstore.client import REQUEST_TIMEOUT, ObjectStoreClient
from baftd.storage.objectstore.download import download, download_range
from baftd.storage.objectstore.fence import ObjectFence
from baftd.storage.objectstore.inventory import ObjectInventory, Objects
from baftd.storage.objectstore.multipart_gc import S3Uploads
from baftd.storage.objectstore.upload import STALL_TIMEOUT, Upload

__all__ = ["ObjectTier"]


class ObjectTier:
    """A `Tier` under `url`, which has the format of the `durable_url` setting.

    Args:
        node: This node's name, recorded in manifests.
        endpoint: Overrides the provider's default server.
        readback: Read each shard back before writing its manifest.
        clock: Returns monotonic seconds, for deadlines.
        timeout: Seconds allowed for writing one shard.
        cluster: Whether other nodes write to the tier too.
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
        """Create the tier. Raise `UsageError` if obstore is not installed or cannot use `url`."""
        self.url = url
        self.node = node
        self._store = ObjectStoreClient(url, endpoint=endpoint, clock=clock, timeout=min(REQUEST_TIMEOUT, timeout))
        self._uploads = S3Uploads.for_url(url, endpoint)
        self._readback = readback
        self._clock = clock
        self._timeout = timeout
        self._stall_timeout = min(STALL_TIMEOUT, timeout)
        self._cluster = cluster
        self._manifests = ManifestCache()

    def identity(self) -> str:
        """See `Tier.identity`. The ID is derived from the URL, so it is known even if the store is unreachable."""
        return xxhash.xxh3_128_hexdigest(self.url.encode()) if self._cluster else ""

    def free_bytes(self) -> int | None:
        """See `Tier.free_bytes`."""
        return None

    # ------------------------------------------------------------------------------------------ tokens

    def open_epoch(self, job: str, token: FencingToken) -> None:
        """See `Tier.open_epoch`."""
        self._fence(job, f"opening fencing epoch {token.epoch}").open(token)

    def newest_token(self, job: str) -> FencingToken | None:
        """See `Tier.newest_token`. Raises `FormatError` if the fence object is damaged."""
        try:
            return self._fence(job, "reading the newest fencing epoch").newest()
        except FileNotFoundError:
            return None  # a newer epoch just replaced the fence object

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
        job, checkpoint, rank, length = shard.job, shard.checkpoint, shard.rank, shard.length
        inventory = self._inventory(job, f"writing the shard of rank {rank} of {checkpoint}")
        manifest = ShardManifest.from_write(shard, self.node)
        if shard.incremental is not None:
            shard.incremental.warn(
                f"{self.url} is an object store, which has no hard links, so shards are written in full."
            )
        timeout_at = self._clock() + self._timeout
        bounds = TransferControl(
            self._clock, limiter, cancel, timeout_at if deadline is None else min(timeout_at, deadline), progress
        )
        inventory, bounds = _for_transfer(inventory, bounds)
        fence, writer = ObjectFence(inventory.store, job), by or shard.token
        fence.open(writer)
        store = inventory.store.fenced_by(lambda: fence.check(writer))
        inventory = replace(inventory, store=store)
        prefix = inventory.prefix(checkpoint)
        if writer.epoch > checkpoint.epoch:  # keep a sweep from treating the objects as stale
            store.put(f"{prefix}/{writer_marker_name(writer.epoch)}", b"")
        existing = self._find_existing(inventory, manifest)
        if existing is not None:
            return replace(existing, store=self.identity())
        name = f"{prefix}/{shard_name(rank)}"
        label = f"rank {rank}: {self.url}/{name}"
        e_tag = Upload(store, shard, bounds, label, lambda: fence.check(writer), self._stall_timeout).run(name)
        encoded = manifest.encode()
        cleanup_fence = replace(fence, store=fence.store.waiting_briefly())
        with _deleted_on_error(store.waiting_briefly(), name, lambda: cleanup_fence.check(writer)):
            found = store.head(name)
            if found.nbytes != length or (e_tag and found.e_tag and found.e_tag != e_tag):
                raise VerificationFailed(
                    f"{label}: the stored object differs from the upload: expected {length} bytes (ETag {e_tag}), got "
                    f"{found.nbytes} bytes (ETag {found.e_tag})."
                )
            if self._readback:
                read = ShardRead(manifest, bounds.for_readback(length), f"{label} read back")
                download(store, name, read, self._stall_timeout)
            fence.check(writer)
            # A newer epoch may have stored and committed this shard since the fence check, so keep its manifest.
            manifest_name = f"{prefix}/{shard_manifest_name(rank)}"
            if not store.create(manifest_name, encoded):
                fence.check(writer)
                if (existing := self._find_existing(inventory, manifest)) is not None:
                    return replace(existing, store=self.identity())
                store.put(manifest_name, encoded)
        record = manifest.record(f"{self.url}/{name}", manifest_digest(encoded))
        return replace(record, store=self.identity())

    def _find_existing(self, inventory: ObjectInventory, manifest: ShardManifest) -> ShardRecord | None:
        """Return the record of an identical stored shard. Otherwise remove any other manifest of this rank."""
        checkpoint, rank = manifest.checkpoint, manifest.rank
        name = shard_manifest_name(rank)
        objects = inventory.find(checkpoint, [name, CHECKPOINT_MANIFEST])
        if name in objects:
            objects = {**objects, **inventory.find(checkpoint, [shard_name(rank)])}
            found = inventory.shards(checkpoint, [rank], objects)[rank]
            if isinstance(found, tuple) and found[0].is_same_shard(manifest):
                return found[1]
        prefix = inventory.prefix(checkpoint)
        if CHECKPOINT_MANIFEST in objects:
            raise UsageError(
                f"{self.url}/{prefix} is committed and cannot accept another shard of rank {rank}.",
                hint="Delete the checkpoint first, if it is damaged.",
            )
        if name in objects:
            inventory.store.remove([f"{prefix}/{name}"])
        return None

    def commit(self, request: CommitRequest) -> DurableCheckpoint:
        """See `Tier.commit`. All shards must be in this store."""
        inventory = self._inventory(request.job, f"committing {request.checkpoint}")
        inventory = replace(inventory, store=inventory.store.waiting())
        prefix = inventory.prefix(request.checkpoint)
        path = f"{self.url}/{prefix}"
        refusal = f"{path} cannot be committed"
        manifest = CheckpointManifest.from_request(request, self.node, path)
        ordered, by = request.ordered, request.by or request.token
        foreign = next((record for record in ordered if record.store != ordered[0].store), None)
        if foreign is not None:
            raise UsageError(
                f"{refusal}: node {foreign.node} wrote the shard of rank {foreign.rank} to a different store.",
                hint="All nodes of a job need the same durable_url.",
            )
        fence = ObjectFence(inventory.store, request.job)
        fence.check(by)
        stored = self._check_shards(inventory, request, refusal)
        fence.check(by)
        name = f"{prefix}/{CHECKPOINT_MANIFEST}"
        store = inventory.store.fenced_by(lambda: fence.check(by))
        if not store.create(name, manifest.encode()) and not self._is_committed(inventory, manifest):
            store.put(name, manifest.encode())  # replace a damaged manifest: all shards were just checked
        return request.result(path, stored)

    def _check_shards(self, inventory: ObjectInventory, request: CommitRequest, refusal: str) -> list[ShardRecord]:
        """Return the stored shards of `request`. Raise `VerificationFailed` if one is missing or differs."""
        checkpoint, token, world = request.checkpoint, request.token, request.world
        found = inventory.shards(checkpoint, range(world), inventory.list_checkpoint(checkpoint))
        stored = []
        for record in request.ordered:
            result = found[record.rank]
            if isinstance(result, FileNotFoundError):
                raise VerificationFailed(
                    f"{refusal}: rank {record.rank}: {result.filename} is missing.",
                    hint="All nodes of a job need the same durable_url: they share one store.",
                )
            if isinstance(result, FormatError):
                raise VerificationFailed(f"{refusal}: rank {record.rank}: {result.message}")
            manifest, stored_record = result
            check_stored_shard(record, manifest, stored_record, token, world, refusal)
            stored.append(stored_record)
        return stored

    def _is_committed(self, inventory: ObjectInventory, manifest: CheckpointManifest) -> bool:
        """Return whether `manifest` is already stored and intact. Raise `UsageError` if a different one is."""
        try:
            found = inventory.committed(manifest.checkpoint)
        except FormatError:
            return False
        except FileNotFoundError as error:
            raise VerificationFailed(f"{error.filename} was deleted during the commit.") from error
        check_same_commit(found, manifest, f"{self.url}/{inventory.prefix(manifest.checkpoint)}")
        return True

    # ------------------------------------------------------------------------------------------ reading

    def jobs(self) -> Sequence[str]:
        """See `Tier.jobs`."""
        names, _ = self._store.for_operation("listing jobs").children("")
        return sorted(name for name in names if self._is_job(name))

    def checkpoint_ids(self, job: str) -> Sequence[CheckpointId]:
        """See `Tier.checkpoint_ids`."""
        return self._inventory(job, "listing the checkpoints").checkpoint_ids()

    def read_headers(self, job: str, checkpoints: Collection[CheckpointId]) -> Sequence[DurableCheckpoint]:
        """See `Tier.read_headers`."""
        return self._inventory(job, "listing the checkpoints").read_headers(checkpoints)

    def list(self, job: str, *, only: Container[CheckpointId] | None = None) -> Sequence[DurableCheckpoint]:
        """See `Tier.list`."""
        inventory = self._inventory(job, "listing the checkpoints")
        if only is None:
            return inventory.describe(inventory.objects())
        stored = inventory.checkpoint_ids()
        listed = {checkpoint: inventory.list_checkpoint(checkpoint) for checkpoint in stored if checkpoint in only}
        found = {checkpoint: objects for checkpoint, objects in listed.items() if objects}
        return inventory.describe(found, others=len(stored) - len(listed))

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """See `Tier.describe`."""
        inventory = self._inventory(job, f"reading {checkpoint}", saved_as)
        objects = inventory.list_checkpoint(checkpoint)
        return inventory.describe({checkpoint: objects})[0] if objects else None

    def verify(
        self,
        job: str,
        checkpoint: CheckpointId,
        *,
        cancel: Cancel | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> Sequence[VerifyResult]:
        """See `Tier.verify`. `progress` receives the bytes read across all shards."""
        inventory = self._inventory(job, f"verifying {checkpoint}")

        def verify_one(record: ShardRecord, on_progress: Callable[[int], None] | None) -> VerifyResult:
            return self._verify(
                inventory, checkpoint, record, TransferControl(self._clock, None, cancel, None, on_progress)
            )

        path = f"{self.url}/{inventory.prefix(checkpoint)}"
        return verify_checkpoint(self.describe(job, checkpoint), path, verify_one, progress)

    def _verify(
        self, inventory: ObjectInventory, checkpoint: CheckpointId, record: ShardRecord, bounds: TransferControl
    ) -> VerifyResult:
        """Verify one shard. Damage is returned in the result; cancellation or an outage raises `Degraded`."""
        inventory, bounds = _for_transfer(inventory, bounds)
        name = f"{inventory.prefix(checkpoint)}/{shard_name(record.rank)}"
        label = f"rank {record.rank}: {self.url}/{name}"
        try:
            manifest, _ = inventory.shard(checkpoint, record.rank, record.manifest_digest)
            read = ShardRead(manifest, bounds, label, stop_at_first=False)
            download(inventory.store, name, read, self._stall_timeout)
            return shard_result(label, manifest, read.damaged, lambda: self._header(name))
        except Degraded:
            raise
        except (BaftError, FileNotFoundError) as error:
            return failed_result(label, record, error)

    def _header(self, name: str) -> bytes:
        return self._store.read_range(name, 0, header_length(self._store.read_range(name, 0, 8)))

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
        inventory = self._inventory(job, f"reading the shard of rank {rank} of {checkpoint}", saved_as)
        prefix = inventory.prefix(checkpoint)
        inventory, bounds = _for_transfer(inventory, TransferControl(self._clock, None, cancel, None, progress))
        manifest, record = self._committed_shard(inventory, checkpoint, rank)
        read = ShardRead(manifest, bounds, f"rank {rank}: {record.path}", sink, select)
        download(inventory.store, f"{prefix}/{shard_name(rank)}", read, self._stall_timeout)
        return FetchedShard(record, manifest.updates, manifest.world, tuple(read.table), manifest.digests)

    @contextmanager
    def open_reader(
        self, job: str, checkpoint: CheckpointId, rank: int, *, saved_as: str = ""
    ) -> Iterator[ShardReader]:
        """See `Tier.open_reader`."""
        inventory = self._inventory(job, f"reading the shard of rank {rank} of {checkpoint}", saved_as)
        inventory, bounds = _for_transfer(inventory, TransferControl(self._clock))
        manifest, record = self._committed_shard(inventory, checkpoint, rank)
        name = f"{inventory.prefix(checkpoint)}/{shard_name(rank)}"
        label = f"rank {rank}: {record.path}"

        def read_into(buffer: memoryview, offset: int) -> None:
            download_range(inventory.store, name, label, buffer, offset, bounds, self._stall_timeout)

        yield ShardReader(record, manifest.chunks(), manifest.digests, read_into)

    def _committed_shard(
        self, inventory: ObjectInventory, checkpoint: CheckpointId, rank: int
    ) -> tuple[ShardManifest, ShardRecord]:
        try:
            committed = inventory.committed(checkpoint, self._manifests)
        except FileNotFoundError as error:
            raise missing_manifest_error(f"{self.url}/{inventory.prefix(checkpoint)}") from error
        return inventory.committed_shard(committed, rank)

    @contextmanager
    def open_shard(self, job: str, checkpoint: CheckpointId, rank: int) -> Iterator[OpenShard]:
        """Raise `Degraded`: every node reads from the object store directly."""
        raise Degraded(
            f"rank {rank}: {checkpoint} of job {job} is stored in {self.url}, and this node does not serve shards "
            "from an object store.",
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

    def delete(self, job: str, checkpoint: CheckpointId, *, token: FencingToken | None = None) -> int:
        """See `Tier.delete`. Concurrent readers do not block the deletion; their reads fail."""
        inventory = self._inventory(job, f"deleting {checkpoint}")
        if token is not None:
            ObjectFence(inventory.store, job).check(token)
            check_not_relocated(self.describe(job, checkpoint))
            self._announce_deletion(inventory, checkpoint)
        freed = _remove(inventory.store, inventory.prefix(checkpoint), inventory.list_checkpoint(checkpoint))
        for tag in tags_of(self.tags(job), checkpoint):
            self.delete_tag(job, tag.kind, tag.name)
        return freed

    def delete_job(self, job: str) -> None:
        """See `Tier.delete_job`."""
        inventory = self._inventory(job, "deleting the checkpoints")
        for checkpoint, objects in reversed(inventory.objects().items()):
            _remove(inventory.store, inventory.prefix(checkpoint), objects)
        prefixes, names = inventory.store.children(f"{job}/")
        inventory.store.remove(f"{job}/{name}" for name in names if is_tag_file(name) or fence_epoch(name))
        for prefix in filter(checkpoint_of, prefixes):
            inventory.store.remove_directory(f"{job}/{prefix}")
        inventory.store.remove_directory(job)

    def _announce_deletion(self, inventory: ObjectInventory, checkpoint: CheckpointId) -> None:
        """Write a deletion marker, then check for pins. Pinning does the reverse, so one side sees the other."""
        marker = f"{inventory.prefix(checkpoint)}/{DELETING}-{secrets.token_hex(8)}"
        with suppress(NoRoom):  # A full store accepts no new pin either, and retention must be able to free space.
            inventory.store.put(marker, b"")
        with _deleted_on_error(inventory.store, marker):
            check_not_pinned(self.tags(inventory.job), checkpoint)

    def sweep(
        self, job: str, *, dry_run: bool = False, writing: CheckpointId | None = None, skip_committed: bool = False
    ) -> SweepResult:
        """See `Tier.sweep`. Always skips committed checkpoints, and anything that the newest epoch may be writing."""
        inventory = self._inventory(job, "sweeping")
        prefixes, names = inventory.store.children(f"{job}/")
        newest = max((epoch for epoch in map(fence_epoch, names) if epoch is not None), default=0)
        lines: list[str] = []
        total = 0
        stored = sorted(filter(None, map(checkpoint_of, prefixes)), reverse=True)
        for checkpoint in inventory.uncommitted([checkpoint for checkpoint in stored if checkpoint.epoch < newest]):
            if self._is_relocated(job):
                break
            objects = inventory.list_checkpoint(checkpoint)
            prefix = inventory.prefix(checkpoint)
            if not objects and not dry_run:
                inventory.store.remove_directory(prefix)
            if not _is_abandoned(checkpoint, objects, newest):
                continue
            if not dry_run:
                _remove(inventory.store, prefix, objects)
            nbytes = sum(found.nbytes for found in objects.values())
            lines.append(f"{self.url}/{prefix}: {nbytes} bytes, an incomplete checkpoint of a superseded fencing epoch")
            total += nbytes
        problems = []
        try:
            lines += self._abort_stale_uploads(inventory, newest, writing, dry_run=dry_run)
        except (OSError, ValueError, SyntaxError) as error:  # SyntaxError: the response is not XML
            problems.append(f"{self.url}/{job}: interrupted uploads cannot be removed: {type(error).__name__}.")
        return SweepResult(tuple(lines), total, tuple(problems))

    def _abort_stale_uploads(
        self, inventory: ObjectInventory, newest: int, writing: CheckpointId | None, *, dry_run: bool
    ) -> Sequence[str]:
        """Abort the uploads of superseded epochs and of the writes before `writing`. Return one line for each."""
        lines = []
        if self._uploads is None:
            return []
        for upload in self._uploads.list_pending(f"{inventory.job}/"):
            checkpoint = checkpoint_of(upload.name.split("/")[1])
            if checkpoint is None:
                continue
            has_ended = writing is not None and checkpoint < writing and newest <= writing.epoch
            if not has_ended and (
                checkpoint.epoch >= newest
                or latest_writer_epoch(checkpoint, inventory.list_checkpoint(checkpoint)) >= newest
            ):
                continue
            if not dry_run:
                self._uploads.abort(upload)
            lines.append(f"{self.url}/{upload.name}: an interrupted upload")
        return lines

    # ------------------------------------------------------------------------------------------ helpers

    def _inventory(self, job: str, what: str, saved_as: str = "") -> ObjectInventory:
        return ObjectInventory(self._store.for_operation(f"{what} of job {job}"), check_job_name(job), saved_as)

    def _fence(self, job: str, what: str) -> ObjectFence:
        return ObjectFence(self._store.for_operation(f"{what} of job {job}"), check_job_name(job))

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
        prefixes, objects = self._store.children(f"{name}/")
        return any(checkpoint_of(one) for one in prefixes) or any(fence_epoch(one) for one in objects)


def _for_transfer(inventory: ObjectInventory, bounds: TransferControl) -> tuple[ObjectInventory, TransferControl]:
    """Return the inventory and control for a transfer that waits for a throttled store, within `bounds`.

    The wait repeats the last progress report, so that the callers' timeouts do not take it for a hang.
    """
    most_done = 0

    def report(done: int) -> None:
        nonlocal most_done
        most_done = max(most_done, done)  # An upload may begin again.
        if bounds.progress is not None:
            bounds.progress(most_done)

    def on_wait(waited: float) -> None:
        bounds.check(inventory.store.operation)
        report(most_done)

    return replace(inventory, store=inventory.store.waiting(on_wait)), replace(bounds, progress=report)


@contextmanager
def _deleted_on_error(
    store: ObjectStoreClient, name: str, check_fence: Callable[[], object] = lambda: None
) -> Iterator[None]:
    """Delete the object `name` if the block raises.

    If `check_fence` raises `Fenced`, the object is left for a sweep, because a newer epoch may have committed it.
    """
    try:
        yield
    except FileNotFoundError as error:
        raise VerificationFailed(f"{error.filename} was deleted while its shard was being written.") from error
    except BaseException as error:
        try:
            check_fence()
            store.remove([name])
        except Fenced:
            if isinstance(error, BaftError):  # such as an ETag mismatch that the newer epoch's upload caused
                raise
        except BaftError as cleanup_error:
            if isinstance(error, BaftError):
                error.message += f" The written object could not be removed: {cleanup_error.message}"
        raise


def _is_abandoned(checkpoint: CheckpointId, objects: Objects, newest: int) -> bool:
    """Return whether `objects` form an incomplete checkpoint that no attempt can complete any more."""
    return bool(objects) and CHECKPOINT_MANIFEST not in objects and latest_writer_epoch(checkpoint, objects) < newest


def _remove(store: ObjectStoreClient, prefix: str, objects: Objects) -> int:
    """Delete a checkpoint and return the bytes freed. MANIFEST goes first, so it never refers to missing shards."""
    if CHECKPOINT_MANIFEST in objects:
        store.remove([f"{prefix}/{CHECKPOINT_MANIFEST}"])
    store.remove(f"{prefix}/{name}" for name in objects if name != CHECKPOINT_MANIFEST)
    store.remove_directory(prefix)
    return sum(found.nbytes for found in objects.values())
