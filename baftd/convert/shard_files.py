"""The images of a checkpoint as files that are read for an export: opened together, verified before and after, and read
in pieces in between."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import xxhash

from baftd.checkpoint.model.ids import CheckpointId
from baftd.checkpoint.serialization.header import ParsedImage, header_length, parse_image_header
from baftd.checkpoint.serialization.shard import CHUNK, DIGEST_BYTES, Placement, root_digest
from baftd.convert.consolidate import Merger
from baftd.errors import FormatError, UsageError, VerificationFailed
from baftd.storage.base.interface import Tier
from baftd.storage.base.os_errors import explained
from baftd.storage.io.atomic_dir import NewDirectory, free_target, new_directory
from baftd.storage.io.file_ops import FileOps, OsFiles

__all__ = ["Count", "Exporting", "ImageFile", "ImageSource", "Progress", "durable_images", "exporting"]

Progress = Callable[[int, int], None]
"""(bytes done, bytes in all)"""


@dataclass(frozen=True)
class ImageSource:
    """Where the image of a rank lies: a shard file (offset 0) or a slot (offset 4096)."""

    rank: int
    path: str
    offset: int
    length: int
    root_digest: bytes
    changing: bool = True
    """Somebody may write to it meanwhile (a slot): it is verified again after it was copied."""


def durable_images(tier: Tier, job: str, checkpoint: CheckpointId) -> list[ImageSource]:
    """The shards of a durable checkpoint. Raises `UsageError` if it is not there, `VerificationFailed` if not whole."""
    found = tier.describe(job, checkpoint)
    if found is None:
        raise UsageError(f"job {job} has no durable checkpoint {checkpoint}", hint=f"See `baftd list --job {job}`.")
    if found.state != "complete":
        raise VerificationFailed(f"{found.path} is {found.state}: {found.reason}")
    if found.elsewhere:
        rank, node = found.elsewhere[0]
        raise UsageError(
            f"{found.path} has {len(found.parts)} of {found.world} shards: that of rank {rank} lies on node {node}.",
            hint="Copy the directories of that name from all nodes into one.",
        )
    return [ImageSource(part.rank, part.path, 0, part.nbytes, part.root_digest, changing=False) for part in found.parts]


class ImageFile:
    """An open image."""

    def __init__(self, where: ImageSource, fd: int) -> None:
        self.where = where
        self._fd = fd
        first = self.read(0, 8)
        self.image: ParsedImage = parse_image_header(self.read(0, header_length(bytes(first))))
        if self.image.length != where.length:
            raise FormatError(f"{self}: the image has {self.image.length} bytes, not {where.length}.")
        self._chunks = self.image.chunks(self.image.small_length)
        self._digests = b""

    def __str__(self) -> str:
        return f"rank {self.where.rank}: {self.where.path}"

    def read(self, offset: int, length: int) -> bytearray:
        """`length` bytes of the image."""
        buffer = bytearray(length)
        self.read_into(memoryview(buffer), offset)
        return buffer

    def read_into(self, buffer: memoryview, offset: int) -> None:
        """Fill `buffer`; raises `VerificationFailed` when the file ends before."""
        done = 0
        while done < len(buffer):
            got = os.preadv(self._fd, [buffer[done:]], self.where.offset + offset + done)
            if got == 0:
                raise VerificationFailed(f"{self} ends after {offset + done} bytes of {self.where.length}.")
            done += got

    def verify(self, count: Count) -> None:
        """Digest all chunks and compare their root."""
        buffer = memoryview(bytearray(min(CHUNK, self.where.length)))
        digests = bytearray()
        for offset, length in self._chunks:
            self.read_into(buffer[:length], offset)
            digests += xxhash.xxh3_128_digest(buffer[:length])
            count.add(length)
        if root_digest(bytes(digests), self.where.length) != self.where.root_digest:
            raise VerificationFailed(
                f"{self} is not what its digest says.",
                hint="Export another step; `baftd verify` names the damaged part of a durable one.",
            )
        self._digests = bytes(digests)

    def digests_of(self, placement: Placement) -> bytes:
        """Those of its chunks, joined, as they were read by `verify`."""
        start = placement.first_chunk * DIGEST_BYTES
        return self._digests[start : start + placement.chunk_count * DIGEST_BYTES]


@dataclass
class Count:
    """Adds up what was done."""

    progress: Progress | None
    total: int
    done: int = 0

    def add(self, nbytes: int) -> None:
        """So many more bytes are done."""
        self.done += nbytes
        self.total = max(self.total, self.done)
        if self.progress is not None:
            self.progress(self.done, self.total)


@dataclass(frozen=True)
class Exporting:
    """An export under way: verified images by rank, the directory that they are written into, what
    counts the bytes, and how the images make whole tensors."""

    images: list[ImageFile]
    directory: NewDirectory
    count: Count
    merger: Merger


@contextmanager
def exporting(
    images: Sequence[ImageSource],
    out_dir: str | Path,
    *,
    progress: Progress | None = None,
    file_ops: FileOps | None = None,
) -> Iterator[Exporting]:
    """Verify the images of one checkpoint, let the block write files, and give their directory its name, `out_dir`.

    `out_dir`: new, or empty; a link to an empty one is followed, and stays. `progress`: bytes verified and written.
    Raises `VerificationFailed` (rank named; also when a slot changed meanwhile), `UsageError` (`out_dir` is in use;
    images that do not belong together), `NoRoom` and `Degraded`. After an error `out_dir` is as it was.
    """
    ops = file_ops if file_ops is not None else OsFiles()
    named = os.path.abspath(out_dir)
    with explained(f"exporting to {named}", named, export=True):
        target = free_target(ops, named)
        with _opened(images) as files:
            count = Count(progress, sum(file.where.length for file in files))
            for file in files:
                file.verify(count)
            merger = Merger(
                {file.where.rank: file.image for file in files}, lambda rank, one: files[rank].digests_of(one)
            )
            with new_directory(ops, target) as directory:
                yield Exporting(files, directory, count, merger)
                for file in files:
                    if file.where.changing:
                        file.verify(count)


@contextmanager
def _opened(images: Sequence[ImageSource]) -> Iterator[list[ImageFile]]:
    fds: list[int] = []
    try:
        files = []
        for where in sorted(images, key=lambda image: image.rank):
            fds.append(os.open(where.path, os.O_RDONLY | os.O_CLOEXEC))
            files.append(ImageFile(where, fds[-1]))
        _check_together(files)
        yield files
    finally:
        for fd in fds:
            os.close(fd)


def _check_together(sources: Sequence[ImageFile]) -> None:
    if not sources:
        raise UsageError("there is no image to export")
    first = sources[0].image
    identity = (first.job, first.token, first.step, first.world)
    for number, source in enumerate(sources):
        image = source.image
        if (image.job, image.token, image.step, image.world) != identity:
            raise UsageError(f"{source} is of another checkpoint than {sources[0]}")
        if (image.rank, source.where.rank) != (number, number):
            raise UsageError(f"{source} is the image of rank {image.rank}; rank {number} of {first.world} was expected")
    if len(sources) != first.world:
        raise UsageError(f"there are images of {len(sources)} of {first.world} ranks")
