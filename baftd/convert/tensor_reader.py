"""The bytes of a tensor, or of a box of one, out of the images that hold its pieces, block by block."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from math import prod
from typing import TYPE_CHECKING, Any

from baftd.checkpoint.sharding.ranges import Box, contains, row_major, row_major_parts, volume, whole
from baftd.convert.consolidate import Merged, Piece
from baftd.convert.shard_files import ImageFile

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

__all__ = ["TensorReader"]

_BLOCK = 16 << 20
"""Bytes of the images that are looked at for one block."""
_READ = 1 << 20
"""Bytes read at once where they are passed on as they are: they stay in the processor's cache."""


class TensorReader:
    """Reads tensors out of the images of a checkpoint, given by rank."""

    def __init__(self, images: Sequence[ImageFile]) -> None:
        self._images = images
        self._buffer = memoryview(bytearray(_READ))

    def blocks(self, tensor: Merged, box: Box | None = None) -> Iterator[memoryview]:
        """The elements of `box` (in the coordinates of `tensor.shape`; None: all), row-major. A block is valid until the
        next one is asked for."""
        box = whole(tensor.shape) if box is None else box
        if not volume(box) or not tensor.itemsize:
            return
        for piece in tensor.pieces:
            if piece.entry.strides is None and contains(piece.box, box):
                first, last = _span(piece.box, box)
                if last - first == volume(box):  # in one run
                    yield from self._run(piece, (piece.start + first) * tensor.itemsize, volume(box) * tensor.itemsize)
                    return
        yield from self._gathered(tensor, box)

    def _run(self, piece: Piece, start: int, nbytes: int) -> Iterator[memoryview]:
        image = self._images[piece.rank]
        for at in range(start, start + nbytes, _READ):
            block = self._buffer[: min(_READ, start + nbytes - at)]
            image.read_into(block, piece.offset + at)
            yield block

    def _gathered(self, tensor: Merged, box: Box) -> Iterator[memoryview]:
        # From here on elements move: numpy, imported here because the daemon never comes this way.
        import numpy as np

        size = tensor.itemsize
        element = np.dtype(f"u{size}") if size in (1, 2, 4, 8) else np.dtype(f"V{size}")
        strided = {
            piece.box: _reordered(piece, self._images[piece.rank], element)
            for piece in tensor.pieces
            if piece.entry.strides is not None
        }
        # What is read for a block goes from its first element to its last, so blocks of a narrow box are smaller.
        inner = prod(stop - start for start, stop in box[1:])
        most = max(1, _BLOCK // size * inner // max(1, prod(tensor.shape[1:])))
        for place in row_major_parts(box, most):
            block = np.empty([stop - start for start, stop in place], dtype=element)
            for piece in tensor.pieces:
                common = tuple((max(a, c), min(b, d)) for (a, b), (c, d) in zip(place, piece.box, strict=True))
                if any(start >= stop for start, stop in common):
                    continue
                inside = tuple(slice(a - c, b - c) for (a, b), (c, _) in zip(common, place, strict=True))
                if piece.box in strided:
                    part = tuple(slice(a - c, b - c) for (a, b), (c, _) in zip(common, piece.box, strict=True))
                    block[inside] = strided[piece.box][part]
                else:
                    block[inside] = _cut(piece, common, self._images[piece.rank], element)
            yield block.reshape(-1).view(np.uint8).data


def _span(outer: Box, inner: Box) -> tuple[int, int]:
    """Where the first element of `inner` lies in row-major `outer`, and where the one after its last does."""
    strides = row_major([stop - start for start, stop in outer])
    first = sum((a - c) * step for (a, _), (c, _), step in zip(inner, outer, strides, strict=True))
    last = sum((b - 1 - c) * step for (_, b), (c, _), step in zip(inner, outer, strides, strict=True))
    return first, last + 1


def _cut(piece: Piece, common: Box, image: ImageFile, element: np.dtype[Any]) -> npt.NDArray[Any]:
    """The elements of a box within a row-major piece."""
    import numpy as np

    first, last = _span(piece.box, common)
    size = element.itemsize
    data = np.frombuffer(image.read(piece.offset + (piece.start + first) * size, (last - first) * size), dtype=element)
    strides = [step * size for step in row_major([stop - start for start, stop in piece.box])]
    shape = [stop - start for start, stop in common]
    return np.lib.stride_tricks.as_strided(data, shape=shape, strides=strides, writeable=False)


def _reordered(piece: Piece, image: ImageFile, element: np.dtype[Any]) -> npt.NDArray[Any]:
    """A piece whose elements lie in another order, as an array of its shape. Held in memory as a whole."""
    import numpy as np

    entry = piece.entry
    flat = np.frombuffer(image.read(piece.offset, entry.nbytes), dtype=element)
    strides = [stride * element.itemsize for stride in entry.strides or ()]
    found = np.lib.stride_tricks.as_strided(flat, shape=entry.shape, strides=strides, writeable=False)
    extents = tuple(stop - start for start, stop in piece.box)
    if extents == entry.shape:
        return found
    return found.reshape(-1)[piece.start : piece.start + volume(piece.box)].reshape(extents)
