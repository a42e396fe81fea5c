"""Open and verify the shard files that an export reads.

All shards are verified before the export. Shards in slots, which can change, are verified again afterwards.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import xxhash

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization import state_tree
from baftd.checkpoint.serialization.header import ShardHeader, header_length, parse_shard_header
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, TensorPlacement, root_digest
from baftd.convert.consolidate import Consolidator
from baftd.convert.open_files import MAX_OPEN, OpenFiles
from baftd.errors import Degraded, FormatError, TryAgain, UsageError, VerificationFailed
from baftd.storage.base.interface import ShardReader, Tier
from baftd.storage.base.os_errors import translating_os_errors
from baftd.storage.base.paths import WriterIdentity
from baftd.storage.filesystem.leases import ReadLease
from baftd.storage.io.atomic_dir import NewDirectory, new_directory, resolve_target
from baftd.storage.io.file_ops import FileOps, OsFiles

__all__ = [
    "ExportContext",
    "Progress",
    "ProgressCounter",
    "ShardFile",
    "ShardLocation",
    "durable_shards",
    "open_export",
    "read_at",
]

Progress = Callable[[int, int], None]
"""Called with (bytes done, total bytes)."""
_ReadInto = Callable[[memoryview, int], None]
"""Fills a buffer from an offset of a shard."""


@dataclass(frozen=True)
class ShardLocation:
    """The location of a rank's serialized shard: a shard file (offset 0) or a slot (offset 4096)."""

    rank: int
    path: str
    offset: int
    length: int
    root_digest: bytes
    mutable: bool = True
    """Whether the file can be overwritten during the export, as a slot can. It is then verified again at the end."""
    open_reader: Callable[[], AbstractContextManager[ShardReader]] | None = None
    """Opens a shard that is not one local file."""


def durable_shards(tier: Tier, job: str, checkpoint: CheckpointId) -> list[ShardLocation]:
    """Return the shard locations of a durable checkpoint.

    Raises `UsageError` if it does not exist or has shards on other nodes, `VerificationFailed` if it is incomplete or
    damaged, and `Degraded` if it is unavailable.
    """
    found = tier.describe(job, checkpoint)
    if found is None:
        raise UsageError(f"job {job} has no durable checkpoint {checkpoint}", hint=f"See `baftd list --job {job}`.")
    if found.state != "complete":
        error = Degraded if found.state == "unavailable" else VerificationFailed
        raise error(f"{found.path} is {found.state}: {found.reason}")
    if found.elsewhere:
        rank, node = found.elsewhere[0]
        raise UsageError(
            f"{found.path} has {len(found.parts)} of {found.world} shards: the shard of rank {rank} is stored on "
            f"node {node}.",
            hint="Copy this checkpoint's directories from all nodes into one.",
        )
    return [
        ShardLocation(part.rank, part.path, 0, part.nbytes, part.root_digest, mutable=False) for part in found.parts
    ]


def read_at(fd: int, where: ShardLocation, buffer: memoryview, offset: int) -> None:
    """Fill `buffer` from `offset` of the shard in `fd`. Raise `VerificationFailed` if the file is truncated."""
    done = 0
    while done < len(buffer):
        got = os.preadv(fd, [buffer[done:]], where.offset + offset + done)
        if got == 0:
            raise VerificationFailed(
                f"rank {where.rank}: {where.path} is truncated: expected {where.length} bytes, got {offset + done}."
            )
        done += got


class ShardFile:
    """An open serialized shard."""

    def __init__(self, where: ShardLocation, read_into: _ReadInto) -> None:
        self.where = where
        self.read_into = read_into
        first = self.read(0, 8)
        self.image: ShardHeader = parse_shard_header(self.read(0, header_length(bytes(first))))
        if self.image.length != where.length:
            raise FormatError(f"{self}: shard size mismatch: expected {where.length} bytes, got {self.image.length}.")
        self._digests = b""

    def __str__(self) -> str:
        return f"rank {self.where.rank}: {self.where.path}"

    def read(self, offset: int, length: int) -> bytearray:
        """Read `length` bytes at `offset` of the shard."""
        buffer = bytearray(length)
        self.read_into(memoryview(buffer), offset)
        return buffer

    def aux_state(self) -> Any:
        """Read and decode the auxiliary state."""
        return state_tree.decode(self.read(self.image.aux_offset, self.image.aux_length))

    def verify(self, count: ProgressCounter) -> None:
        """Hash all chunks and check the root digest."""
        buffer = memoryview(bytearray(min(CHUNK, self.where.length)))
        digests = bytearray()
        for offset, length in replace(self.image).all_chunks():  # The copy keeps the table from being cached.
            self.read_into(buffer[:length], offset)
            digests += xxhash.xxh3_128_digest(buffer[:length])
            count.add(length)
        if root_digest(bytes(digests), self.where.length) != self.where.root_digest:
            raise VerificationFailed(
                f"{self} does not match its digest.",
                hint="Export another step. For a durable checkpoint, `baftd verify` locates the damage.",
            )
        self._digests = bytes(digests)

    def digests_of(self, placement: TensorPlacement) -> bytes:
        """Return the concatenated chunk digests of a tensor, as computed by `verify`."""
        start = placement.first_chunk * DIGEST_BYTES
        return self._digests[start : start + placement.chunk_count * DIGEST_BYTES]


