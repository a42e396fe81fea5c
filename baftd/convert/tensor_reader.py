"""Stream a tensor, or a box of it, block by block from the shards that contain its pieces."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from baftd.checkpoint.sharding.ranges import (
    Box,
    contains,
    full_box,
    intersection,
    row_major_strides,
    split_row_major,
    volume,
)
from baftd.convert.consolidate import ConsolidatedTensor, TensorPiece
from baftd.convert.shard_files import ShardFile

__all__ = ["TensorReader"]

_BLOCK = 16 << 20
"""Maximum size of one gathered block."""
_READ_SIZE = 1 << 20
"""Read size for contiguous data, small enough to stay in the CPU cache."""


class TensorReader:
    """Reads tensors from the shards of a checkpoint, which are indexed by rank."""

    def __init__(self, images: Sequence[ShardFile]) -> None:
        self._images = images
        self._buffer = memoryview(bytearray(_READ_SIZE))

    def blocks(self, tensor: ConsolidatedTensor, box: Box | None = None) -> Iterator[memoryview]:
        """Yield the elements of `box` (default: the entire tensor) in row-major order.

        Each block is valid only until the next one is requested.
        """
        box = full_box(tensor.shape) if box is None else box
        if not volume(box) or not tensor.itemsize:
            return
        for piece in tensor.pieces:
            if piece.entry.strides is None and contains(piece.box, box):
                first, last = _span(piece.box, box)
                if last - first == volume(box):  # contiguous
                    yield from self._read_contiguous(
                        piece, (piece.start + first) * tensor.itemsize, volume(box) * tensor.itemsize
                    )
                    return
        yield from self._gather(tensor, box)

    def _read_contiguous(self, piece: TensorPiece, start: int, nbytes: int) -> Iterator[memoryview]:
        if piece.data is not None:
            yield memoryview(piece.data)[start : start + nbytes]
            return
        image = self._images[piece.rank]
        for at in range(start, start + nbytes, _READ_SIZE):
            block = self._buffer[: min(_READ_SIZE, start + nbytes - at)]
            image.read_into(block, piece.offset + at)
            yield block

    def _gather(self, tensor: ConsolidatedTensor, box: Box) -> Iterator[memoryview]:
        # Only gathering needs numpy.
        import numpy as np

        from baftd.convert.strided import StoredBox

        size = tensor.itemsize
        element = np.dtype(f"u{size}") if size in (1, 2, 4, 8) else np.dtype(f"V{size}")
        sources = [
            StoredBox(piece.box, self._images[piece.rank].read, piece.offset + piece.start * size, _strides(piece))
            for piece in tensor.pieces
            if intersection(piece.box, box) is not None
        ]
        for block_box in split_row_major(box, max(1, _BLOCK // size)):
            block = np.empty([stop - start for start, stop in block_box], dtype=element)
            for source in sources:
                source.copy_to(block, block_box)
            yield block.reshape(-1).view(np.uint8).data


def _span(outer: Box, inner: Box) -> tuple[int, int]:
    """Return the row-major indices in `outer` of the first element of `inner` and one past its last."""
    strides = row_major_strides([stop - start for start, stop in outer])
    first = sum((a - c) * step for (a, _), (c, _), step in zip(inner, outer, strides, strict=True))
    last = sum((b - 1 - c) * step for (_, b), (c, _), step in zip(inner, outer, strides, strict=True))
    return first, last + 1


def _strides(piece: TensorPiece) -> Sequence[int]:
    """Return the strides of a piece in elements. A box of a flattened range is always row-major."""
    extents = tuple(stop - start for start, stop in piece.box)
    if piece.entry.strides is not None and extents == piece.entry.shape:
        return piece.entry.strides
    return row_major_strides(extents)
