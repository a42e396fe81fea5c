"""Reassemble the chunks of an incremental shard from its data files, and verify each against its digest."""

from __future__ import annotations

import bisect
import contextlib
import mmap
import os
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import xxhash

from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES
from baftd.storage.base.chunk_map import BLOCK_BYTES, BLOCK_DIGEST_BYTES, PATCH_ENTRY_BYTES, Extent, block_count
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.paths import PATCH_SUFFIX
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.reader import ShardRead, UncachedFile
from baftd.storage.io.writer import PAGE, share_work

__all__ = ["ChunkBuffers", "IncrementalReader"]


class ChunkBuffers:
    """One thread's page-aligned scratch memory. Pages are allocated when they are first used."""

    def __init__(self) -> None:
        self.chunk = memoryview(mmap.mmap(-1, CHUNK + 2 * PAGE, flags=mmap.MAP_PRIVATE))
        self.patch = memoryview(mmap.mmap(-1, 2 * CHUNK, flags=mmap.MAP_PRIVATE))


class IncrementalReader:
    """Reads one incremental shard. Thread-safe, and usable even after its checkpoint is deleted.

    `on_damage` is called with the data files of every chunk that is damaged or unreadable. `OSError` propagates from
    all methods.
    """

    def __init__(
        self, manifest: ShardManifest, files: dict[str, UncachedFile], on_damage: Callable[[Collection[str]], None]
    ) -> None:
        assert manifest.incremental is not None
        self.manifest = manifest
        self.chunk_map = manifest.incremental
        self.table = manifest.chunks()
        self._files = files
        self._on_damage = on_damage

    @classmethod
    @contextmanager
    def open(
        cls, ops: FileOps, directory: str, manifest: ShardManifest, on_damage: Callable[[Collection[str]], None]
    ) -> Iterator[IncrementalReader]:
        """Open the data files of `manifest` in `directory`."""
        with contextlib.ExitStack() as stack:
            files = {}
            for name, _ in manifest.files():
                fd = ops.open(f"{directory}/{name}", os.O_RDONLY)
                stack.callback(ops.close, fd)
                # Patches are small and are read in order, so they benefit from the kernel's readahead.
                files[name] = UncachedFile(ops, fd, direct=not name.endswith(PATCH_SUFFIX))
            yield cls(manifest, files, on_damage)

    def digest(self, number: int) -> bytes:
        """Return the expected digest of a chunk."""
        return self.manifest.digests[DIGEST_BYTES * number : DIGEST_BYTES * (number + 1)]

    def read_chunk(self, number: int, buffers: ChunkBuffers) -> tuple[memoryview, bool]:
        """Return a chunk's bytes, which are a view of `buffers`, and whether they match its digest."""
        stored, length = self.chunk_map.chunk(number), self.table[number][1]
        full, *patches = stored.extents
        data = self._read(full, 0, block_count(length) * BLOCK_BYTES, buffers.chunk)
        for patch in patches:
            from baftd.storage.io.blocks import apply_patch

            apply_patch(data, self._read(patch, 0, patch.blocks * PATCH_ENTRY_BYTES, buffers.patch), patch.blocks)
        is_intact = xxhash.xxh3_128_digest(data[:length]) == self.digest(number)
        if not is_intact:
            self._on_damage(stored.files)
        return data[:length], is_intact

    def read_block_digests(self, number: int, buffers: ChunkBuffers) -> bytearray | None:
        """Return the block digests of a chunk that has them, or None if they are damaged."""
        from baftd.storage.io.blocks import patch_digests

        stored, length = self.chunk_map.chunk(number), self.table[number][1]
        full, *patches = stored.extents
        digests = bytearray(self._read(full, length, block_count(length) * BLOCK_DIGEST_BYTES, buffers.patch))
        for patch in patches:
            head = self._read(patch, 0, patch.blocks * (PATCH_ENTRY_BYTES - BLOCK_BYTES), buffers.patch)
            patch_digests(digests, head, patch.blocks)
        if xxhash.xxh3_64_intdigest(digests) != stored.checksum:
            self._on_damage(stored.files)
            return None
        return digests

    def read_at(self, offset: int, length: int) -> memoryview:
        """Return up to `length` bytes at `offset`, stopping at the end of a chunk. The caller verifies them."""
        number = bisect.bisect_right(self.table, offset, key=lambda chunk: chunk[0]) - 1
        data, _ = self.read_chunk(number, ChunkBuffers())
        return data[offset - self.table[number][0] :][:length]

    def read(self, read: ShardRead, threads: int) -> None:
        """Carry out `read`, one chunk at a time."""

        def work(numbers: Iterator[int]) -> None:
            buffers = ChunkBuffers()
            for number in numbers:
                read.admit(number, number)
                data, is_intact = self.read_chunk(number, buffers)
                read.deliver(number, number, data, damaged=() if is_intact else (number,))

        share_work([number for first, last in read.runs for number in range(first, last + 1)], threads, work)

    def _read(self, extent: Extent, start: int, length: int, buffer: memoryview) -> memoryview:
        """Read `length` bytes at `start` of an extent. Bytes past the end of the file are zeros."""
        offset = extent.offset + start
        misalignment = offset % PAGE
        end = misalignment + length
        try:
            got = self._files[extent.file].fill(buffer[: end + -end % PAGE], offset - misalignment)
        except OSError:
            self._on_damage([extent.file])
            raise
        if got < end:
            buffer[got:end] = bytes(end - got)
        return buffer[misalignment:end]
