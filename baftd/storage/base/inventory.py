"""Manifest checks and checkpoint descriptions that both backends share."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.framing import HEADER_BYTES, MAX_RECORD
from baftd.errors import Degraded, FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import DurableCheckpoint, ShardRecord
from baftd.storage.base.manifests import CheckpointManifest, ShardManifest
from baftd.storage.base.paths import CHECKPOINT_MANIFEST
from baftd.storage.base.relocated import JobNameMismatch
from baftd.text.display import join_limited

__all__ = [
    "CHECKPOINT_LIMIT",
    "HEADER_LIMIT",
    "MANIFEST_LIMIT",
    "check_same_commit",
    "check_stored_shard",
    "decode_checkpoint_manifest",
    "decode_shard_manifest",
    "describe_committed",
    "describe_header",
    "describe_uncommitted",
    "missing_manifest_error",
]

MANIFEST_LIMIT = HEADER_BYTES + MAX_RECORD
CHECKPOINT_LIMIT = 1 << 30
HEADER_LIMIT = 4096
"""The bytes at the start of a `MANIFEST` that contain its header record."""


def decode_checkpoint_manifest(data: bytes, path: str, job: str, checkpoint: CheckpointId) -> CheckpointManifest:
    """Decode the `MANIFEST` at `path`. Raise `FormatError` if it is damaged or belongs to another checkpoint."""
    manifest = CheckpointManifest.decode(data, path)
    if manifest.job != job:
        raise JobNameMismatch.of(path, manifest.job)
    if manifest.checkpoint != checkpoint:
        raise FormatError(f"{path} belongs to {manifest.checkpoint} of job {manifest.job}, not to this checkpoint.")
    return manifest


def describe_header(start: bytes, path: str, job: str, checkpoint: CheckpointId) -> DurableCheckpoint | None:
    """Describe a checkpoint by the start of its `MANIFEST`. Return None if that is damaged or of another checkpoint."""
    try:
        header = CheckpointManifest.decode_header(start, CHECKPOINT_MANIFEST)
    except FormatError:
        return None
    if (header.job, header.checkpoint) != (job, checkpoint):
        return None
    return describe_committed(DurableCheckpoint(job, checkpoint, "complete", path), header, records=(), damage=())


def decode_shard_manifest(data: bytes, path: str, job: str, checkpoint: CheckpointId, rank: int) -> ShardManifest:
    """Decode the shard manifest at `path`. Raise `FormatError` if it is damaged or belongs to another shard."""
    manifest = ShardManifest.decode(data, path)
    if (manifest.job, manifest.checkpoint, manifest.rank) != (job, checkpoint, rank):
        raise FormatError(
            f"{path} belongs to rank {manifest.rank} of {manifest.checkpoint} of job {manifest.job}, not to this shard."
        )
    return manifest


def missing_manifest_error(path: str) -> Degraded:
    """Build the error for a checkpoint that is to be read and has no `MANIFEST`."""
    return Degraded(f"{path} has no {CHECKPOINT_MANIFEST}: it is incomplete, was deleted, or is no longer mounted.")


def describe_committed(
    found: DurableCheckpoint,
    manifest: CheckpointManifest,
    records: Sequence[ShardRecord],
    damage: Sequence[str],
    failed_reads: Sequence[str] = (),
) -> DurableCheckpoint:
    """Fill in `found` from its manifest and from the problems with its shards."""
    return replace(
        found,
        state="damaged" if damage else "unavailable" if failed_reads else "complete",
        reason=join_limited([*damage, *failed_reads], 3, "; "),
        token=FencingToken(manifest.epoch, manifest.incarnation),
        parent=CheckpointId(*manifest.parent) if manifest.parent else None,
        updates=manifest.updates,
        world=manifest.world,
        nbytes=manifest.nbytes,
        plan_digest=manifest.plan_digest,
        parts=tuple(records),
        written_at=manifest.written_at,
        framework_limit=manifest.framework_limit,
    )


def describe_uncommitted(
    found: DurableCheckpoint, shards: Sequence[tuple[ShardManifest, ShardRecord]], problems: Sequence[str]
) -> DurableCheckpoint:
    """Fill in `found`, which has no `MANIFEST`, from the shards that were fully written."""
    world = max((manifest.world for manifest, _ in shards), default=0)
    missing = f"no {CHECKPOINT_MANIFEST}: {len(shards)} of {world or 'an unknown number of'} shards are present"
    first = shards[0][0] if shards else None
    return replace(
        found,
        reason=join_limited([missing, *problems], 3, "; "),
        token=first.token if first else None,
        parent=first.parent_checkpoint if first else None,
        updates=max((manifest.updates for manifest, _ in shards), default=0),
        world=world,
        parts=tuple(record for _, record in shards),
    )


def check_stored_shard(
    record: ShardRecord, manifest: ShardManifest, stored: ShardRecord, token: FencingToken, world: int, refusal: str
) -> None:
    """Check before a commit that the stored shard was saved under `token` and matches the reported `record`.

    Raises `VerificationFailed` with a message that starts with `refusal`.
    """
    if (manifest.token, manifest.world) != (token, world):
        raise VerificationFailed(
            f"{refusal}: the shard of rank {record.rank} was written by fencing epoch {manifest.epoch}, attempt ID "
            f"{manifest.incarnation}, with {manifest.world} ranks."
        )
    if replace(record, path=stored.path, store=stored.store) != stored:
        raise VerificationFailed(f"{refusal}: the stored shard of rank {record.rank} differs from the reported one.")


def check_same_commit(stored: CheckpointManifest, new: CheckpointManifest, path: str) -> None:
    """Raise `UsageError` unless committing `new` repeats the commit that is already stored at `path`."""
    if (stored.incarnation, stored.plan_digest, stored.parts) != (new.incarnation, new.plan_digest, new.parts):
        raise UsageError(f"{path} is already committed with different shards or a different plan")
