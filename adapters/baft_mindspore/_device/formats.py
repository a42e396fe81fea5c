"""Tell from a device tensor's values whether its memory is row-major.

MindSpore does not expose a tensor's format to Python, so the device memory is compared with MindSpore's own row-major
copy. That copy must be of the whole tensor: a slice is a view of the same memory that ignores the format, so it would
match in any format.

A difference proves a special format. A match proves nothing by itself, because zeros look the same in every format,
and a symmetric matrix equals its transpose. It counts only if each special format would have put another value at one
of the compared positions. A small sample of trained weights does that. Otherwise all of the memory is compared, and
if even that does not tell the formats apart, the answer holds only until the values change, or for as long
as they keep their pattern (`_Pattern` in `baft_mindspore._device.placement`).
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto
from functools import lru_cache
from math import prod
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from baft_client.source import Source
from baft_mindspore._device.memory import DeviceMemory

__all__ = ["Verdict", "check_format", "read_elements", "read_sample"]

SAMPLE_STARTS = (0.09, 0.236, 0.382, 0.472, 0.618, 0.708, 0.854, 1.0)
"""Where the sample's windows begin, as fractions of the tensor. They are irregular, to avoid the formats' periods."""
WINDOW_ELEMENTS = 64
SAMPLE_ELEMENTS = len(SAMPLE_STARTS) * WINDOW_ELEMENTS
SCAN_ELEMENTS = 1 << 20
"""Elements that are searched at a time for values that tell the formats apart."""
PADDING = -1
BLOCK = 16
BLOCK_BYTES = 32
"""Ascend splits an axis into blocks of `BLOCK` elements, or for some types into blocks of this many bytes."""

# A format lists the axes in the device's order. "C" counts the blocks of an axis, and "c" then runs within a block.
_MATRIX_FORMATS = ("bwh", "bWHhw")
"""Transposed and FRACTAL_NZ, for the axes batch, height and width."""
_FILTER_FORMATS = ("ndsc", "dscn", "ndCsc", "dCsNnc")
"""NHWC, HWCN, N(D)C1HWC0 and FRACTAL_Z(_3D), for the axes N, C, depth and the merged H and W.

MindSpore's other formats are variants of the last two with different padding.
"""


class Verdict(Enum):
    """What a tensor's values show about its format."""

    ROW_MAJOR = auto()
    SPECIAL = auto()
    UNKNOWN = auto()
    """The memory holds the elements in order now, but a special format would hold the same."""
    CONSTANT = auto()
    """Like `UNKNOWN`, because all elements are equal."""
    SYMMETRIC = auto()
    """Like `UNKNOWN`, and the only such format is the transposition."""

    @property
    def is_proof(self) -> bool:
        """Whether it holds whatever the values become."""
        return self in (Verdict.ROW_MAJOR, Verdict.SPECIAL)


def check_format(source: Source, tensor: Any, memory: DeviceMemory) -> Verdict:
    """Compare the device memory of `source` with MindSpore's copy of `tensor`. The device must be idle."""
    if getattr(getattr(tensor, "param_info", None), "storage_format", ""):
        return Verdict.SPECIAL
    values = read_elements(tensor)
    sample = _plan_sample(source.entry.shape, source.itemsize)
    expected = values[sample.positions]
    if not np.array_equal(read_sample(source, memory).view(values.dtype), expected):
        return Verdict.SPECIAL
    possible = [special for special, elements in sample.elements.items() if _holds(values, elements, expected)]
    if not possible:
        return Verdict.ROW_MAJOR

    for chunk in memory.chunks(source):
        if not np.array_equal(memory.read(source, [chunk]).view(values.dtype), values[chunk.start : chunk.stop]):
            return Verdict.SPECIAL
    is_constant = True
    for positions in _varied_positions(values):
        is_constant = False
        expected = values[positions]
        possible = [special for special in possible if _holds(values, special.elements_at(positions), expected)]
        if not possible:
            return Verdict.ROW_MAJOR
    if is_constant:
        return Verdict.CONSTANT
    is_symmetric = all(_transposes(special, source.entry.shape, sample) for special in possible)
    return Verdict.SYMMETRIC if is_symmetric else Verdict.UNKNOWN


def read_sample(source: Source, memory: DeviceMemory) -> NDArray[np.uint8]:
    """Return the bytes of a few windows of the tensor's memory. See `DeviceMemory.read`."""
    return memory.read(source, _plan_sample(source.entry.shape, source.itemsize).windows)


def read_elements(tensor: Any) -> NDArray[Any]:
    """Return MindSpore's row-major copy of a tensor as a flat array that compares by bits. Do not write to it."""
    values: NDArray[Any] = np.ascontiguousarray(tensor.asnumpy()).reshape(-1)  # get_bytes() would copy it again
    kind = "u" if values.itemsize <= 8 else "V"
    return values.view(f"{kind}{values.itemsize}")


class _DeviceAxis(NamedTuple):
    """An axis of the device's array. One step along it is `step` steps along the tensor's axis `axis`."""

    size: int
    axis: int
    step: int


