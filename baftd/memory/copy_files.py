"""Peer replicas of other nodes' shards, stored as files next to a job's slots.

Each rank has two buffers: one holds the newest complete replica while the other receives the next. A buffer contains a
serialized shard without the slot header. It is sparse: chunks that this node's own slots also contain are holes. A
separate metadata file describes the buffer. It is written last and removed first.

    rank-00003.copy-0           the stored chunks of the shard
    rank-00003.copy-0.facts     metadata in MessagePack: the fields of `StoredReplica`
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from dataclasses import dataclass

import msgpack

from baftd.checkpoint.model.metadata import ShardMetadata
from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.memory.arena import JobArena

__all__ = ["ReplicaFiles", "StoredReplica", "consecutive_runs", "open_sized", "publish_metadata"]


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


class ReplicaFiles:
    """The peer replicas of one job on this node.

    All methods block briefly. Calls to `begin` and `finish` for the same buffer must not overlap.
    """

    def __init__(self, arena: JobArena) -> None:
        self._arena = arena

    def load(self) -> list[StoredReplica]:
        """Return the stored replicas, ordered by rank and buffer, and remove incomplete ones. Raise `OSError`."""
        found: list[StoredReplica] = []
        for rank, buffer in self._arena.replicas():
            try:
                found.append(self._read(rank, buffer))
            except (FileNotFoundError, FormatError):
                self.remove(rank, buffer)
        return found

    def _read(self, rank: int, buffer: int) -> StoredReplica:
        with open(self._metadata_path(rank, buffer), "rb") as file:
            data = file.read()
        try:
            record, lengths, stored_runs, ranks = msgpack.unpackb(data)
            shard = ShardMetadata.from_record(record)
            runs = tuple((int(first), int(end)) for first, end in stored_runs)
            replica = StoredReplica(shard, tuple(map(int, lengths)), runs, buffer, tuple(map(int, ranks)))
        except (ValueError, TypeError, msgpack.UnpackException) as error:
            raise FormatError(f"{self._metadata_path(rank, buffer)}: invalid replica metadata: {error!r}") from error
        size = os.stat(self._arena.replica_path(rank, buffer), follow_symlinks=False).st_size
        if shard.rank != rank or size < sum(replica.lengths) or sum(replica.lengths) != shard.image_length:
            raise FormatError(f"{self._metadata_path(rank, buffer)}: the metadata does not match the replica file.")
        return replica

    def begin(self, rank: int, buffer: int, length: int, *, reuse: bool) -> int:
        """Invalidate a buffer and return a descriptor for writing `length` bytes to it. Raise `OSError` on failure.

        Pass `reuse` to overwrite the existing memory. This requires that the buffer has no readers and that the same
        chunks will be stored.
        """
        path = self._arena.replica_path(rank, buffer)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(self._metadata_path(rank, buffer))
        if not reuse:  # current readers keep the old file
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)
        return open_sized(path, os.O_CREAT | os.O_NOFOLLOW, length)

    def finish(self, replica: StoredReplica) -> None:
        """Publish a replica that has been fully written and verified. Raise `OSError` on failure."""
        record = [replica.shard.to_record(), replica.lengths, replica.stored_runs, replica.backing_ranks]
        publish_metadata(self._metadata_path(replica.shard.rank, replica.buffer), record)

    def open(self, replica: StoredReplica) -> int:
        """Open a replica for reading and return the descriptor. Raise `OSError` on failure."""
        path = self._arena.replica_path(replica.shard.rank, replica.buffer)
        return os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)

    def remove(self, rank: int, buffer: int) -> None:
        """Delete a buffer and its metadata."""
        for path in (self._metadata_path(rank, buffer), self._arena.replica_path(rank, buffer)):
            with contextlib.suppress(FileNotFoundError):
                freeing.unlink(path)

    def _metadata_path(self, rank: int, buffer: int) -> str:
        return f"{self._arena.replica_path(rank, buffer)}.facts"


def open_sized(path: str, flags: int, length: int) -> int:
    """Open a buffer for reading and writing, set its length and return the descriptor. Raise `OSError` on failure."""
    fd = os.open(path, flags | os.O_RDWR | os.O_CLOEXEC, 0o600)
    try:
        os.ftruncate(fd, length)
    except BaseException:
        os.close(fd)
        raise
    return fd


def publish_metadata(path: str, record: object) -> None:
    """Atomically write the metadata file that marks a buffer as complete. Raise `OSError` on failure."""
    fd = os.open(f"{path}.new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    with open(fd, "wb") as file:
        file.write(msgpack.packb(record))
    os.rename(f"{path}.new", path)


def consecutive_runs(numbers: Sequence[int]) -> tuple[tuple[int, int], ...]:
    """Group ascending numbers into half-open ranges of consecutive values."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number:
            runs[-1] = (runs[-1][0], number + 1)
        else:
            runs.append((number, number + 1))
    return tuple(runs)
