"""Flatten a planned read into contiguous runs, so that tests can execute a plan with plain slices."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from typing import NamedTuple

from baftd.checkpoint.planning.reshard import RangeRead, ReadRequest, read_geometry


class ByteRun(NamedTuple):
    """Contiguous bytes to copy. `source` is the offset in the saved entry, and `target` in the request's buffer."""

    source: int
    target: int
    nbytes: int


def byte_runs(read: RangeRead, request: ReadRequest) -> Iterator[ByteRun]:
    """Yield the maximal byte runs that are contiguous in both the saved entry and the buffer, in target order."""
    view = read_geometry(read, request)
    # Dimensions as (count, source stride, target stride), innermost last. Contiguous neighbors are merged.
    merged: list[tuple[int, int, int]] = []
    steps = zip(view.shape, view.source_strides, view.target_strides, strict=True)
    for count, source, target in steps:
        if count == 1:
            continue
        if merged and merged[-1][1] == count * source and merged[-1][2] == count * target:
            count *= merged.pop()[0]
        merged.append((count, source, target))
    length = request.itemsize
    if merged and merged[-1][1:] == (length, length):
        length *= merged.pop()[0]
    last: ByteRun | None = None
    for index in product(*(range(count) for count, _, _ in merged)):
        source_at, target_at = view.source_offset, view.target_offset
        for i, (_, source, target) in zip(index, merged, strict=True):
            source_at += i * source
            target_at += i * target
        # If the entry has another memory order, two runs may be adjacent where an outer dimension advances.
        if last is not None and (last.source + last.nbytes, last.target + last.nbytes) == (source_at, target_at):
            last = ByteRun(last.source, last.target, last.nbytes + length)
            continue
        if last is not None:
            yield last
        last = ByteRun(source_at, target_at, length)
    if last is not None:
        yield last
