"""Write the parts of a shard that differ from a base shard, after Check-N-Run (Eisenman et al., NSDI 2022).

A chunk whose digest the base has is not even read from the slot. Any other chunk is read, verified, and compared with
the base's chunk through block digests. It becomes a patch, or a full copy if that would exceed the limits below. Full
copies and patches go to separate files, because a dense tensor's copy is obsolete after one write, whereas patches are
needed until their chunk is rewritten.
"""

from __future__ import annotations

import contextlib
import errno
import os
from collections import Counter
from collections.abc import Callable, Collection

import xxhash

from baftd.checkpoint.serialization.shard import DIGEST_BYTES
from baftd.storage.base.chunk_map import (
    BLOCK_BYTES,
    MIN_PATCHED_BYTES,
    PATCH_ENTRY_BYTES,
    ChunkMap,
    ChunkMapBuilder,
    Extent,
    StoredChunk,
    block_count,
)
from baftd.storage.base.interface import ShardWrite
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.incremental_reader import ChunkBuffers, IncrementalReader
from baftd.storage.io.writer import TransferControl, check_slot_chunk, read_slot, run_niced

__all__ = ["BaseUnusable", "DataFile", "IncrementalWriter"]

MAX_PATCHES = 20
"""Patches per chunk. With 1% of the rows changed, the periodic full copy then adds 5% to the average write."""
MAX_PATCH_FRACTION = 0.5
"""The size of all patches of a chunk, relative to the chunk. It bounds the bytes that a restore reads."""
MAX_EXTENTS = 1 << 21
"""Extents per shard, which keeps the manifest of a huge shard within its size limit."""
MAX_SHARED_FILES = 48
"""Data files that a shard takes over from its base."""
MAX_SHARED_FACTOR = 2
"""The size of those files, relative to the shard. It bounds the obsolete bytes that a checkpoint keeps alive."""
SCRUB_PERIOD = 16
"""Every chunk that stays in use is read back and verified at least once in this many writes."""
SCRUB_BYTES = 64 << 20
"""Bytes that a write may always read back, so smaller shards are checked more often."""
WRITEBACK_BYTES = 8 << 20


class BaseUnusable(Exception):
    """The base shard is damaged or gone, so the shard must be written without it."""


class DataFile:
    """A new data file named `name`, which is created at the temporary `path` by the first `append`."""

    def __init__(self, ops: FileOps, name: str, path: str) -> None:
        self.name = name
        self.path = path
        self.size = 0
        self._ops = ops
        self._fd: int | None = None
        self._flushing = self._flushed = 0

    def append(self, *parts: bytes | memoryview) -> int:
        """Append `parts` and return the offset of the first. Only a few megabytes stay in the page cache."""
        if self._fd is None:
            self._fd = self._ops.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        start = self.size
        for part in parts:
            view = memoryview(part)
            while view:
                count = self._ops.pwrite(self._fd, view, self.size)
                if count == 0:
                    raise OSError(errno.EIO, "the file system accepted no bytes")
                self.size += count
                view = view[count:]
        if self.size - self._flushing >= WRITEBACK_BYTES:
            self._ops.start_writeback(self._fd, self._flushing, self.size - self._flushing)
            if self._flushing > self._flushed:
                self._ops.finish_writeback(self._fd, self._flushed, self._flushing - self._flushed)
            self._flushed, self._flushing = self._flushing, self.size
        return start

    def sync(self) -> None:
        """Flush the file to the device, if it exists."""
        if self._fd is not None:
            self._ops.fsync(self._fd)
            self._ops.finish_writeback(self._fd, 0, self.size)

    def close(self) -> None:
        """Close the file, if it exists."""
        fd, self._fd = self._fd, None
        if fd is not None:
            self._ops.close(fd)


