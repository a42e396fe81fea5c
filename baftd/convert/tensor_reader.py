"""Stream a tensor, or a box of it, block by block from the shards that contain its pieces."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.sharding.ranges import Box, contains, full_box, row_major_strides, split_row_major, volume
from baftd.convert.consolidate import ConsolidatedTensor, TensorPiece
from baftd.convert.shard_files import ShardFile

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

__all__ = ["TensorReader"]

_BLOCK = 16 << 20
"""Maximum number of source bytes spanned by one gathered block."""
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

        size = tensor.itemsize
        element = np.dtype(f"u{size}") if size in (1, 2, 4, 8) else np.dtype(f"V{size}")
        strided = {
            piece.box: _read_strided(piece, self._images[piece.rank], element)
            for piece in tensor.pieces
            if piece.entry.strides is not None
        }
        # A read spans from a block's first element to its last, so a narrow box needs smaller blocks.
        inner = prod(stop - start for start, stop in box[1:])
        max_elements = max(1, _BLOCK // size * inner // max(1, prod(tensor.shape[1:])))
        for block_box in split_row_major(box, max_elements):
            block = np.empty([stop - start for start, stop in block_box], dtype=element)
            for piece in tensor.pieces:
                overlap = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(block_box, piece.box, strict=True))
                if any(start >= stop for start, stop in overlap):
                    continue
                inside = tuple(slice(a - c, b - c) for (a, b), (c, _) in zip(overlap, block_box, strict=True))
                if piece.box in strided:
                    part = tuple(slice(a - c, b - c) for (a, b), (c, _) in zip(overlap, piece.box, strict=True))
                    block[inside] = strided[piece.box][part]
                else:
                    block[inside] = _read_box(piece, overlap, self._images[piece.rank], element)
            yield block.reshape(-1).view(np.uint8).data


def _span(outer: Box, inner: Box) -> tuple[int, int]:
    """Return the row-major indices in `outer` of the first element of `inner` and one past its last."""
    strides = row_major_strides([stop - start for start, stop in outer])
    first = sum((a - c) * step for (a, _), (c, _), step in zip(inner, outer, strides, strict=True))
    last = sum((b - 1 - c) * step for (_, b), (c, _), step in zip(inner, outer, strides, strict=True))
    return first, last + 1


def _read_box(piece: TensorPiece, common: Box, image: ShardFile, element: np.dtype[Any]) -> npt.NDArray[Any]:
    """Read a box from a row-major piece."""
    import numpy as np

    first, last = _span(piece.box, common)
    size = element.itemsize
    data = np.frombuffer(image.read(piece.offset + (piece.start + first) * size, (last - first) * size), dtype=element)
    strides = [step * size for step in row_major_strides([stop - start for start, stop in piece.box])]
    shape = [stop - start for start, stop in common]
    return np.lib.stride_tricks.as_strided(data, shape=shape, strides=strides, writeable=False)


def _read_strided(piece: TensorPiece, image: ShardFile, element: np.dtype[Any]) -> npt.NDArray[Any]:
    """Read a piece that is not stored in row-major order. Its entire entry is loaded into memory."""
    import numpy as np

    entry = piece.entry
    flat = np.frombuffer(image.read(piece.offset, entry.nbytes), dtype=element)
    strides = [stride * element.itemsize for stride in entry.strides or ()]
    found = np.lib.stride_tricks.as_strided(flat, shape=entry.shape, strides=strides, writeable=False)
    extents = tuple(stop - start for start, stop in piece.box)
    if extents == entry.shape:
        return found
    return found.reshape(-1)[piece.start : piece.start + volume(piece.box)].reshape(extents)
