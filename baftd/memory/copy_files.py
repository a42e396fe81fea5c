"""Peer replicas and parity of other nodes' shards, stored as files next to a job's slots.

Each rank has two buffers: one holds the newest complete replica while the other receives the next. A buffer contains a
serialized shard without the slot header. It is sparse: chunks that this node's own slots also contain are holes. A
separate metadata file describes the buffer. It is written last and removed first. Parity has two buffers per job.

    rank-00003.copy-0           the stored chunks of the shard
    rank-00003.copy-0.facts     metadata in MessagePack: the fields of `StoredReplica`
    parity-0                    the parity bytes
    parity-0.facts              metadata in MessagePack: the group, and each shard's chunk lengths and digests
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any, TypeVar

import msgpack

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.memory.arena import JobArena

__all__ = ["BufferFile", "ChunkKey", "ReplicaFiles", "StoredReplica", "consecutive_runs", "list_chunks", "open_sized"]

T = TypeVar("T")

ChunkKey = tuple[bytes, int]
"""A chunk's digest and length."""


def list_chunks(lengths: Sequence[int], digests: bytes) -> list[tuple[ChunkKey, int]]:
    """Return each chunk of a shard with its offset."""
    return [
        ((digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)], length), offset)
        for number, (length, offset) in enumerate(zip(lengths, accumulate(lengths, initial=0), strict=False))
    ]


@dataclass(frozen=True)
class StoredReplica:
    """A verified peer replica of a shard.

    Attributes:
        lengths: The lengths of all chunks.
        stored_runs: Half-open ranges of the chunk indices that are stored in the replica's file.
        backing_ranks: The local ranks whose slots contain the other chunks, at the same step.
    """

    shard: ShardMetadata
    lengths: tuple[int, ...]
    stored_runs: tuple[tuple[int, int], ...]
    buffer: int
    backing_ranks: tuple[int, ...] = ()

    def chunks(self) -> Iterator[tuple[ChunkKey, int, bool]]:
        """Yield each chunk with its offset, and whether it is stored in the replica's own file."""
        stored = {number for first, end in self.stored_runs for number in range(first, end)}
        for number, (chunk, offset) in enumerate(list_chunks(self.lengths, self.shard.digests)):
            yield chunk, offset, number in stored


class BufferFile:
    """A buffer and the metadata file that marks it as complete. All methods block briefly and may raise `OSError`."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._metadata = f"{path}.facts"

    def load(self, parse: Callable[[Any], T], length: Callable[[T], int]) -> T | None:
        """Return the parsed metadata. Remove the buffer if that is missing or invalid, or the buffer is too short."""
        with contextlib.suppress(FileNotFoundError, FormatError, ValueError, TypeError, msgpack.UnpackException):
            with open(self._metadata, "rb") as file:
                found = parse(msgpack.unpackb(file.read()))
            if os.lstat(self.path).st_size >= length(found):
                return found
        self.remove()
        return None

    def invalidate(self) -> None:
        """Remove the metadata, before the buffer is overwritten."""
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._metadata)

    def begin(self, length: int, *, reuse: bool = False) -> int:
        """Invalidate the buffer and return a descriptor for writing `length` bytes to it.

        Pass `reuse` to overwrite the existing memory. This requires that the buffer has no readers and that the same
        chunks will be stored. Otherwise, current readers keep the old file.
        """
        self.invalidate()
        if not reuse:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.path)
        return open_sized(self.path, os.O_CREAT | os.O_NOFOLLOW | (0 if reuse else os.O_EXCL), length)

    def publish(self, record: object) -> None:
        """Atomically write the metadata, once the buffer has been fully written."""
        temporary = f"{self._metadata}.new"
        with open(open_sized(temporary, os.O_CREAT | os.O_NOFOLLOW, 0), "wb") as file:
            file.write(msgpack.packb(record))
        os.rename(temporary, self._metadata)

    @contextlib.contextmanager
    def open(self) -> Iterator[int]:
        """Yield a descriptor for reading."""
        fd = os.open(self.path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            yield fd
        finally:
            os.close(fd)

    def remove(self) -> None:
        """Delete the buffer and its metadata."""
        self.invalidate()
        with contextlib.suppress(FileNotFoundError):
            freeing.unlink(self.path)


class ReplicaFiles:
    """The peer replicas of one job on this node. All methods block briefly and may raise `OSError`."""

    def __init__(self, arena: JobArena) -> None:
        self._arena = arena

    def buffer(self, rank: int, buffer: int) -> BufferFile:
        """Return one of a rank's buffers."""
        return BufferFile(self._arena.replica_path(rank, buffer))

    def load(self) -> list[StoredReplica]:
        """Return the stored replicas, ordered by rank and buffer, and remove incomplete ones."""
        return [replica for rank, buffer in self._arena.replicas() if (replica := self._load(rank, buffer))]

    def _load(self, rank: int, buffer: int) -> StoredReplica | None:
        def parse(fields: Any) -> StoredReplica:
            record, lengths, stored_runs, ranks = fields
            shard = ShardMetadata.from_record(record)
            if shard.rank != rank or sum(lengths) != shard.image_length:
                raise FormatError("the metadata does not match the replica file.")
            runs = tuple((int(first), int(end)) for first, end in stored_runs)
            return StoredReplica(shard, tuple(map(int, lengths)), runs, buffer, tuple(map(int, ranks)))

        return self.buffer(rank, buffer).load(parse, lambda replica: replica.shard.image_length)

    def finish(self, replica: StoredReplica) -> None:
        """Publish a replica that has been fully written and verified."""
        record = [replica.shard.to_record(), replica.lengths, replica.stored_runs, replica.backing_ranks]
        self.buffer(replica.shard.rank, replica.buffer).publish(record)

    def open(self, replica: StoredReplica) -> contextlib.AbstractContextManager[int]:
        """Open a replica for reading."""
        return self.buffer(replica.shard.rank, replica.buffer).open()


def open_sized(path: str, flags: int, length: int) -> int:
    """Open a buffer for reading and writing, set its length and return the descriptor. Raise `OSError` on failure."""
    fd = os.open(path, flags | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        os.ftruncate(fd, length)
    except BaseException:
        os.close(fd)
        raise
    return fd


def consecutive_runs(numbers: Sequence[int]) -> tuple[tuple[int, int], ...]:
    """Group ascending numbers into half-open ranges of consecutive values."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number:
            runs[-1] = (runs[-1][0], number + 1)
        else:
            runs.append((number, number + 1))
    return tuple(runs)
