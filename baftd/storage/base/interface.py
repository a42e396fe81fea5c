"""The interface of the durable tier, and the values that it accepts and returns.

A checkpoint consists of one shard per rank. Each node writes the shards of its own ranks, and the committing node
writes the checkpoint manifest last. A checkpoint without that manifest is incomplete and is never restored.

All operations block and should run in a worker thread. They are thread-safe as long as no two calls concern the same
shard. Offsets, lengths and rates are in bytes. Deadlines are in seconds on the tier's clock.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import KW_ONLY, dataclass, field
from typing import Annotated, Any, Literal, Protocol

import msgspec
from msgspec import Meta

from baftd.checkpoint.model.framework_limit import FrameworkLimit
from baftd.checkpoint.model.ids import CheckpointId, FencingToken
from baftd.errors import Degraded, FormatError, NoRoom, UsageError
from baftd.storage.base.hasher import ChunkHasher
from baftd.storage.base.tags import Tag

__all__ = [
    "BufferSink",
    "Cancel",
    "ChunkSelector",
    "ChunkTable",
    "CommitRequest",
    "Count",
    "Digest",
    "DurableCheckpoint",
    "FetchedShard",
    "FileSink",
    "HasherFactory",
    "IncrementalOptions",
    "Limiter",
    "OpenShard",
    "ShardReader",
    "ShardRecord",
    "ShardWrite",
    "Sink",
    "SweepResult",
    "Tier",
    "VerifyResult",
    "plain_hasher",
]

Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
Digest = Annotated[bytes, Meta(min_length=16, max_length=16)]

ChunkTable = Sequence[tuple[int, int]]
"""The (offset, length) of every chunk of a shard, in order, covering [0, length) without gaps."""

ChunkSelector = Callable[[ChunkTable], Container[int]]
"""Called with the chunk table of a shard; returns the indices of the chunks to read."""

Limiter = Callable[[int], float]
"""Called with the number of bytes about to be written; returns the seconds to wait before writing them."""

HasherFactory = Callable[[int, int], ChunkHasher]
"""Called, possibly from several threads, with the offset and length of a chunk that a write is about to verify."""


def plain_hasher(offset: int, length: int) -> ChunkHasher:
    """Return a hasher that only computes the digest."""
    return ChunkHasher()


class Cancel(Protocol):
    """A cancellation signal for long operations, such as `threading.Event`."""

    def is_set(self) -> bool:
        """Return True once the operation should stop."""
        ...

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the signal is set or `timeout` seconds pass. Return True if it is set."""
        ...


@dataclass(frozen=True, kw_only=True)
class IncrementalOptions:
    """Options for storing only the bytes that differ from an earlier checkpoint, the base."""

    avoid: Collection[CheckpointId] = ()
    """Checkpoints that must not be the base, such as quarantined ones."""
    pace: Callable[[int], None] = lambda nbytes: None
    """Called with the number of bytes that were read but not written, which the `Limiter` does not see. May block."""
    warn: Callable[[str], None] = lambda reason: None
    """Called with the reason if the tier cannot store shards incrementally, or if the base turns out to be unusable."""


@dataclass(frozen=True, kw_only=True)
class ShardWrite:
    """A request to persist one rank's serialized shard: where its bytes are, and the metadata to store with them."""

    job: str
    checkpoint: CheckpointId
    rank: int
    world: int
    fd: int = -1
    """File that contains the shard. It must support mmap, and the caller keeps it open during the write."""
    offset: int = 0
    """Start of the shard in `fd`, a multiple of 4096."""
    length: int
    chunks: ChunkTable
    digests: bytes
    """16 bytes per chunk."""
    token: FencingToken
    """Fencing token of the attempt that took the snapshot."""
    tree_digest: bytes
    updates: int
    """Number of optimizer updates applied to the saved state."""
    plan: bytes = b""
    """Digest of the deduplication plan, or empty if the shard is not deduplicated."""
    parent: CheckpointId | None = None
    """The checkpoint that this epoch resumed from."""
    incremental: IncrementalOptions | None = None
    """If None, or if the tier has no hard links, the shard is stored as one safetensors file."""
    hasher: HasherFactory = plain_hasher
    """Digests the chunks that the write reads from `fd`, which need not be all."""
    stream: Callable[[], Iterator[memoryview]] | None = None
    """Replaces `fd` for a shard that no file holds, and excludes `incremental`. Each call yields the bytes from
    the start, in blocks that are valid until the next one.
    """


