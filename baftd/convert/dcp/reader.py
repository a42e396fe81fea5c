"""Read the tensors and values of a DCP directory."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cache
from math import prod
from pathlib import Path
from typing import Any

import numpy as np

from baftd.checkpoint.serialization.state_tree import TreeTensor
from baftd.checkpoint.sharding.overlap import tiling_problem
from baftd.convert.dcp.archive import Archive, check_value_size, element_type
from baftd.convert.dcp.metadata import METADATA_FILE, Chunk, Item, decode_metadata
from baftd.errors import FormatError, UsageError
from baftd.input_files import read_input
from baftd.limits import DCP_METADATA_FILE

__all__ = ["DcpDirectory", "is_dcp_directory"]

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

    def check(self, items: Iterable[Item]) -> None:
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

    def read_tensor(self, item: Item) -> memoryview:
        """Assemble a checked tensor from its chunks and return its bytes in row-major order."""
        assert item.dtype is not None
        full = np.empty(item.shape, element_type(item.dtype))
        for chunk in item.chunks:
            dtype, array = self._open(item, chunk).tensor()
            shape = tuple(stop - start for start, stop in chunk.box)
            if (dtype, array.shape) != (item.dtype, shape):
                raise FormatError(
                    f"{self._describe(item, chunk)} does not match the metadata: expected {item.dtype.tag} "
                    f"{list(shape)}, got {dtype.tag} {list(array.shape)}."
                )
            full[tuple(slice(*span) for span in chunk.box) or ...] = array
        return full.reshape(-1).view(np.uint8).data

    def read_value(self, item: Item) -> Any:
        """Return a leaf as plain data, with `TreeTensor` for tensors."""
        self.check([item])
        check_value_size(sum(chunk.length for chunk in item.chunks), f"{item.key} in {self.path}")
        if item.dtype is None:
            return self._open(item, item.chunks[0]).value()
        return TreeTensor(item.dtype.tag, item.shape, bytes(self.read_tensor(item)))

    def read_bytes(self, item: Item) -> bytes:
        """Return the stored bytes of a checked value that is not a tensor, without parsing them."""
        (chunk,) = item.chunks
        check_value_size(chunk.length, self._describe(item, chunk))
        return _read(self.path / chunk.file, chunk.offset, chunk.length)

    def _open(self, item: Item, chunk: Chunk) -> Archive:
        return Archive(_read(self.path / chunk.file, chunk.offset, chunk.length), self._describe(item, chunk))

    def _describe(self, item: Item, chunk: Chunk) -> str:
        return f"{item.key} in {self.path / chunk.file}"


def _read(path: Path, offset: int, length: int) -> bytes:
    if not path.is_file():
        raise FormatError(f"{path} is missing.", hint=_INCOMPLETE_HINT)
    try:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read(length)
    except OSError as error:
        raise UsageError(f"cannot read {path}: {error.strerror}.") from error
