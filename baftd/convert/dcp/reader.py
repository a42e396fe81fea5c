"""Read the tensors and values of a DCP directory."""

from __future__ import annotations

import io
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from math import prod
from pathlib import Path
from typing import IO, Any, cast

import numpy as np

from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.checkpoint.sharding.overlap import tiling_problem
from baftd.checkpoint.sharding.ranges import full_box, intersection, row_major_strides, split_row_major
from baftd.convert.dcp.archive import Archive, StoredTensor, check_value_size, element_type
from baftd.convert.dcp.metadata import METADATA_FILE, Chunk, Item, decode_metadata
from baftd.convert.strided import StoredBox
from baftd.errors import FormatError, UsageError
from baftd.limits import DCP_METADATA_FILE
from baftd.system.input_files import read_input

__all__ = ["DcpDirectory", "is_dcp_directory"]

_BLOCK_BYTES = 16 << 20
_SMALL_ARCHIVE = 64 << 10
"""Size up to which an archive is read at once to parse it."""
_INCOMPLETE_HINT = "The save or a copy did not finish. If ranks saved to local disks, copy their files together."


def is_dcp_directory(path: Path) -> bool:
    """Return True if `path` has files of a DCP checkpoint, even an incomplete one."""
    return path.is_dir() and ((path / METADATA_FILE).exists() or any(path.glob("*.distcp")))