@dataclass(frozen=True)
class ShardRecord:
    """A shard that was verified and durably stored. Nodes report these records, and a commit consists of them."""

    rank: Count
    node: str
    path: str
    """Path of the shard file, or of an incremental shard's manifest. A commit derives the location from its tier."""
    nbytes: Count
    root_digest: Digest
    """16 bytes: `baftd.checkpoint.serialization.shard.root_digest` of the chunk digests and the length."""
    tree_digest: Digest
    """16 bytes that identify the shard's tensor layout."""
    manifest_digest: Digest
    """16 bytes: xxh3-128 of the shard manifest, which the checkpoint manifest refers to."""
    plan: bytes = b""
    """16-byte digest of the deduplication plan, or empty if the shard is not deduplicated."""
    store: str = ""
    """ID of the durable directory that stores the shard (see `Tier.identity`), or empty if there is only one."""
    written: int | None = field(default=None, compare=False)
    """Bytes that `write_shard` wrote for an incremental shard. Not part of `to_fields`."""

    def to_fields(self) -> dict[str, Any]:
        """Convert to plain values for a journal record or a message."""
        omitted = ("written",) if self.store else ("written", "store")
        return {name: value for name, value in vars(self).items() if name not in omitted}

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> ShardRecord:
        """Parse the output of `to_fields`. Raise `FormatError` if a field is missing or invalid."""
        try:
            record = msgspec.convert(fields, cls, builtin_types=(bytes,))
        except msgspec.ValidationError as error:
            raise FormatError(f"shard record: {error}") from error
        if len(record.plan) not in (0, 16):
            raise FormatError(f"shard record: field 'plan' is {record.plan!r}, not 16 bytes")
        return record


@dataclass(frozen=True)
class DurableCheckpoint:
    """A description of one checkpoint in a tier. Only checkpoints in state "complete" can be restored."""

    job: str
    checkpoint: CheckpointId
    state: Literal["complete", "incomplete", "damaged", "unavailable"]
    """The state is "unavailable" if a read failed, so it may be complete. See `baftd.storage.base.damage`."""
    path: str
    reason: str = ""
    """What is missing, damaged or unreadable, if the checkpoint is not complete."""
    token: FencingToken | None = None
    parent: CheckpointId | None = None
    """The checkpoint that this epoch resumed from. None for the job's first epoch, or if unknown."""
    updates: int = 0
    world: int = 0
    nbytes: int = 0
    """Total size of all shards if complete, otherwise of the files that exist."""
    plan_digest: bytes = b""
    parts: tuple[ShardRecord, ...] = ()
    """The fully written shards in this tier, ordered by rank."""
    elsewhere: tuple[tuple[int, str], ...] = ()
    """(rank, node) of shards in other nodes' durable directories. Their absence does not make it incomplete."""
    in_use: bool = False
    """Whether a live local process, or a process of another node that may be alive, is reading or writing it."""
    deleting: bool = False
    """Retention has started to delete it, so a pin written now may come too late."""
    saved_as: str = ""
    """The job that saved it, if its directory was renamed or copied from another job. Its state is then "damaged"."""
    written_at: float = 0.0
    """Unix time at which it was finalized, the same in every store. 0 for an import, a fork or an earlier release."""
    framework_limit: FrameworkLimit | None = None


