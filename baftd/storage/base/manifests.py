"""Encode, decode and validate the metadata files of the durable tier. Does no I/O.

All of them are CRC-framed MessagePack (see `baftd.checkpoint.serialization.framing`). Unknown fields are ignored, and
unknown format versions are rejected. In every record, `incarnation` is the attempt ID.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Annotated, Any, TypeVar

import msgspec
import xxhash
from msgspec import Meta, Struct

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.checkpoint.serialization.framing import encode_record, read_manifest, replay
from baftd.checkpoint.serialization.shard import CHUNK, root_digest
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.limits import LARGEST
from baftd.storage.base.chunk_map import ChunkMap
from baftd.storage.base.interface import ChunkTable, CommitRequest, Count, Digest, ShardRecord, ShardWrite
from baftd.storage.base.paths import shard_manifest_name, shard_name
from baftd.storage.base.tags import Tag

__all__ = [
    "CheckpointManifest",
    "FenceRecord",
    "ShardEntry",
    "ShardManifest",
    "StoreIdRecord",
    "check_chunks",
    "decode_tag",
    "encode_tag",
    "manifest_digest",
]

VERSION = 1
INCREMENTAL_VERSION = 2
"""The version of an incremental shard's manifest, which release 0.1.0 must reject."""
_BATCH = 4096
"""Number of shard entries per record of a checkpoint manifest."""

Epoch = Annotated[int, Meta(ge=1, le=LARGEST)]
Rank = Annotated[int, Meta(ge=0, lt=1 << 20)]
World = Annotated[int, Meta(ge=1, le=1 << 20)]
Plan = Annotated[bytes, Meta(max_length=16)]
Incarnation = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
Text = Annotated[str, Meta(max_length=4096)]

T = TypeVar("T", bound=Struct)


class FenceRecord(Struct, frozen=True, kw_only=True):
    """The contents of an `EPOCH-<n>` file, which records the attempt that owns the epoch."""

    job: Text
    epoch: Epoch
    incarnation: Incarnation

    def encode(self) -> bytes:
        """Serialize the record."""
        return encode_record(_to_record(self, "baftd.epoch"))

    @classmethod
    def decode(cls, data: bytes, where: str) -> FenceRecord:
        """Parse the record. Raise `FormatError`, naming `where`, if it is invalid."""
        (record,) = read_manifest(data, where)
        return _from_record(record, "baftd.epoch", cls, where)


