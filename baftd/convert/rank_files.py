"""A checkpoint as files of each rank, in a format that the caller knows: bytes of its own between those of tensors."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from baftd.checkpoint.sharding.ranges import Box, volume
from baftd.convert.consolidate import Merged
from baftd.convert.shard_files import Exporting
from baftd.convert.tensor_reader import TensorReader

__all__ = ["Part", "PlannedFile", "write_files"]


@dataclass(frozen=True)
class Part:
    """A box of a tensor; its elements are written in row-major order."""

    tensor: Merged
    box: Box

    @property
    def nbytes(self) -> int:
        """Of the box."""
        return volume(self.box) * self.tensor.itemsize


@dataclass(frozen=True)
class PlannedFile:
    """A file to be. name: may have one directory before it. ending: what stands behind `content`, from its CRC-32."""

    name: str
    content: Sequence[bytes | Part]
    ending: Callable[[int], bytes] | None = None

    @property
    def nbytes(self) -> int:
        """Of `content`."""
        return sum(one.nbytes if isinstance(one, Part) else len(one) for one in self.content)


def write_files(export: Exporting, files: Sequence[PlannedFile]) -> None:
    """Write all files into the directory of the export."""
    export.count.total += sum(file.nbytes for file in files)
    reader = TensorReader(export.images)
    for file in files:
        with export.directory.file(file.name, file.nbytes) as written:
            crc = 0
            for one in file.content:
                for block in reader.blocks(one.tensor, one.box) if isinstance(one, Part) else [memoryview(one)]:
                    if file.ending is not None:
                        crc = zlib.crc32(block, crc)
                    written.write(block)
                    export.count.add(len(block))
            if file.ending is not None:
                written.write(memoryview(file.ending(crc)))