class _Format(NamedTuple):
    """An arrangement of a tensor of `shape` in device memory."""

    shape: tuple[int, ...]
    axes: tuple[_DeviceAxis, ...]

    def keeps_order(self) -> bool:
        """Return True if every element is at its row-major position, as for FRACTAL_NZ with one block of columns."""
        stride = 1
        for size, axis, step in reversed(self.axes):
            is_used = size > 1 and step < self.shape[axis]
            if is_used and stride != step * prod(self.shape[axis + 1 :]):
                return False
            stride *= size
        return True

    def elements_at(self, positions: NDArray[np.intp]) -> NDArray[np.intp]:
        """Return the row-major index of the element at each position of the memory, or `PADDING`."""
        index = np.zeros((len(self.shape), positions.size), np.intp)
        device_index = np.unravel_index(positions, [axis.size for axis in self.axes])
        for axis, coordinate in zip(self.axes, device_index, strict=True):
            index[axis.axis] += coordinate * axis.step
        is_element = (index < np.array(self.shape)[:, None]).all(axis=0)
        return np.where(is_element, np.ravel_multi_index(tuple(index), self.shape, mode="clip"), PADDING)


class _Sample(NamedTuple):
    """The part of a tensor's memory that is compared first."""

    windows: list[range]
    positions: NDArray[np.intp]
    elements: dict[_Format, NDArray[np.intp]]
    """The elements that each special format stores at `positions`."""


def _build_format(order: str, sizes: dict[str, int], inner_block: int) -> _Format:
    """Lay out the axes `sizes` in `order`. The last axis of `order` has blocks of `inner_block`, if it is split."""
    axes = []
    for letter in order:
        name = letter.lower()
        axis = list(sizes).index(name)
        block = inner_block if name == order[-1] else BLOCK
        if letter.isupper():
            axes.append(_DeviceAxis(-(-sizes[name] // block), axis, block))
        elif name.upper() in order:
            axes.append(_DeviceAxis(block, axis, 1))
        else:
            axes.append(_DeviceAxis(sizes[name], axis, 1))
    return _Format(tuple(sizes.values()), tuple(axes))


def _special_formats(shape: tuple[int, ...], itemsize: int) -> list[_Format]:
    """Return the formats that would move elements of such a tensor. A vector has no axes to reorder."""
    if len(shape) < 2:
        return []
    matrix = {"b": prod(shape[:-2]), "h": shape[-2], "w": shape[-1]}
    candidates = [(order, matrix) for order in _MATRIX_FORMATS]
    # MindSpore pads a shape of fewer than four dimensions at its end, or with N = 1.
    filter_shapes = [shape] if len(shape) >= 4 else [shape, (1, *shape)]
    for outputs, channels, *spatial in filter_shapes:
        sizes = {"n": outputs, "c": channels, "d": prod(spatial[:-2]), "s": prod(spatial[-2:])}
        candidates += [(order, sizes) for order in _FILTER_FORMATS]
    blocks = {BLOCK, BLOCK_BYTES // itemsize}
    formats = {_build_format(order, sizes, block) for order, sizes in candidates for block in blocks}
    return [special for special in formats if not special.keeps_order()]


@lru_cache(maxsize=64)
def _plan_sample(shape: tuple[int, ...], itemsize: int) -> _Sample:
    size = prod(shape)
    if size <= SAMPLE_ELEMENTS:
        windows = [range(size)]
    else:
        starts = [int(fraction * (size - WINDOW_ELEMENTS)) for fraction in SAMPLE_STARTS]
        windows = [range(start, start + WINDOW_ELEMENTS) for start in starts]
    positions = np.concatenate([np.arange(window.start, window.stop) for window in windows])
    elements = {special: special.elements_at(positions) for special in _special_formats(shape, itemsize)}
    return _Sample(windows, positions, elements)


def _transposes(special: _Format, shape: tuple[int, ...], sample: _Sample) -> bool:
    """Return True if `shape` consists of square matrices, and the format stores each of them transposed."""
    if shape[-1] != shape[-2]:
        return False
    *batch, row, column = np.unravel_index(sample.positions, shape)
    return np.array_equal(sample.elements[special], np.ravel_multi_index((*batch, column, row), shape))


def _holds(values: NDArray[Any], elements: NDArray[np.intp], expected: NDArray[Any]) -> bool:
    """Return True if memory with these `elements` of `values` equals `expected`. Padding is zero."""
    stored = values[elements]
    stored[elements == PADDING] = np.zeros((), values.dtype)
    return bool(stored.tobytes() == expected.tobytes())


def _varied_positions(values: NDArray[Any]) -> Iterator[NDArray[np.intp]]:
    """Yield some positions whose value differs from the first, such as the used rows of an embedding's moments."""
    for start in range(0, values.size, SCAN_ELEMENTS):
        varied = np.flatnonzero(values[start : start + SCAN_ELEMENTS] != values[0])
        if varied.size:
            step = varied.size // SAMPLE_ELEMENTS | 1  # odd, to reach every column of a block
            yield start + varied[::step]