@dataclass(frozen=True)
class CommitRequest:
    """A request to finalize a checkpoint whose shards, described by `records`, have been written."""

    job: str
    checkpoint: CheckpointId
    records: Sequence[ShardRecord]
    _: KW_ONLY
    plan_digest: bytes
    token: FencingToken
    """The attempt that took the snapshot."""
    updates: int
    world: int
    parent: CheckpointId | None = None
    by: FencingToken | None = None
    """As in `Tier.write_shard`."""
    written_at: float = 0.0
    framework_limit: FrameworkLimit | None = None

    @property
    def ordered(self) -> list[ShardRecord]:
        """The records in rank order."""
        return sorted(self.records, key=lambda record: record.rank)

    @property
    def spans_stores(self) -> bool:
        """Whether the shards were written to more than one store."""
        return len({record.store for record in self.records}) > 1

    def result(
        self, path: str, stored: Sequence[ShardRecord], elsewhere: Sequence[ShardRecord] = ()
    ) -> DurableCheckpoint:
        """Describe the committed checkpoint, whose shards are `stored` at `path` or are `elsewhere`."""
        return DurableCheckpoint(
            job=self.job,
            checkpoint=self.checkpoint,
            state="complete",
            path=path,
            token=self.token,
            parent=self.parent,
            updates=self.updates,
            world=self.world,
            nbytes=sum(record.nbytes for record in self.records),
            plan_digest=self.plan_digest,
            parts=tuple(stored),
            elsewhere=tuple((record.rank, record.node) for record in elsewhere),
            written_at=self.written_at,
            framework_limit=self.framework_limit,
        )


@dataclass(frozen=True)
class VerifyResult:
    """One result of `Tier.verify`, for a shard or, if `rank` is None, for the checkpoint as a whole."""

    ok: bool
    text: str
    rank: int | None = None
    chunk: int | None = None
    """Index of the first damaged chunk."""
    nbytes: int = 0
    unavailable: bool = False
    """A read failed, so it is not `ok`, but not known to be damaged either."""


@dataclass(frozen=True)
class FetchedShard:
    """A shard that was read, verified and written to a sink."""

    record: ShardRecord
    updates: int
    world: int
    chunks: tuple[tuple[int, int], ...]
    digests: bytes
    """16 bytes per chunk, checked against the bytes written to the sink."""


@dataclass(frozen=True)
class OpenShard:
    """An open shard. The reader is responsible for verifying it."""

    record: ShardRecord
    source: int | Callable[[int, int], memoryview]
    """The descriptor of a file that holds the shard at offset 0. For an incremental shard, a thread-safe function that
    takes an offset and a length and returns at least one of these bytes. Both are valid until the shard is closed."""
    lengths: tuple[int, ...]
    """Chunk lengths, in order."""
    digests: bytes


@dataclass(frozen=True)
class ShardReader:
    """Random access to a stored shard. The caller is responsible for verifying it."""

    record: ShardRecord
    chunks: ChunkTable
    digests: bytes
    read_into: Callable[[memoryview, int], None]
    """Fills a buffer from an offset of the shard, or raises like `Tier.fetch`."""


@dataclass(frozen=True)
class SweepResult:
    """What a sweep removed, or would remove: one line per file, and the total size."""

    lines: tuple[str, ...] = ()
    nbytes: int = 0
    problems: tuple[str, ...] = field(default=())
    """What could not be removed, and why."""


class Sink(Protocol):
    """The destination of a fetched shard. Several threads write disjoint ranges concurrently, in any order."""

    @property
    def capacity(self) -> int:
        """Maximum number of bytes that the sink accepts."""
        ...

    def write(self, offset: int, data: memoryview) -> None:
        """Write `data` at `offset` of the shard. The caller reuses `data` after the call."""
        ...


class FileSink:
    """A sink that writes to a region of an open file, such as a slot."""

    def __init__(self, fd: int, offset: int, capacity: int) -> None:
        """Write the shard at `offset` of `fd`, with room for `capacity` bytes. The caller keeps ownership of `fd`."""
        self._fd = fd
        self._offset = offset
        self.capacity = capacity
        self._changed = threading.Condition()
        self._writers = 0
        self._closed = False

    def write(self, offset: int, data: memoryview) -> None:
        """Write all of `data`. File system errors such as ENOSPC propagate as `OSError`."""
        with self._changed:
            if self._closed:
                raise Degraded("the fetch was canceled.")
            self._writers += 1
        try:
            done = 0
            while done < len(data):
                done += os.pwrite(self._fd, data[done:], self._offset + offset + done)
        finally:
            with self._changed:
                self._writers -= 1
                self._changed.notify_all()

    def close(self) -> None:
        """Wait for running writes and refuse later ones, so that a hung fetch cannot touch the file when it wakes."""
        with self._changed:
            self._closed = True
            self._changed.wait_for(lambda: not self._writers)


