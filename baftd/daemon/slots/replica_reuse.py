"""Fill a replica buffer or a slot with the chunks that the rank's replicas on this node already hold."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Iterator, Sequence

import xxhash

from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.memory.copy_files import ChunkKey, ReplicaFiles, StoredReplica, list_chunks
from baftd.memory.memory_file import MemoryFile
from baftd.system.threads import CALLING_THREAD, ThreadBudget

__all__ = ["ReusableChunks"]

_BUFFER_BYTES = 256 << 10
"""Bytes read, hashed and written at a time, few enough to stay in the CPU cache."""
_BATCH_CHUNKS = 128
"""Chunks that are verified in place between progress reports."""


class ReusableChunks:
    """The `wanted` chunks of an incoming shard that need no transfer.

    Args:
        lengths: The lengths of all chunks of the incoming shard.
        digests: Their digests.
        overwritten: The replica that the target buffer still contains, if any.
        others: The rank's other replicas. They are only read, and may disappear at any time.
    """

    def __init__(
        self,
        lengths: Sequence[int],
        digests: bytes,
        wanted: Collection[int],
        overwritten: StoredReplica | None,
        others: Sequence[StoredReplica],
    ) -> None:
        self._chunks = list_chunks(lengths, digests)
        self._in_place = set(_stored_chunks(overwritten)) if overwritten is not None else set()
        self._others = others
        self._sources = {
            chunk: (replica.buffer, offset) for replica in others for chunk, offset in _stored_chunks(replica)
        }
        self.numbers = frozenset(
            number
            for number in wanted
            if self._chunks[number] in self._in_place or self._chunks[number][0] in self._sources
        )
        """The indices of the chunks that `fill` is expected to provide."""

    def fill(
        self,
        files: ReplicaFiles,
        fd: int,
        on_chunk: Callable[[int], None],
        *,
        start: int = 0,
        threads: ThreadBudget = CALLING_THREAD,
        pace: Callable[[int], object] | None = None,
    ) -> set[int]:
        """Verify the chunks that the target `fd` already has, and copy and verify the others.

        Return the indices of the chunks that are damaged or gone, which must be fetched. `on_chunk` is called with the
        length of each reused chunk, and may raise to cancel. The shard begins at byte `start` of the target.
        See `MemoryFile` for `threads` and `pace`. Blocks. Raises `OSError`.
        """
        file, pending = MemoryFile("a replica buffer", fd, os.fstat(fd).st_size), set(self.numbers)
        in_place = [
            (number, *self._chunks[number]) for number in sorted(pending) if self._chunks[number] in self._in_place
        ]
        for first in range(0, len(in_place), _BATCH_CHUNKS):
            batch = in_place[first : first + _BATCH_CHUNKS]
            spans = [(start + offset, length) for _, (_, length), offset in batch]
            found = file.digest_chunks(spans, pace=pace, threads=threads)
            for index, (number, (digest, length), _) in enumerate(batch):
                if found.startswith(digest, DIGEST_BYTES * index):
                    pending.remove(number)
                    on_chunk(length)
        buffer = memoryview(bytearray(_BUFFER_BYTES))
        failed = set()
        with contextlib.ExitStack() as stack:
            fds = {}
            for replica in self._others:
                with contextlib.suppress(FileNotFoundError):  # removed meanwhile, so its chunks are fetched
                    fds[replica.buffer] = stack.enter_context(files.open(replica))
            for number in sorted(pending):
                chunk, offset = self._chunks[number]
                index, source_offset = self._sources.get(chunk, (-1, 0))
                if index in fds and _copy(chunk, fds[index], source_offset, buffer, (fd, start + offset)):
                    on_chunk(chunk[1])
                else:
                    failed.add(number)
        return failed


def _stored_chunks(replica: StoredReplica) -> Iterator[tuple[ChunkKey, int]]:
    """Yield each chunk in the replica's own file with its offset."""
    return ((chunk, offset) for chunk, offset, is_stored in replica.chunks() if is_stored)


def _copy(chunk: ChunkKey, fd: int, offset: int, buffer: memoryview, copy_to: tuple[int, int]) -> bool:
    """Copy `chunk` from `offset` in `fd` to the (fd, offset) of `copy_to`. Return whether it matched its digest."""
    digest, length = chunk
    hasher = xxhash.xxh3_128()
    done = 0
    while done < length:
        count = os.preadv(fd, [buffer[: length - done]], offset + done)
        if count:
            count = os.pwrite(copy_to[0], buffer[:count], copy_to[1] + done)
        if count == 0:
            return False
        hasher.update(buffer[:count])
        done += count
    return hasher.digest() == digest