class DcpDirectory:
    """A directory that `dcp.save` wrote. Methods raise `FormatError` if a file is missing, truncated or malformed."""

    def __init__(self, path: Path) -> None:
        """Read the metadata."""
        self.path = path
        metadata = path / METADATA_FILE
        if not metadata.exists() and any(path.glob(f"__*{METADATA_FILE}")):
            raise UsageError(
                f"{path} has one metadata file per rank, which is not supported.",
                hint="Save the checkpoint again without use_collectives=False.",
            )
        if not metadata.exists():
            raise FormatError(f"{metadata} is missing.", hint=_INCOMPLETE_HINT)
        self.items = decode_metadata(read_input(metadata, DCP_METADATA_FILE), str(metadata))
        """The leaves of the state dict."""
        self._located: dict[Chunk, StoredTensor] = {}
        self._pickles: dict[bytes, Any] = {}
        self._checked: set[Item] = set()
        self._file_path = cache(lambda name: str(path / name))

    def check(self, items: Sequence[Item]) -> None:
        """Check that the files are long enough for `items`, and that the chunks of each tensor cover it."""
        ends: dict[str, int] = {}
        check_tiling = cache(tiling_problem)  # most tensors share their sharding
        for item in items:
            for chunk in item.chunks:
                ends[chunk.file] = max(ends.get(chunk.file, 0), chunk.offset + chunk.length)
            if item.dtype is None:
                continue
            boxes = tuple(chunk.box for chunk in item.chunks)
            if any(len(box) != len(item.shape) for box in boxes):
                problem = "a chunk has a different number of dimensions"
            elif prod(item.shape) * item.dtype.itemsize > sum(chunk.length for chunk in item.chunks):
                problem = "its chunks are too small for its shape"
            else:
                problem = check_tiling(boxes, item.shape) if item.shape else ""
            if problem:
                raise FormatError(f"{self.path / METADATA_FILE}: tensor {item.key} is incomplete: {problem}.")
        for name, end in ends.items():
            path = self.path / name
            if not path.is_file():
                raise FormatError(f"{path} is missing.", hint=_INCOMPLETE_HINT)
            if (size := path.stat().st_size) < end:
                raise FormatError(f"{path} is truncated: expected {end} bytes, got {size}.", hint=_INCOMPLETE_HINT)
        self._checked.update(items)

    def tensor_blocks(self, item: Item) -> Iterator[memoryview]:
        """Assemble a checked tensor from its chunks, and yield its bytes block by block in row-major order."""
        assert item.dtype is not None
        nbytes = prod(item.shape) * item.dtype.itemsize
        if len(item.chunks) == 1 and 0 < nbytes <= _BLOCK_BYTES:
            with self._open(item.chunks[0]) as file:
                stored = self._locate(item, item.chunks[0], file)
                data = file.read_at(stored.offset, nbytes) if _is_row_major(stored) else None
            if data is not None:
                yield memoryview(data)
                return
        for box in split_row_major(full_box(item.shape), _BLOCK_BYTES // item.dtype.itemsize):
            block = np.empty([stop - start for start, stop in box], element_type(item.dtype))
            for chunk in item.chunks:
                if intersection(chunk.box, box) is not None:
                    with self._open(chunk) as file:
                        stored = self._locate(item, chunk, file)
                        StoredBox(chunk.box, file.read_at, stored.offset, stored.strides).copy_to(block, box)
            yield block.reshape(-1).view(np.uint8).data

    def _locate(self, item: Item, chunk: Chunk, file: _ChunkFile) -> StoredTensor:
        assert item.dtype is not None
        if chunk not in self._located:
            data = file.read_at(0, chunk.length) if chunk.length <= _SMALL_ARCHIVE else cast("IO[bytes]", file)
            self._located[chunk] = Archive(data, self._describe(item, chunk), self._pickles).tensor()
        stored = self._located[chunk]
        shape = tuple(stop - start for start, stop in chunk.box)
        if (stored.dtype, stored.shape) != (item.dtype, shape):
            raise FormatError(
                f"{self._describe(item, chunk)} does not match the metadata: expected {item.dtype.tag} "
                f"{list(shape)}, got {stored.dtype.tag} {list(stored.shape)}."
            )
        return stored

    def read_value(self, item: Item) -> Any:
        """Return a leaf as plain data, with `TreeTensor` for tensors."""
        if item not in self._checked:
            self.check([item])
        check_value_size(sum(chunk.length for chunk in item.chunks), f"{item.key} in {self.path}")
        if item.dtype is None:
            return Archive(self.read_bytes(item), self._describe(item, item.chunks[0])).value()
        return TreeTensor(item.dtype.tag, item.shape, b"".join(self.tensor_blocks(item)))

    def read_bytes(self, item: Item) -> bytes:
        """Return the stored bytes of a checked value that is not a tensor, without parsing them."""
        (chunk,) = item.chunks
        check_value_size(chunk.length, self._describe(item, chunk))
        with self._open(chunk) as file:
            return file.read_at(0, chunk.length)

    @contextmanager
    def _open(self, chunk: Chunk) -> Iterator[_ChunkFile]:
        path = self._file_path(chunk.file)
        if not os.path.isfile(path):
            raise FormatError(f"{path} is missing.", hint=_INCOMPLETE_HINT)
        try:
            with open(path, "rb") as file:
                yield _ChunkFile(file, chunk)
        except OSError as error:
            raise UsageError(f"cannot read {path}: {error.strerror}.") from error

    def _describe(self, item: Item, chunk: Chunk) -> str:
        return f"{item.key} in {self._file_path(chunk.file)}"


def _is_row_major(stored: StoredTensor) -> bool:
    dimensions = zip(stored.shape, stored.strides, row_major_strides(stored.shape), strict=True)
    return all(size == 1 or stride == expected for size, stride, expected in dimensions)


class _ChunkFile(io.RawIOBase):
    """Presents one chunk's archive in a .distcp file as a file of its own."""

    def __init__(self, file: IO[bytes], chunk: Chunk) -> None:
        self._file = file
        self._chunk = chunk
        self._position = 0

    def read_at(self, offset: int, length: int) -> bytes:
        self._file.seek(self._chunk.offset + offset)
        data = self._file.read(length)
        if len(data) < length:
            raise FormatError(f"{self._file.name} was truncated while it was being read.", hint=_INCOMPLETE_HINT)
        return data

    def read(self, size: int = -1, /) -> bytes:
        remaining = self._chunk.length - self._position
        data = self.read_at(self._position, remaining if size < 0 else min(size, remaining))
        self._position += len(data)
        return data

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        origin = {os.SEEK_SET: 0, os.SEEK_CUR: self._position, os.SEEK_END: self._chunk.length}[whence]
        self._position = min(max(0, origin + offset), self._chunk.length)
        return self._position
