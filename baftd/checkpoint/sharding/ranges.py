"""Operations on boxes, the rectangular index ranges of a tensor.

A box has one (start, stop) pair per dimension, in elements of the global tensor. `()` is the single element of a
0-dimensional tensor. Empty boxes are valid everywhere and cover nothing.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from math import prod
from typing import NamedTuple, TypeAlias

__all__ = [
    "Box",
    "Cell",
    "contains",
    "flat_boxes",
    "format_box",
    "format_boxes",
    "full_box",
    "intersection",
    "is_out_of_bounds",
    "row_major_strides",
    "split_row_major",
    "subtract",
    "volume",
]

Box: TypeAlias = tuple[tuple[int, int], ...]
"""One (start, stop) pair per dimension."""


class Cell(NamedTuple):
    """A range that is disjoint from all other cells, with its holders in ascending order.

    The cell is contained in one box of each holder.
    """

    box: Box
    holders: tuple[int, ...]


def full_box(shape: Sequence[int]) -> Box:
    """Return the box that covers a whole tensor."""
    return tuple((0, size) for size in shape)


def row_major_strides(shape: Sequence[int]) -> tuple[int, ...]:
    """Return the strides, in elements, of a row-major tensor of this shape."""
    strides: list[int] = []
    step = 1
    for size in reversed(shape):
        strides.append(step)
        step *= size
    return tuple(reversed(strides))


def volume(box: Box) -> int:
    """Return the number of elements in a box."""
    return prod(max(0, stop - start) for start, stop in box)


def intersection(a: Box, b: Box) -> Box | None:
    """Return the intersection of two boxes, or None if it is empty. That of `()` and `()` is `()`."""
    shared = tuple((max(p, r), min(q, s)) for (p, q), (r, s) in zip(a, b, strict=True))
    return shared if all(start < stop for start, stop in shared) else None


def contains(outer: Box, inner: Box) -> bool:
    """Return True if every element of `inner` is in `outer`. An empty box is contained in any box."""
    return not volume(inner) or all(p <= r and s <= q for (p, q), (r, s) in zip(outer, inner, strict=True))


def split_row_major(box: Box, max_elements: int) -> Iterator[Box]:
    """Split a box, in row-major order, into boxes of at most `max_elements` (at least 1) elements."""
    sides = [stop - start for start, stop in box]
    axis = 0
    while axis < len(box) and prod(sides[axis:]) > max_elements:
        axis += 1
    # Step through dimensions before `axis - 1` by one and through that one in blocks. Later ones stay whole.
    if axis == 0:
        if volume(box):
            yield box
        return
    start, stop = box[axis - 1]
    step = max(1, max_elements // max(1, prod(sides[axis:])))
    for outer in product(*(range(*side) for side in box[: axis - 1])):
        for offset in range(start, stop, step):
            yield (*((i, i + 1) for i in outer), (offset, min(offset + step, stop)), *box[axis:])


def subtract(a: Box, b: Box) -> tuple[Box, ...]:
    """Return `a` minus `b` as disjoint boxes, at most two per dimension, sorted by their corners."""
    shared = intersection(a, b)
    if shared is None:
        return (a,) if volume(a) else ()
    remainder: list[Box] = []
    for axis, ((start, stop), (low, high)) in enumerate(zip(a, shared, strict=True)):
        for part in ((start, low), (high, stop)):
            if part[0] < part[1]:
                remainder.append((*shared[:axis], part, *a[axis + 1 :]))
    return tuple(sorted(remainder))


def format_box(box: Box) -> str:
    """Format a box as `[0:4, 2:8]`, or `[]` for a 0-dimensional tensor."""
    return "[" + ", ".join(f"{start}:{stop}" for start, stop in box) + "]"


def format_boxes(boxes: Sequence[Box], limit: int = 3) -> str:
    """Format up to `limit` boxes as `[0:4], [8:12] and 5 more`, or `nothing` if there are none."""
    if not boxes:
        return "nothing"
    text = ", ".join(format_box(box) for box in boxes[:limit])
    return text if len(boxes) <= limit else f"{text} and {len(boxes) - limit} more"


def is_out_of_bounds(box: Box, shape: Sequence[int]) -> bool:
    """Return True if a box has the wrong number of dimensions for `shape`, exceeds it, or stops before it starts."""
    return len(box) != len(shape) or any(
        not 0 <= start <= stop <= size for (start, stop), size in zip(box, shape, strict=True)
    )


def flat_boxes(shape: Sequence[int], start: int, stop: int) -> tuple[Box, ...]:
    """Convert elements `[start, stop)` of the row-major flattened tensor to boxes, in element order.

    Each box is contiguous in the flattened tensor, and there are at most 2 * dimensions - 1.

    Raises:
        ValueError: The range is out of bounds. The caller must first remove any padding past the end of the tensor.
    """
    if not 0 <= start <= stop <= prod(shape):
        raise ValueError(f"elements {start}:{stop} are out of bounds for a tensor of shape {tuple(shape)}")
    return tuple(_flat(tuple(shape), start, stop)) if start < stop else ()


def _flat(shape: tuple[int, ...], start: int, stop: int) -> Iterator[Box]:
    """Yield the boxes of a nonempty flat range."""
    if len(shape) <= 1:
        yield ((start, stop),) if shape else ()
        return
    row = prod(shape[1:])
    first, skipped = divmod(start, row)
    last, rest = divmod(stop, row)
    if first == last:
        for box in _flat(shape[1:], skipped, rest):
            yield ((first, first + 1), *box)
        return
    if skipped:
        for box in _flat(shape[1:], skipped, row):
            yield ((first, first + 1), *box)
        first += 1
    if first < last:
        yield ((first, last), *full_box(shape[1:]))
    if rest:
        for box in _flat(shape[1:], 0, rest):
            yield ((last, last + 1), *box)
