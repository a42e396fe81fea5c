"""Write per-rank export files in a caller-defined format that interleaves literal bytes with tensor data."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from baftd.checkpoint.sharding.ranges import Box, volume
from baftd.convert.consolidate import ConsolidatedTensor
from baftd.convert.shard_files import ExportContext
from baftd.convert.tensor_reader import TensorReader

__all__ = ["PlannedFile", "TensorSlice", "write_files"]


@dataclass(frozen=True)
class TensorSlice:
    """A box of a tensor; its elements are written in row-major order."""

    tensor: ConsolidatedTensor
    box: Box

    @property
    def nbytes(self) -> int:
        """Size of the box in bytes."""
        return volume(self.box) * self.tensor.itemsize


@dataclass(frozen=True)
class PlannedFile:
    """A file to write.

    Attributes:
        name: Relative path, with at most one directory level.
        ending: Computes the trailer to append from the CRC-32 of `content`.
    """

    name: str
    content: Sequence[bytes | TensorSlice]
    trailer: Callable[[int], bytes] | None = None

    @property
    def nbytes(self) -> int:
        """Size of `content` in bytes."""
        return sum(one.nbytes if isinstance(one, TensorSlice) else len(one) for one in self.content)


def write_files(export: ExportContext, files: Sequence[PlannedFile]) -> None:
    """Write `files` into the export directory."""
    export.count.total += sum(file.nbytes for file in files)
    reader = TensorReader(export.shards)
    for file in files:
        with export.directory.file(file.name, file.nbytes) as output:
            crc = 0
            for item in file.content:
                for block in (
                    reader.blocks(item.tensor, item.box) if isinstance(item, TensorSlice) else [memoryview(item)]
                ):
                    if file.trailer is not None:
                        crc = zlib.crc32(block, crc)
                    output.write(block)
                    export.count.add(len(block))
            if file.trailer is not None:
                output.write(memoryview(file.trailer(crc)))