class IncrementalWriter:
    """Writes one shard to the files `copies` and `patches`, reusing what it can of `base`.

    Args:
        pace: As in `IncrementalOptions`.
        excluded: Data files of the base that must not be reused.
    """

    def __init__(
        self,
        shard: ShardWrite,
        copies: DataFile,
        patches: DataFile,
        *,
        base: IncrementalReader | None,
        excluded: Collection[str],
        bounds: TransferControl,
        pace: Callable[[int], None],
        label: str,
    ) -> None:
        self._shard = shard
        self._copies = copies
        self._patches = patches
        self._base = base
        self._bounds = bounds
        self._pace = pace
        self._label = label
        self._buffers = ChunkBuffers()
        self._max_patches = min(MAX_PATCHES, MAX_EXTENTS // len(shard.chunks) - 1)
        self._scrub_period = min(SCRUB_PERIOD, -(-shard.length // SCRUB_BYTES))
        self._reusable: set[int] = set()
        """The base's chunks whose files are kept."""
        self._by_digest: dict[bytes, int] = {}
        if base is not None:
            kept = _choose_files(base, excluded, MAX_SHARED_FACTOR * shard.length)
            self._reusable = {n for n in range(len(base.table)) if base.chunk_map.chunk(n).files <= kept}
            self._by_digest = {base.digest(number): number for number in self._reusable}

    def write(self) -> ChunkMap:
        """Write, sync and close the new files, and return the shard's chunk map.

        Raises `BaseUnusable`, and `VerificationFailed` if a chunk in the slot does not match its digest. `OSError` and
        errors from `TransferControl.admit` propagate. The caller removes the files after an error.
        """
        builder = ChunkMapBuilder()

        def work(stop: object) -> None:
            for number, (offset, length) in enumerate(self._shard.chunks):
                builder.add(self._store_chunk(number))
                if self._bounds.progress is not None:
                    self._bounds.progress(offset + length)

        with contextlib.closing(self._copies), contextlib.closing(self._patches):
            run_niced(1, work)
            self._copies.sync()
            self._patches.sync()
        sizes = {file.name: file.size for file in (self._copies, self._patches)}
        if self._base is None:
            return builder.build(0, sizes)
        return builder.build(self._base.chunk_map.sequence + 1, {**dict(self._base.chunk_map.files), **sizes})

    def _store_chunk(self, number: int) -> StoredChunk:
        base, length = self._base, self._shard.chunks[number][1]
        digest = self._shard.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]
        if base is not None and digest in self._by_digest:
            # Prefer the same position: equal chunks, such as zeros, must not all depend on one copy.
            same = number if number in self._reusable and base.digest(number) == digest else self._by_digest[digest]
            self._scrub(base, same)
            return base.chunk_map.chunk(same)
        data = self._read_slot(number)
        digests = b""
        if length >= MIN_PATCHED_BYTES:
            from baftd.storage.io.blocks import block_digests

            digests = block_digests(data)
        checksum = xxhash.xxh3_64_intdigest(digests)
        if base is not None and digests and number in self._reusable and base.table[number][1] == length:
            patch = self._make_patch(base, number, data, digests)
            if patch:
                extent = Extent(self._patches.name, self._append(self._patches, patch), len(patch) // PATCH_ENTRY_BYTES)
                self._skip(length - len(patch))
                self._scrub(base, number)
                return StoredChunk(checksum, (*base.chunk_map.chunk(number).extents, extent))
        return StoredChunk(checksum, (Extent(self._copies.name, self._append(self._copies, data[:length], digests)),))

    def _make_patch(self, base: IncrementalReader, number: int, data: memoryview, digests: bytes) -> bytes:
        """Return the patch from the base's chunk to `data`, or b"" if the chunk needs a full copy."""
        from baftd.storage.io.blocks import make_patch

        _, *patches = base.chunk_map.chunk(number).extents
        if len(patches) >= self._max_patches:
            return b""
        try:
            old_digests = base.read_block_digests(number, self._buffers)
        except OSError as error:
            raise BaseUnusable(f"cannot be read: {error.strerror}") from error
        if old_digests is None:
            raise BaseUnusable(f"is damaged: the block digests of chunk {number} do not match their checksum")
        used = PATCH_ENTRY_BYTES * sum(patch.blocks for patch in patches)
        return make_patch(data, old_digests, digests, int(MAX_PATCH_FRACTION * len(data)) - used)

    def _scrub(self, base: IncrementalReader, number: int) -> None:
        """Verify a chunk of the base if it is its turn. Overwrites the chunk buffer."""
        if (number + base.chunk_map.sequence) % self._scrub_period:
            return
        self._skip(base.table[number][1])
        try:
            _, is_intact = base.read_chunk(number, self._buffers)
        except OSError as error:
            raise BaseUnusable(f"cannot be read: {error.strerror}") from error
        if not is_intact:
            raise BaseUnusable(f"is damaged: chunk {number} does not match its digest")

    def _read_slot(self, number: int) -> memoryview:
        """Read and verify a chunk, and return it padded with zeros to whole blocks."""
        shard = self._shard
        offset, length = shard.chunks[number]
        data = self._buffers.chunk[: block_count(length) * BLOCK_BYTES]
        read_slot(shard, self._label, data[:length], offset)
        hasher = shard.hasher(offset, length)
        hasher.update(data[:length])
        check_slot_chunk(shard, self._label, number, hasher.digest())
        data[length:] = bytes(len(data) - length)
        return data

    def _skip(self, nbytes: int) -> None:
        """Account for bytes that are read but not written."""
        self._pace(nbytes)
        self._bounds.admit(0, f"writing {self._label}")

    def _append(self, file: DataFile, *parts: bytes | memoryview) -> int:
        self._bounds.admit(sum(map(len, parts)), f"writing {self._label}")
        return file.append(*parts)


def _choose_files(base: IncrementalReader, excluded: Collection[str], max_bytes: int) -> set[str]:
    """Return the base's data files to keep. Over a limit, drop those whose chunks are the cheapest to rewrite."""
    sizes = dict(base.chunk_map.files)
    cost: Counter[str] = Counter()
    for number, (_, length) in enumerate(base.table):
        for name in base.chunk_map.chunk(number).files:
            cost[name] += length
    kept = [name for name, _ in cost.most_common() if name not in excluded][:MAX_SHARED_FILES]
    kept.sort(key=lambda name: sizes[name] / cost[name])
    while sum(sizes[name] for name in kept) > max_bytes:
        kept.pop()
    return set(kept)
