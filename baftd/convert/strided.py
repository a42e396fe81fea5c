"""Copy a box out of a stored tensor with any strides, in bounded memory."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from baftd.checkpoint.serialization.shard import BytesLike
from baftd.checkpoint.sharding.ranges import Box, intersection

MAX_READ = 4 << 20
MAX_GAP = 64 << 10
"""Unneeded bytes that are cheaper to read than to skip with a further call."""


@dataclass(frozen=True)
class StoredBox:
    """A box of a global tensor in a file.

    Attributes:
        read: Returns exactly the bytes at an offset and a length.
        offset: The position of the first element, in bytes.
        strides: In elements.
    """

    box: Box
    read: Callable[[int, int], BytesLike]
    offset: int
    strides: Sequence[int]

    def copy_to(self, block: npt.NDArray[Any], block_box: Box) -> None:
        """Fill the part of `block`, which holds `block_box` of the global tensor, that this box overlaps."""
        if (overlap := intersection(self.box, block_box)) is None:
            return
        strides = [stride * block.itemsize for stride in self.strides]
        offset = self.offset
        part = []
        for axis, (start, stop) in enumerate(overlap):
            offset += (start - self.box[axis][0]) * strides[axis]
            part.append(slice(start - block_box[axis][0], stop - block_box[axis][0]))
        self._fill(block[tuple(part) or ...], offset, strides)

    def _fill(self, target: npt.NDArray[Any], offset: int, strides: Sequence[int]) -> None:
        axes = [axis for axis, size in enumerate(target.shape) if size > 1]
        span = target.itemsize + sum((target.shape[axis] - 1) * strides[axis] for axis in axes)
        if span > MAX_GAP:
            outer = max(axes, key=strides.__getitem__)
            rows, stride = target.shape[outer], strides[outer]
            row_span = span - (rows - 1) * stride
            is_sparse = stride - row_span > MAX_GAP
            if is_sparse or span > MAX_READ:
                step = 1 if is_sparse else rows // 2
                for row in range(0, rows, step):
                    part = (*[slice(None)] * outer, slice(row, row + step))
                    self._fill(target[part], offset + row * stride, strides)
                return
        target[...] = np.ndarray(target.shape, target.dtype, self.read(offset, span), 0, strides)
