"""The layout of an incremental shard: where each chunk's bytes are stored. Does no I/O.

A chunk is a full copy followed by any number of patches, each of which is an extent of an immutable data file. All
integers are little-endian.

    full copy    the chunk's bytes, then 8 digest bytes per block if the chunk has at least `MIN_PATCHED_BYTES`
    patch        for n blocks: n digests of 8 bytes, n block indices of 2 bytes, n blocks of `BLOCK_BYTES`

A chunk's last block is padded with zeros for its digest and in patches.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Mapping
from typing import Annotated, NamedTuple

from msgspec import Meta, Struct

from baftd.errors import FormatError
from baftd.storage.base.paths import DATA_FILE_PATTERN

__all__ = [
    "BLOCK_BYTES",
    "BLOCK_DIGEST_BYTES",
    "MIN_PATCHED_BYTES",
    "PATCH_ENTRY_BYTES",
    "ChunkMap",
    "ChunkMapBuilder",
    "Extent",
    "StoredChunk",
    "block_count",
]

BLOCK_BYTES = 256
"""The unit of a patch: one row of 64 floats."""
BLOCK_DIGEST_BYTES = 8
PATCH_ENTRY_BYTES = BLOCK_DIGEST_BYTES + 2 + BLOCK_BYTES
"""The size of a patch, per block."""
MIN_PATCHED_BYTES = 64 << 10
"""Smaller chunks have no block digests and are never patched."""

_CHECKSUM = struct.Struct("<Q")
_EXTENT = struct.Struct("<HQH")


def block_count(length: int) -> int:
    """Return the number of blocks in a chunk of `length` bytes."""
    return -(-length // BLOCK_BYTES)


class Extent(NamedTuple):
    """A full copy or a patch in a data file."""

    file: str
    offset: int
    blocks: int = 0
    """The number of blocks in a patch, or 0 for a full copy."""


class StoredChunk(NamedTuple):
    """The extents of one chunk: its full copy, then its patches from oldest to newest."""

    checksum: int
    """xxh3-64 of the chunk's block digests after all patches."""
    extents: tuple[Extent, ...]

    @property
    def files(self) -> set[str]:
        """The data files that the chunk needs."""
        return {extent.file for extent in self.extents}


class ChunkMap(Struct, frozen=True, kw_only=True):
    """The part of a shard manifest that locates the chunks of an incremental shard."""

    sequence: Annotated[int, Meta(ge=0)]
    """The number of writes since the last one without a base. It selects the chunks that a write checks."""
    files: list[tuple[Annotated[str, Meta(pattern=rf"^{DATA_FILE_PATTERN}\Z")], Annotated[int, Meta(ge=0)]]]
    """The name and size of each data file."""
    chunks: list[bytes]
    """Per chunk: the checksum (8 bytes), then for each extent its file index (2), offset (8) and block count (2)."""

    def chunk(self, number: int) -> StoredChunk:
        """Unpack the entry of a chunk."""
        entry = self.chunks[number]
        extents = _EXTENT.iter_unpack(entry[_CHECKSUM.size :])
        return StoredChunk(
            _CHECKSUM.unpack_from(entry)[0],
            tuple(Extent(self.files[index][0], offset, blocks) for index, offset, blocks in extents),
        )

    def validate(self, lengths: list[int], where: str) -> None:
        """Raise `FormatError`, naming `where`, unless the map can describe chunks of these `lengths`."""
        if len(self.chunks) != len(lengths):
            raise FormatError(f"{where} is damaged: it locates {len(self.chunks)} of {len(lengths)} chunks.")
        for number, (entry, length) in enumerate(zip(self.chunks, lengths, strict=True)):
            if not self._is_valid(entry[_CHECKSUM.size :], length):
                raise FormatError(f"{where} is damaged: the extents of chunk {number} are invalid.")

    def _is_valid(self, extents: bytes, length: int) -> bool:
        if not extents or len(extents) % _EXTENT.size:
            return False
        indices, offsets, (first, *patches) = zip(*_EXTENT.iter_unpack(extents), strict=True)
        return (
            max(indices) < len(self.files)
            and max(offsets) < 1 << 62
            and first == 0
            and all(0 < blocks <= block_count(length) for blocks in patches)
        )


class ChunkMapBuilder:
    """Packs chunks, in order, into a `ChunkMap` that lists only the files that they need."""

    def __init__(self) -> None:
        self._indices: dict[str, int] = {}
        self._chunks: list[bytes] = []

    def add(self, chunk: StoredChunk) -> None:
        """Append the next chunk."""
        self._chunks.append(_CHECKSUM.pack(chunk.checksum) + b"".join(self._pack(chunk.extents)))

    def _pack(self, extents: Iterable[Extent]) -> Iterable[bytes]:
        for file, offset, blocks in extents:
            yield _EXTENT.pack(self._indices.setdefault(file, len(self._indices)), offset, blocks)

    def build(self, sequence: int, sizes: Mapping[str, int]) -> ChunkMap:
        """Return the map. `sizes` has the size of each data file."""
        return ChunkMap(sequence=sequence, files=[(name, sizes[name]) for name in self._indices], chunks=self._chunks)
