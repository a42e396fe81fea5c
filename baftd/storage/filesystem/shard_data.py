"""Read the bytes of a stored shard, whether it is one safetensors file or incremental."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from baftd.checkpoint.serialization.header import header_length
from baftd.errors import VerificationFailed
from baftd.storage.base.interface import OpenShard, ShardRecord
from baftd.storage.base.inventory import MANIFEST_LIMIT
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import damage_marker_name, rank_of_manifest
from baftd.storage.io.atomic_file import read_small
from baftd.storage.io.file_ops import FileOps
from baftd.storage.io.incremental_reader import ChunkBuffers, IncrementalReader
from baftd.storage.io.reader import THREADS, ShardRead, read_file

__all__ = ["ShardData", "stored_shards"]


@dataclass(frozen=True)
class ShardData:
    """The data of the shard that `manifest` describes in `directory`. `OSError` propagates unless noted."""

    ops: FileOps
    directory: str
    manifest: ShardManifest

    @property
    def path(self) -> str:
        """The file that represents the shard in messages."""
        return f"{self.directory}/{self.manifest.file_name}"

    @property
    def label(self) -> str:
        """The shard's name in errors."""
        return f"rank {self.manifest.rank}: {self.path}"

    def read(self, read: ShardRead, threads: int = THREADS) -> None:
        """Carry out a verified read of the shard."""
        if self.manifest.incremental is not None:
            with self.open_incremental() as reader:
                reader.read(read, threads)
            return
        fd = self.ops.open(self.path, os.O_RDONLY)
        try:
            read_file(self.ops, fd, read, threads)
        finally:
            self.ops.close(fd)

    @contextmanager
    def open(self, record: ShardRecord) -> Iterator[OpenShard]:
        """Open the shard for unverified random access."""
        lengths, digests = tuple(length for _, length in self.manifest.chunks()), self.manifest.digests
        if self.manifest.incremental is not None:
            with self.open_incremental() as reader:
                yield OpenShard(record, reader.read_at, lengths, digests)
            return
        fd = self.ops.open(self.path, os.O_RDONLY)
        try:
            yield OpenShard(record, fd, lengths, digests)
        finally:
            self.ops.close(fd)

    def read_header(self) -> bytes:
        """Return the shard's safetensors header, unverified. Raise `FormatError` if its length is invalid."""
        with self.open(self.manifest.record(self.path, b"")) as shard:
            return self._read_start(shard, header_length(self._read_start(shard, 8)))

    def read_into(self, shard: OpenShard, buffer: memoryview, offset: int) -> None:
        """Fill `buffer` from `offset` of the open shard, unverified. Translates `OSError`."""
        with translating_os_errors(f"reading the shard of rank {self.manifest.rank}", self.path):
            if self._fill(shard, buffer, offset) < len(buffer):
                raise VerificationFailed(f"{self.label} is truncated.")

    def _read_start(self, shard: OpenShard, length: int) -> bytes:
        buffer = memoryview(bytearray(min(length, self.manifest.nbytes)))
        return bytes(buffer[: self._fill(shard, buffer, 0)])

    def _fill(self, shard: OpenShard, buffer: memoryview, offset: int) -> int:
        done = 0
        while done < len(buffer):
            if isinstance(shard.source, int):
                count = self.ops.pread_into(shard.source, buffer[done:], offset + done)
            else:
                piece = shard.source(offset + done, len(buffer) - done)
                count = len(piece)
                buffer[done : done + count] = piece
            if not count:
                break
            done += count
        return done

    def open_incremental(self) -> AbstractContextManager[IncrementalReader]:
        """Open an incremental shard. Damage that the reader finds is recorded, so that later writes avoid the files."""
        marked: set[str] = set()

        def on_damage(names: Collection[str]) -> None:
            if not marked.issuperset(names):
                marked.update(names)
                self._mark_damaged(names)

        return IncrementalReader.open(self.ops, self.directory, self.manifest, on_damage)

    def shares_damage(self, other: ShardData, bad: Iterable[int]) -> bool:
        """Return whether this shard is damaged in extents that it shares with the `bad` chunks of `other`."""
        own, theirs = self.manifest.incremental, other.manifest.incremental
        if own is None or theirs is None:
            return False
        suspect = {extent for number in bad for extent in theirs.chunk(number).extents}
        numbers = [n for n in range(len(own.chunks)) if not suspect.isdisjoint(own.chunk(n).extents)]
        buffers = ChunkBuffers()
        with self.open_incremental() as reader:
            return any(not reader.read_chunk(number, buffers)[1] for number in numbers)

    def _mark_damaged(self, names: Iterable[str]) -> None:
        job_path = os.path.dirname(self.directory)
        # The directory may be read-only or full. The reader reports the damage, and a writer's scrub finds it again.
        with contextlib.suppress(OSError):
            for name in names:
                self.ops.close(self.ops.open(f"{job_path}/{damage_marker_name(name)}", os.O_WRONLY | os.O_CREAT))
            self.ops.fsync_directory(job_path)


def stored_shards(ops: FileOps, directory: str) -> Iterator[ShardData]:
    """Yield the shards in a checkpoint directory of any job, by rank. Raises `FormatError` and `OSError`."""
    for name in sorted(name for name in ops.listdir(directory) if rank_of_manifest(name) is not None):
        path = f"{directory}/{name}"
        yield ShardData(ops, directory, ShardManifest.decode(read_small(ops, path, MANIFEST_LIMIT), path))
