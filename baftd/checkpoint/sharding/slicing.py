"""Select a contiguous slice of a registered tensor entry to be saved on its own.

The client and the daemon share this code so that they compute the same shard layout.
"""

from __future__ import annotations

from math import prod
from typing import NamedTuple

from baftd.checkpoint.serialization.shard import TensorEntry
from baftd.checkpoint.sharding.ranges import Box, contains, format_box, volume
from baftd.errors import UsageError

__all__ = ["EntrySlice", "slice_entry"]


class EntrySlice(NamedTuple):
    """The part of one entry that a rank saves.

    `entry` is its registration index, and `ranges` is None for all of it.
    """

    entry: int
    ranges: Box | None


def slice_entry(entry: TensorEntry, ranges: Box | None) -> tuple[TensorEntry, int]:
    """Return the entry for `ranges` of `entry`, and its byte offset within `entry`.

    Raises:
        UsageError: The ranges are not one contiguous part of the entry's memory.
    """
    if ranges is None:
        return entry, 0
    held = entry.ranges
    if held is None or len(ranges) != len(held) or entry.strides is not None or not contains(held, ranges):
        raise UsageError(
            f"cannot slice {format_box(ranges)} from the part of tensor {entry.name!r} that this rank registered."
        )
    itemsize, first, inner, split = entry.nbytes // prod(entry.shape), 0, 1, False
    for (start, stop), (low, high) in zip(reversed(ranges), reversed(held), strict=True):
        if split and stop - start != 1:
            raise UsageError(
                f"slice {format_box(ranges)} of tensor {entry.name!r} is not contiguous within {format_box(held)}."
            )
        split = split or (start, stop) != (low, high)
        first += (start - low) * inner
        inner *= high - low
    part = TensorEntry(
        name=entry.name,
        dtype=entry.dtype,
        shape=tuple(stop - start for start, stop in ranges),
        nbytes=volume(ranges) * itemsize,
        kind=entry.kind,
        global_shape=entry.global_shape,
        ranges=ranges,
    )
    return part, first * itemsize
