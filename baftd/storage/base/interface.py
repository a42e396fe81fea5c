"""What a durable tier is: the values it deals in and the operations every implementation offers.

A tier keeps checkpoints, each one made of shards (one a rank). Every node writes the shards of its own ranks;
whoever commits writes the checkpoint's manifest, last. Without that manifest it is incomplete and never restored from.
All operations block and are meant for a worker thread; they are safe to call from several threads as long as no two
of them concern the same shard. Offsets, lengths and rates are in bytes, deadlines in seconds of the tier's clock.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol

from baftd.checkpoint.model.ids import CheckpointId, Token
from baftd.errors import FormatError, NoRoom, UsageError
from baftd.storage.base.tags import Tag

__all__ = [
    "BufferSink",
    "Cancel",
    "ChunkTable",
    "DurableCheckpoint",
    "FetchedShard",
    "FileSink",
    "LentShard",
    "Limiter",
    "ShardRecord",
    "ShardWrite",
    "Sink",
    "Sweep",
    "Tier",
    "VerifyLine",
]

ChunkTable = Sequence[tuple[int, int]]
"""(offset, length) of every chunk of an image, in order, covering [0, length) without gaps."""

Limiter = Callable[[int], float]
"""Called with the number of bytes about to be written; returns the seconds to wait before writing them."""


class Cancel(Protocol):
    """How a caller stops a long operation: `threading.Event` is one."""

    def is_set(self) -> bool:
        """True once the operation shall stop."""
        ...

    def wait(self, timeout: float | None = None) -> bool:
        """Sleep until set or `timeout` seconds; True when set."""
        ...


@dataclass(frozen=True, kw_only=True)
class ShardWrite:
    """A request to persist one rank's serialized shard: where its bytes are, and the metadata to store with them."""

    job: str
    checkpoint: CheckpointId
    rank: int
    world: int
    fd: int
    """File that contains the shard. It must support mmap, and the caller keeps it open during the write."""
    offset: int
    """Start of the shard in `fd`, a multiple of 4096."""
    length: int
    chunks: ChunkTable
    digests: bytes
    """16 bytes per chunk."""
    token: Token
    """Fencing token of the attempt that took the snapshot."""
    tree_digest: bytes
    updates: int
    """Number of optimizer updates applied to the saved state."""
    plan: bytes = b""
    """Digest of the deduplication plan, or empty if the shard is not deduplicated."""
    parent: CheckpointId | None = None
    """The checkpoint that this epoch resumed from."""


@dataclass(frozen=True)
class ShardRecord:
    """A shard that is durable: verified, synced, named. What a node reports and what a commit is made of."""

    rank: int
    node: str
    path: str
    """Of the shard file, for people. A commit looks for its own tier's place of the shard, never here."""
    nbytes: int
    root_digest: bytes
    """16 bytes: `baftd.checkpoint.serialization.shard.root_digest` of the chunk digests and the length."""
    tree_digest: bytes
    """16 bytes: identity of the image's layout."""
    manifest_digest: bytes
    """16 bytes: xxh3-128 of the shard's manifest, by which a commit names it."""
    plan: bytes = b""
    """16 bytes: the plan under which replicated ranges were divided; empty: they were not."""
    store: str = ""
    """Identity of the directory that it lies in (`store_identity`); empty where there is only one."""

    def to_fields(self) -> dict[str, Any]:
        """Plain values for a journal or a message."""
        fields: dict[str, Any] = {
            "rank": self.rank,
            "node": self.node,
            "path": self.path,
            "nbytes": self.nbytes,
            "root_digest": self.root_digest,
            "tree_digest": self.tree_digest,
            "manifest_digest": self.manifest_digest,
            "plan": self.plan,
        }
        return {**fields, "store": self.store} if self.store else fields

    @classmethod
    def from_fields(cls, fields: Mapping[str, Any]) -> ShardRecord:
        """The inverse of `to_fields`; raises `FormatError` naming a field that is missing or of another type."""
        kinds: dict[str, type] = {
            "rank": int,
            "node": str,
            "path": str,
            "nbytes": int,
            "root_digest": bytes,
            "tree_digest": bytes,
            "manifest_digest": bytes,
        }
        for name, kind in kinds.items():
            value = fields.get(name)
            if not isinstance(value, kind) or isinstance(value, bool) or (isinstance(value, int) and value < 0):
                raise FormatError(f"shard record: field {name!r} is {value!r}, not a {kind.__name__}")
            if name.endswith("_digest") and len(fields[name]) != 16:
                raise FormatError(f"shard record: field {name!r} has {len(fields[name])} bytes, not 16")
        plan = fields.get("plan", b"")
        if not isinstance(plan, bytes) or len(plan) not in (0, 16):
            raise FormatError(f"shard record: field 'plan' is {plan!r}, not 16 bytes")
        store = fields.get("store", "")
        if not isinstance(store, str):
            raise FormatError(f"shard record: field 'store' is {store!r}, not a str")
        return cls(**{name: fields[name] for name in kinds}, plan=plan, store=store)