class StoreIdRecord(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The contents of the ID file at the root of a durable directory, which tells nodes whether they share it."""

    store: Incarnation
    origin: str = ""
    """The directory's first ID, if it got a new one because a copy of it was in use too."""

    def encode(self) -> bytes:
        """Serialize the record."""
        return encode_record(_to_record(self, "baftd.store"))

    @classmethod
    def decode(cls, data: bytes, where: str) -> StoreIdRecord:
        """Parse the record. Raise `FormatError`, naming `where`, if it is invalid."""
        (record,) = read_manifest(data, where)
        return _from_record(record, "baftd.store", cls, where)


class ShardManifest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The contents of `rank-<r>.manifest`: the metadata and chunk digests of one shard."""

    job: Text
    epoch: Epoch
    incarnation: Incarnation
    step: Count
    updates: Count
    parent: tuple[Epoch, Count] | None
    """The (epoch, step) that this epoch resumed from."""
    rank: Rank
    world: World
    node: Text
    nbytes: Count
    """Size of the serialized shard."""
    root_digest: Digest
    tree_digest: Digest
    plan: Plan = b""
    """Digest of the deduplication plan, or empty if the shard is not deduplicated."""
    lengths: bytes
    """Lengths of the chunks in order, 4 bytes each, little-endian; their sum is `nbytes`."""
    digests: bytes
    """One 16-byte `xxhash.xxh3_128_digest` per chunk."""
    incremental: ChunkMap | None = None
    """The locations of the chunks, or None if the shard is one safetensors file."""

    @classmethod
    def from_write(cls, shard: ShardWrite, node: str) -> ShardManifest:
        """Build the manifest of a shard that `node` will write. Raise `UsageError` if `shard` is inconsistent."""
        checkpoint, token, parent = shard.checkpoint, shard.token, shard.parent
        check_chunks(shard.chunks, shard.length, shard.digests)
        if token.epoch != checkpoint.epoch:
            raise UsageError(f"a token of fencing epoch {token.epoch} cannot write {checkpoint} of job {shard.job}")
        if not 0 <= shard.rank < shard.world:
            raise UsageError(f"rank {shard.rank} is out of range for world size {shard.world}")
        return cls(
            job=shard.job,
            epoch=checkpoint.epoch,
            incarnation=token.incarnation,
            step=checkpoint.step,
            updates=shard.updates,
            parent=(parent.epoch, parent.step) if parent else None,
            rank=shard.rank,
            world=shard.world,
            node=node,
            nbytes=shard.length,
            root_digest=root_digest(shard.digests, shard.length),
            tree_digest=shard.tree_digest,
            plan=shard.plan,
            lengths=pack_lengths(shard.chunks),
            digests=shard.digests,
        )

    @property
    def checkpoint(self) -> CheckpointId:
        """The checkpoint that the shard belongs to."""
        return CheckpointId(self.epoch, self.step)

    @property
    def token(self) -> FencingToken:
        """The fencing token of the attempt that took the snapshot."""
        return FencingToken(self.epoch, self.incarnation)

    @property
    def parent_checkpoint(self) -> CheckpointId | None:
        """The checkpoint that this epoch resumed from."""
        return CheckpointId(*self.parent) if self.parent else None

    @property
    def file_name(self) -> str:
        """The file that represents the shard: the safetensors file, or this manifest if there is none."""
        return shard_name(self.rank) if self.incremental is None else shard_manifest_name(self.rank)

    def files(self) -> list[tuple[str, int]]:
        """Return the name and size of each file that holds data of the shard."""
        return [(shard_name(self.rank), self.nbytes)] if self.incremental is None else self.incremental.files

    def chunks(self) -> list[tuple[int, int]]:
        """Return the (offset, length) of every chunk."""
        table = []
        offset = 0
        for (length,) in struct.iter_unpack("<I", self.lengths):
            table.append((offset, length))
            offset += length
        return table

    def encode(self) -> bytes:
        """Serialize the manifest."""
        version = VERSION if self.incremental is None else INCREMENTAL_VERSION
        return encode_record(_to_record(self, "baftd.shard", version))

    @classmethod
    def decode(cls, data: bytes, where: str) -> ShardManifest:
        """Parse the manifest. Raise `FormatError`, naming `where`, if it is invalid or inconsistent."""
        (record,) = read_manifest(data, where)
        found = _from_record(record, "baftd.shard", cls, where, (VERSION, INCREMENTAL_VERSION))
        if len(found.lengths) % 4:
            raise FormatError(f"{where} is damaged: its chunk table has {len(found.lengths)} bytes.")
        try:
            check_chunks(found.chunks(), found.nbytes, found.digests)
        except UsageError as error:
            raise FormatError(f"{where} is damaged: {error.message}.") from error
        if root_digest(found.digests, found.nbytes) != found.root_digest:
            raise FormatError(f"{where} is damaged: its chunk digests do not match its root digest.")
        if found.rank >= found.world:
            raise FormatError(f"{where} is damaged: rank {found.rank} is out of range for world size {found.world}.")
        if (found.incremental is not None) != (record["version"] == INCREMENTAL_VERSION):
            raise FormatError(f"{where} is damaged: its fields do not match version {record['version']}.")
        if found.incremental is not None:
            found.incremental.validate([length for _, length in found.chunks()], where)
        return found

    def is_same_shard(self, other: ShardManifest) -> bool:
        """Return whether both manifests describe the same shard, regardless of who stored it and in which form."""
        return msgspec.structs.replace(self, node=other.node, incremental=other.incremental) == other

    def record(self, path: str, digest: bytes) -> ShardRecord:
        """Build the commit record from the shard file's `path` and the `digest` of this manifest."""
        return ShardRecord(
            rank=self.rank,
            node=self.node,
            path=path,
            nbytes=self.nbytes,
            root_digest=self.root_digest,
            tree_digest=self.tree_digest,
            manifest_digest=digest,
            plan=self.plan,
        )


class ShardEntry(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One shard's entry in a checkpoint manifest. Its file names are derived from the rank."""

    rank: Rank
    node: Text
    nbytes: Count
    root_digest: Digest
    tree_digest: Digest
    manifest_digest: Digest
    plan: Plan = b""
    store: Text = ""
    """ID of the directory that the shard was written to, or empty if all shards are in the same one."""


class CheckpointManifest(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The contents of `MANIFEST`. It is written last, so its presence marks the checkpoint as complete."""

    job: Text
    epoch: Epoch
    incarnation: Incarnation
    step: Count
    updates: Count
    parent: tuple[Epoch, Count] | None
    world: World
    plan_digest: Digest
    nbytes: Count
    """Total size of the shard files."""
    committed_by: Text
    """The node that wrote the manifest."""
    written_at: Annotated[float, Meta(ge=0)] = 0.0
    """See `DurableCheckpoint.written_at`."""
    framework_limit: FrameworkLimit | None = None
    parts: list[ShardEntry] = []
    """One entry per rank, in rank order."""

    @classmethod
    def from_request(cls, request: CommitRequest, node: str, where: str) -> CheckpointManifest:
        """Build the manifest that `node` commits. Store IDs are recorded only if the shards span several stores.

        Raises `VerificationFailed`, naming `where`, unless there is exactly one record per rank.
        """
        ordered, world, parent, spans_stores = request.ordered, request.world, request.parent, request.spans_stores
        ranks = [record.rank for record in ordered]
        if ranks != list(range(world)):
            raise VerificationFailed(
                f"{where} cannot be committed: expected one shard for each of {world} ranks, got ranks {ranks[:8]}."
            )
        return cls(
            job=request.job,
            epoch=request.checkpoint.epoch,
            incarnation=request.token.incarnation,
            step=request.checkpoint.step,
            updates=request.updates,
            parent=(parent.epoch, parent.step) if parent else None,
            world=world,
            plan_digest=request.plan_digest,
            nbytes=sum(record.nbytes for record in ordered),
            committed_by=node,
            written_at=request.written_at,
            framework_limit=request.framework_limit,
            parts=[
                ShardEntry(
                    rank=record.rank,
                    node=record.node,
                    nbytes=record.nbytes,
                    root_digest=record.root_digest,
                    tree_digest=record.tree_digest,
                    manifest_digest=record.manifest_digest,
                    plan=record.plan,
                    store=record.store if spans_stores else "",
                )
                for record in ordered
            ],
        )

    @property
    def checkpoint(self) -> CheckpointId:
        """The checkpoint that this manifest describes."""
        return CheckpointId(self.epoch, self.step)

    def encode(self) -> bytes:
        """Serialize the manifest as a header record followed by records of up to 4,096 shard entries."""
        head = _to_record(self, "baftd.checkpoint")
        parts = head.pop("parts", [])
        head["part_count"] = len(parts)
        batches = [encode_record(parts[at : at + _BATCH]) for at in range(0, len(parts), _BATCH)]
        return encode_record(head) + b"".join(batches)

    @classmethod
    def decode_header(cls, start: bytes, where: str) -> CheckpointManifest:
        """Parse the start of a manifest, and leave `parts` empty. Raise `FormatError` if its header is invalid."""
        head = next(iter(replay(start).records), None)
        return _from_record(head, "baftd.checkpoint", cls, where)

    @classmethod
    def decode(cls, data: bytes, where: str) -> CheckpointManifest:
        """Parse the manifest. Raise `FormatError`, naming `where`, if it is invalid or inconsistent."""
        head, *batches = read_manifest(data, where, records=None)
        if not all(isinstance(batch, list) for batch in batches):
            raise FormatError(f"{where} is damaged: a batch of shard entries is not a list.")
        parts = [part for batch in batches for part in batch]
        if not isinstance(head, dict) or head.get("part_count") != len(parts):
            raise FormatError(f"{where} is damaged: the number of shard entries does not match its header.")
        found = _from_record({**head, "parts": parts}, "baftd.checkpoint", cls, where)
        if [part.rank for part in found.parts] != list(range(found.world)):
            raise FormatError(f"{where} is damaged: expected one shard entry for each of ranks 0 to {found.world - 1}.")
        if sum(part.nbytes for part in found.parts) != found.nbytes:
            raise FormatError(f"{where} is damaged: its shard sizes do not add up to {found.nbytes} bytes.")
        return found


class _TagRecord(Struct, frozen=True):
    kind: Text
    name: Text
    epoch: Epoch
    step: Count
    created: float
    detail: Text


def encode_tag(tag: Tag) -> bytes:
    """Return the contents of a tag's file."""
    epoch, step = tag.checkpoint.epoch, tag.checkpoint.step
    record = _TagRecord(tag.kind, tag.name, epoch, step, float(tag.created), tag.detail[:4096])
    return encode_record(_to_record(record, "baftd.tag"))


def decode_tag(data: bytes, where: str) -> Tag:
    """Parse the contents of a tag's file. Raise `FormatError` naming `where` if they are invalid."""
    (fields,) = read_manifest(data, where)
    record = _from_record(fields, "baftd.tag", _TagRecord, where)
    return Tag(record.kind, record.name, CheckpointId(record.epoch, record.step), record.created, record.detail)


def manifest_digest(data: bytes) -> bytes:
    """Return the 16-byte digest of a serialized manifest."""
    return bytes(xxhash.xxh3_128_digest(data))


def check_chunks(table: ChunkTable, length: int, digests: bytes) -> None:
    """Raise `UsageError` unless `table` covers [0, length) in order and has a digest for every chunk."""
    if len(digests) != 16 * len(table):
        raise UsageError(f"expected 16 digest bytes for each of {len(table)} chunks, got {len(digests)} bytes")
    end = 0
    for number, (offset, size) in enumerate(table):
        if offset != end or not 0 < size <= CHUNK:
            raise UsageError(f"chunk {number} is {size} bytes at {offset}, expected 1 to {CHUNK} at {end}")
        end += size
    if end != length or length == 0:
        raise UsageError(f"the chunks cover {end} bytes, but the shard has {length}")


def pack_lengths(table: ChunkTable) -> bytes:
    """Pack the chunk lengths in the manifest's format."""
    return struct.pack(f"<{len(table)}I", *(size for _, size in table))


def _to_record(value: Struct, kind: str, version: int = VERSION) -> dict[str, Any]:
    plain: dict[str, Any] = msgspec.to_builtins(value, builtin_types=(bytes,))
    return {"format": kind, "version": version, **plain}


def _from_record(record: Any, kind: str, target: type[T], where: str, versions: Sequence[int] = (VERSION,)) -> T:
    if not isinstance(record, dict) or record.get("format") != kind:
        raise FormatError(f"{where} is not a {kind} file.")
    if record.get("version") not in versions:
        known = " and ".join(map(str, versions))
        raise FormatError(
            f"{where} has version {record.get('version')!r} of the format {kind}; this baftd reads {known}.",
            hint="Use the baftd version that wrote it, or a newer one.",
        )
    try:
        return msgspec.convert(record, target, strict=True)
    except msgspec.ValidationError as error:
        raise FormatError(f"{where} is damaged: {error}.") from error