@dataclass
class ProgressCounter:
    """Counts processed bytes and reports them to a callback."""

    progress: Progress | None
    total: int
    done: int = 0

    def add(self, nbytes: int) -> None:
        """Count `nbytes` more bytes as done."""
        self.done += nbytes
        self.total = max(self.total, self.done)
        if self.progress is not None:
            self.progress(self.done, self.total)


@dataclass(frozen=True)
class ExportContext:
    """An export in progress: the verified shards by rank, the output directory, progress and the consolidator."""

    shards: list[ShardFile]
    directory: NewDirectory
    count: ProgressCounter
    consolidator: Consolidator


@contextmanager
def open_export(
    images: Sequence[ShardLocation],
    out_dir: str | Path,
    *,
    progress: Progress | None = None,
    file_ops: FileOps | None = None,
) -> Iterator[ExportContext]:
    """Verify the shards of one checkpoint and yield an export whose directory is renamed to `out_dir` on success.

    On error, `out_dir` is left unchanged.

    Args:
        out_dir: A new or empty directory. A symlink to an empty directory is followed and kept.
        progress: Receives the bytes verified and written.

    Raises:
        VerificationFailed: A shard is damaged, or a slot changed during the export.
        UsageError: `out_dir` is in use, or the shards do not form one checkpoint.
        NoRoom: The file system is full.
        Degraded: Another I/O error occurred.
    """
    ops = file_ops if file_ops is not None else OsFiles()
    out_path = os.path.abspath(out_dir)
    with translating_os_errors(f"exporting to {out_path}", out_path, export=True):
        target = resolve_target(ops, out_path)
        with _open_shards(images) as files:
            count = ProgressCounter(progress, sum(file.where.length for file in files))
            for file in files:
                file.verify(count)
            consolidator = Consolidator(
                {file.where.rank: file.image for file in files}, lambda rank, one: files[rank].digests_of(one)
            )
            with new_directory(ops, target) as directory:
                yield ExportContext(files, directory, count, consolidator)
                for file in files:
                    if file.where.mutable:
                        file.verify(count)


class _ShardPool:
    """Reads any number of shards with a bounded number of descriptors, which `stack` closes."""

    def __init__(self, shards: Sequence[ShardLocation], stack: ExitStack) -> None:
        self._modified_at: dict[str, int] = {}
        local = [shard for shard in shards if "://" not in shard.path]
        if not local:
            limit = len(shards)  # Objects share their connections.
        elif any(shard.open_reader for shard in local):
            limit = 1  # An incremental shard has many files.
        else:
            limit = MAX_OPEN
        self._files = stack.enter_context(closing(OpenFiles(self._open, limit)))
        self._leases = []
        if len(shards) > limit:  # An open file survives retention, but a closed one needs a lease.
            writer = WriterIdentity.for_node(os.uname().nodename)
            for directory in {os.path.dirname(shard.path) for shard in local if not shard.mutable}:
                self._leases.append(stack.enter_context(ReadLease(OsFiles(), writer, directory, time.monotonic)))

    def read_into(self, where: ShardLocation, buffer: memoryview, offset: int) -> None:
        for lease in self._leases:
            lease.renew()
        self._files.get(where)(buffer, offset)

    @contextmanager
    def _open(self, where: ShardLocation) -> Iterator[_ReadInto]:
        if where.open_reader is not None:
            with where.open_reader() as reader:
                if reader.record.root_digest != where.root_digest:
                    raise _gone_error(where)
                yield reader.read_into
            return
        try:
            fd = os.open(where.path, os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError as error:
            if where.path in self._modified_at:
                raise _gone_error(where) from error
            raise
        try:
            modified_at = os.fstat(fd).st_mtime_ns
            if self._modified_at.setdefault(where.path, modified_at) != modified_at and not where.mutable:
                raise _gone_error(where)
            yield partial(read_at, fd, where)
        finally:
            os.close(fd)


def _gone_error(where: ShardLocation) -> TryAgain:
    return TryAgain(
        f"{where.path} was deleted or replaced while it was being exported.",
        hint="Export a newer step, or protect one from retention with `baftd pin`.",
    )


@contextmanager
def _open_shards(images: Sequence[ShardLocation]) -> Iterator[list[ShardFile]]:
    with ExitStack() as stack:
        pool = _ShardPool(images, stack)
        files = []
        tables: dict[object, Any] = {}  # Replicas have equal tables of tensors, of which one is kept.
        for where in sorted(images, key=lambda image: image.rank):
            file = ShardFile(where, partial(pool.read_into, where))
            placements, held = (tables.setdefault(table, table) for table in (file.image.placements, file.image.held))
            file.image = replace(file.image, placements=placements, held=held)
            files.append(file)
        _check_same_checkpoint(files)
        yield files


def _check_same_checkpoint(sources: Sequence[ShardFile]) -> None:
    if not sources:
        raise UsageError("there are no shards to export")
    first = sources[0].image
    identity = (first.job, first.token, first.step, first.world)
    for number, source in enumerate(sources):
        image = source.image
        if (image.job, image.token, image.step, image.world) != identity:
            raise UsageError(f"{source} and {sources[0]} belong to different checkpoints")
        if (image.rank, source.where.rank) != (number, number):
            raise UsageError(f"{source}: expected the shard of rank {number} of {first.world}, got rank {image.rank}")
    if len(sources) != first.world:
        raise UsageError(f"expected shards of {first.world} ranks, got {len(sources)}")