@dataclass(frozen=True)
class DurableCheckpoint:
    """What a tier holds under one (epoch, step). Only `complete` ones may be restored from."""

    job: str
    checkpoint: CheckpointId
    state: Literal["complete", "incomplete", "damaged"]
    path: str
    reason: str = ""
    """Why it is not complete: what is missing or damaged."""
    token: Token | None = None
    parent: CheckpointId | None = None
    """Where its epoch branched off; None: the job's first epoch, or unknown."""
    updates: int = 0
    world: int = 0
    nbytes: int = 0
    """Of all shards of a complete one; of the files that are there for others."""
    plan_digest: bytes = b""
    parts: tuple[ShardRecord, ...] = ()
    """By rank, those that lie here. Of an incomplete one: the shards that are there whole."""
    elsewhere: tuple[tuple[int, str], ...] = ()
    """(rank, node) of shards that lie in the durable directories of other nodes. A complete one lacks nothing else."""
    in_use: bool = False
    """Somebody writes to it, or reads from it: a live process of this node, or one of another node that may live."""
    deleting: bool = False
    """Retention has started to delete it, so a pin written now may come too late."""
    saved_as: str = ""
    """The job that saved it, if its directory was renamed or copied from another job. Its state is then "damaged"."""


@dataclass(frozen=True)
class VerifyLine:
    """One finding of `verify`: a shard (or, with rank None, the checkpoint's manifest)."""

    ok: bool
    text: str
    rank: int | None = None
    chunk: int | None = None
    """Index of the first damaged chunk."""
    nbytes: int = 0


@dataclass(frozen=True)
class FetchedShard:
    """A shard that was read, verified and handed over."""

    record: ShardRecord
    updates: int
    world: int
    chunks: tuple[tuple[int, int], ...]
    digests: bytes
    """16 bytes a chunk, recomputed from the bytes handed over."""


@dataclass(frozen=True)
class LentShard:
    """A shard that is open, to be read and verified by somebody else."""

    record: ShardRecord
    fd: int
    """The image begins at 0. Closed by the tier: who needs it longer duplicates it."""
    lengths: tuple[int, ...]
    """Of its chunks, in order."""
    digests: bytes


@dataclass(frozen=True)
class Sweep:
    """What a sweep removed (or would remove): one line a file, and the bytes."""

    lines: tuple[str, ...] = ()
    nbytes: int = 0
    problems: tuple[str, ...] = field(default=())
    """What could not be removed, and why."""


class Sink(Protocol):
    """Where the bytes of a fetched shard go. Written in any order, by several threads at once, never overlapping."""

    @property
    def room(self) -> int:
        """Bytes that fit."""
        ...

    def write(self, offset: int, data: memoryview) -> None:
        """Take `data` to `offset` of the image. `data` is reused after the call."""
        ...


class FileSink:
    """A sink that is part of an open file, such as the image of a slot."""

    def __init__(self, fd: int, offset: int, room: int) -> None:
        """`fd` stays the caller's. The image begins at `offset`; at most `room` bytes are written."""
        self._fd = fd
        self._offset = offset
        self.room = room

    def write(self, offset: int, data: memoryview) -> None:
        """Write all of `data`; raises `OSError` (ENOSPC and others) as the file system does."""
        done = 0
        while done < len(data):
            done += os.pwrite(self._fd, data[done:], self._offset + offset + done)


class BufferSink:
    """A sink that is memory of this process: a writable buffer or an address."""

    def __init__(self, memory: memoryview) -> None:
        """`memory`: writable, contiguous, one byte an item."""
        if memory.readonly or memory.format not in ("B", "<B") or not memory.contiguous:
            raise UsageError("a fetch needs writable contiguous memory of unsigned bytes")
        self._memory = memory
        self.room = len(memory)

    @classmethod
    def at(cls, address: int, room: int) -> BufferSink:
        """Memory at `address`; the caller keeps it mapped until the fetch has returned."""
        return cls(memoryview((ctypes.c_ubyte * room).from_address(address)).cast("B"))

    def write(self, offset: int, data: memoryview) -> None:
        """Copy `data`, without the GIL (assigning to a memoryview would hold it for the whole block)."""
        if offset < 0 or offset + len(data) > self.room:
            raise NoRoom(f"{len(data)} bytes at {offset} do not fit into {self.room} bytes of memory")
        target = (ctypes.c_ubyte * len(data)).from_buffer(self._memory, offset)
        source = data if not data.readonly else bytearray(data)
        ctypes.memmove(target, (ctypes.c_ubyte * len(data)).from_buffer(source), len(data))