class BufferSink:
    """A sink that writes to process memory, given as a buffer or an address."""

    def __init__(self, memory: memoryview) -> None:
        """Wrap `memory`, which must be a writable, contiguous byte buffer."""
        if memory.readonly or memory.format not in ("B", "<B") or not memory.contiguous:
            raise UsageError("the fetch destination must be a writable, contiguous buffer of unsigned bytes")
        self._memory = memory
        self.capacity = len(memory)

    def write(self, offset: int, data: memoryview) -> None:
        """Copy `data`, without the GIL (assigning to a memoryview would hold it for the whole block)."""
        if offset < 0 or offset + len(data) > self.capacity:
            raise NoRoom(f"{len(data)} bytes at {offset} do not fit into {self.capacity} bytes of memory")
        target = (ctypes.c_ubyte * len(data)).from_buffer(self._memory, offset)
        source = data if not data.readonly else bytearray(data)
        ctypes.memmove(target, (ctypes.c_ubyte * len(data)).from_buffer(source), len(data))


class Tier(Protocol):
    """Durable checkpoint storage, implemented by `DirectoryTier` and `ObjectTier`."""

    def identity(self) -> str:
        """Return the ID of the underlying store if several nodes write to the tier, otherwise "".

        Raises `Degraded` if the directory is missing or has been replaced.
        """
        ...

    def free_bytes(self) -> int | None:
        """Return the bytes that checkpoints may still take, or None if the store reports no size.

        It is negative if other data has taken space that the tier leaves free. A quota can make a write fail earlier.
        Raises `Degraded` if the storage cannot be read.
        """
        ...

    def open_epoch(self, job: str, token: FencingToken) -> None:
        """Durably fence all older tokens of `job`, so that they can no longer publish files.

        Raises `Fenced` if a newer epoch exists, or if another attempt owns this epoch.
        """
        ...

    def newest_token(self, job: str) -> FencingToken | None:
        """Return the token of the newest epoch, or None if no epoch was opened."""
        ...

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
        """Write a shard and its manifest durably, and return its record.

        Every chunk is hashed again as it is written and compared with `shard.digests`. If an identical shard is already
        stored, its record is returned. A failed write leaves nothing behind.

        Args:
            by: The writer's fencing token, if it differs from `shard.token`. A later attempt may persist the checkpoint
                that it resumed from.
            progress: Called from worker threads with the bytes written so far, possibly out of order.

        Raises:
            VerificationFailed: A chunk does not match its digest.
            Fenced: A newer attempt has taken over the job.
            NoRoom: The storage is full.
            Degraded: The storage is read-only, denies access or fails, or the write was canceled or timed out.
            UsageError: The request is inconsistent, or conflicts with a committed checkpoint.
        """
        ...

    def commit(self, request: CommitRequest) -> DurableCheckpoint:
        """Finalize a checkpoint by writing its manifest. Idempotent.

        If nodes have separate directories, each gets a manifest of the entire checkpoint and checks only its shards.
        Shards written by other nodes may become visible late, so the call waits for them.

        Raises `VerificationFailed` if a shard is missing or differs from its record, and `Fenced`, `NoRoom` or
        `Degraded` like `write_shard`.
        """
        ...

    def jobs(self) -> Sequence[str]:
        """Return the sorted names of the jobs that have data in this tier."""
        ...

    def checkpoint_ids(self, job: str) -> Sequence[CheckpointId]:
        """Return the job's checkpoints in any state, newest (epoch, step) first, without looking into them."""
        ...

    def read_headers(self, job: str, checkpoints: Collection[CheckpointId]) -> Sequence[DurableCheckpoint]:
        """Describe checkpoints by the headers of their manifests, with one small read each.

        No shard is examined, so each is "complete" and has no `parts`. A checkpoint whose header is missing, damaged or
        unreadable is left out. `list` tells which of these it is.
        """
        ...

    def list(self, job: str, *, only: Container[CheckpointId] | None = None) -> Sequence[DurableCheckpoint]:
        """Describe the job's checkpoints, or `only` some, newest (epoch, step) first.

        Reads only manifests and file sizes, but those of every shard.
        """
        ...

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """Describe one checkpoint, or return None if it does not exist. `saved_as` is as in `fetch`."""
        ...

    def verify(
        self,
        job: str,
        checkpoint: CheckpointId,
        *,
        cancel: Cancel | None = None,
        progress: Callable[[int], None] | None = None,
    ) -> Sequence[VerifyResult]:
        """Read every shard and check its digests. Damage is reported in the results and not raised.

        Raises `VerificationFailed` if another job saved the checkpoint.
        """
        ...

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
        """Read a shard of a complete checkpoint into `sink`, verifying every chunk.

        The sink's contents are valid only after the call returns. `saved_as` is the job name to expect in the manifests
        of a renamed or copied directory. With `select`, only the selected chunks are read and written to the sink.

        Raises `VerificationFailed` if the shard is lost or damaged, `NoRoom` if it does not fit in the sink, and
        `Degraded` for any other failure.
        """
        ...

    def open_shard(self, job: str, checkpoint: CheckpointId, rank: int) -> AbstractContextManager[OpenShard]:
        """Open a shard of a complete checkpoint to serve it to another node, which verifies the data.

        Raises `VerificationFailed` if the shard is lost, and `Degraded` if it is not stored here or is unavailable.
        """
        ...

    def open_reader(
        self, job: str, checkpoint: CheckpointId, rank: int, *, saved_as: str = ""
    ) -> AbstractContextManager[ShardReader]:
        """Open a shard of a complete checkpoint to read it piece by piece. See `fetch` for `saved_as` and errors."""
        ...

    def delete(self, job: str, checkpoint: CheckpointId, *, token: FencingToken | None = None) -> int:
        """Delete a checkpoint and its tags. An interruption never leaves a manifest that refers to missing data.

        With a `token` (retention), a pinned checkpoint is kept and `TryAgain` is raised. This holds for a concurrent
        pin too, provided that `describe` shows the checkpoint complete and not `deleting` after `put_tag` has returned.
        A checkpoint saved by another job is kept likewise.

        Returns:
            The bytes freed, or 0 if the checkpoint does not exist or another node is deleting it.

        Raises:
            TryAgain: A process on any node is reading the checkpoint.
            Fenced: `token` is given and has been superseded.
        """
        ...

    def delete_job(self, job: str) -> None:
        """Remove all checkpoints, tags and fences of a job. Other files in the job's directory are kept."""
        ...

    def tags(self, job: str) -> Sequence[Tag]:
        """Return the job's tags. Raise `Degraded` if the storage cannot be read.

        A record that cannot be decoded fails safe: it is returned with `error` set and the current time as `created`,
        for the checkpoint that its name spells, or otherwise once for every checkpoint of the job.
        """
        ...

    def put_tag(self, job: str, tag: Tag) -> None:
        """Store a tag atomically, replacing one of the same kind and name. Its checkpoint need not exist yet."""
        ...

    def delete_tag(self, job: str, kind: str, name: str) -> None:
        """Remove a tag if it exists."""
        ...

    def sweep(
        self, job: str, *, dry_run: bool = False, writing: CheckpointId | None = None, skip_committed: bool = False
    ) -> SweepResult:
        """Remove files left by dead writers on any node and by interrupted deletions.

        The daemon calls this before it lists checkpoints. Afterwards, everything that `list` shows survives a power
        loss. `writing` is the checkpoint that is being written, which shows that the writers of older ones are dead.
        With `skip_committed`, the time does not grow with the shards of the checkpoints that have a manifest.
        """
        ...