class Tier(Protocol):
    """A durable tier. Implementations: `baftd.storage.filesystem.tier.DirectoryTier`."""

    def identity(self) -> str:
        """Which directory this is, for a tier that several nodes write to (`baftd.storage.filesystem.store_id`); else empty.

        Raises `Degraded` when it is not there, or is another one than before.
        """
        ...

    def open_epoch(self, job: str, token: Token) -> None:
        """Fence every older token of `job`: after the return (durable) they can name nothing more.

        Raises `Fenced` when a newer token, or another incarnation of the same epoch, is there already.
        """
        ...

    def newest_token(self, job: str) -> Token | None:
        """The token of the fence; None when no epoch was opened here."""
        ...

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
        """Write a shard and its manifest durably, and return its record.

        Every chunk is hashed again as it is written and compared with `shard.digests`. If an identical shard is already
        stored, its record is returned. `by` is the writer's fencing token if that differs from `shard.token`: a later
        attempt may persist the checkpoint that it resumed from.
        `progress` is told the bytes written so far, by worker threads, not always in order.

        Raises `VerificationFailed` (rank, file and chunk named; nothing is named in the tier), `Fenced`, `NoRoom`,
        `Degraded` (read-only, not permitted, input/output error, cancelled, past the deadline), `UsageError`.
        After an error no part of this attempt is left behind.
        """
        ...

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
        """Name the checkpoint complete: write its manifest, last. Repeating it is harmless. `token`, `by`: as in
        `write_shard`.

        Where nodes have directories of their own each of these gets a manifest of the whole checkpoint, and only shards
        that lie here are looked at.

        Shards of other nodes may appear late: they are waited for.
        Raises `VerificationFailed` when a shard is missing or not the one in `records`; `Fenced`, `NoRoom`, `Degraded`.
        """
        ...

    def jobs(self) -> Sequence[str]:
        """Names of the jobs that have something here, sorted."""
        ...

    def list(self, job: str) -> Sequence[DurableCheckpoint]:
        """What is there, newest (epoch, step) first. Reads manifests and sizes, not the shards' bytes."""
        ...

    def describe(self, job: str, checkpoint: CheckpointId, *, saved_as: str = "") -> DurableCheckpoint | None:
        """The same for one checkpoint; None when there is no trace of it. `saved_as`: as in `fetch`."""
        ...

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
        """Read every byte again and compare. Damage is a line in the answer, not an exception.

        Raises `VerificationFailed` for a checkpoint that another job saved."""
        ...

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
        """Bring a shard of a complete checkpoint into `sink`, each chunk verified before the next block is taken.

        Raises `VerificationFailed` (file, rank and chunk named) or `NoRoom` (it does not fit the sink). The sink's
        content counts for nothing until the call has returned.

        `saved_as`: the job name to expect in the manifests of a renamed or copied directory.
        """
        ...

    def lend(self, job: str, checkpoint: CheckpointId, rank: int) -> AbstractContextManager[LentShard]:
        """A shard of a complete checkpoint for another node, which verifies what it reads.

        Raises `VerificationFailed` where it is not here."""
        ...

    def delete(self, job: str, checkpoint: CheckpointId, *, token: Token | None = None) -> int:
        """Remove a checkpoint so that no interruption leaves a manifest of missing bytes. Returns the bytes freed
        (0 when it was not there, or another node is deleting it).

        Raises `TryAgain` while somebody fetches from it, on any node; with a `token`, `Fenced` when that is not the
        newest.

        The checkpoint's tags are removed with it. With a `token` (retention), a pinned checkpoint is kept and
        `TryAgain` is raised. This holds for a concurrent pin too, provided that `describe` shows the checkpoint
        complete and not `deleting` after `put_tag` has returned. A checkpoint saved by another job is kept likewise.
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

    def sweep(self, job: str, *, dry_run: bool = False) -> Sweep:
        """Remove what dead writers of any node and interrupted deletions left behind.

        A daemon calls it before it takes its inventory: afterwards no power cut can take away what `list` shows.
        """
        ...
