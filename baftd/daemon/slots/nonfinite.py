"""Search the floating-point tensors of a slot for NaN and infinity."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeAlias

from baftd.checkpoint.serialization.shard import NATIVE_DTYPES, ShardMap
from baftd.memory.slot_file import IMAGE_OFFSET, SlotFile

__all__ = ["SAMPLE_BYTES", "Findings", "Region", "float_regions", "sample_regions", "scan"]

SAMPLE_BYTES = 256 << 10
"""Bytes of a shard that are read for every snapshot, shared equally among its tensors."""
MIN_SAMPLE = 64
BLOCK = 256 << 10

_THRESHOLD = {"F64": 0x7FF << 52, "F32": 0xFF << 23, "BF16": 0xFF << 7, "F16": 0x7C00, "F8_E5M2": 0x7C, "F8_E4M3": 0x7F}
"""Smallest non-finite bit pattern without the sign: infinity, or NaN for F8_E4M3, which has no infinity."""
_HIGH_BYTES = {
    dtype: bytes(byte for byte in range(256) if byte & 0x7F >= bits >> 8 * (NATIVE_DTYPES[dtype] - 1))
    for dtype, bits in _THRESHOLD.items()
}
_COMPLEX = {"C64": "F32", "C128": "F64"}


class Region(NamedTuple):
    """A byte range of one tensor in a serialized shard."""

    tensor: str
    dtype: str
    offset: int
    nbytes: int


Findings: TypeAlias = dict[tuple[str, str], Region]
"""(tensor, "nan" or "inf") -> the first such element."""


def float_regions(layout: ShardMap) -> list[Region]:
    """Return the floating-point parameters and optimizer state. Buffers, which often are masks, are left out."""
    return [
        Region(place.entry.name, dtype, place.offset, place.nbytes)
        for place in layout.placements
        if place.entry.kind == "stable" and (dtype := _COMPLEX.get(place.entry.dtype, place.entry.dtype)) in _THRESHOLD
    ]


def sample_regions(regions: list[Region]) -> list[Region]:
    """Return the middle part of every region, or the regions themselves if they fit into `SAMPLE_BYTES`."""
    if sum(region.nbytes for region in regions) <= SAMPLE_BYTES:
        return regions
    share = max(MIN_SAMPLE, SAMPLE_BYTES // len(regions) // 8 * 8)
    return [
        region._replace(offset=region.offset + (region.nbytes - share) // 16 * 8, nbytes=share)
        if region.nbytes > share
        else region
        for region in regions
    ]


def scan(slot: SlotFile, regions: Iterable[Region], pace: Callable[[int], object] | None = None) -> Findings:
    """Find non-finite elements. `pace` is called with the size of each block before it is read. Raises `OSError`."""
    findings: Findings = {}
    for tensor, dtype, start, nbytes in regions:
        itemsize = NATIVE_DTYPES[dtype]
        for offset in range(start, start + nbytes, BLOCK):
            length = min(BLOCK, start + nbytes - offset)
            if pace is not None:
                pace(length)
            data = os.pread(slot.fd, length, IMAGE_OFFSET + offset)
            if any(map(data[itemsize - 1 :: itemsize].__contains__, _HIGH_BYTES[dtype])):
                for kind, index in _classify(data, dtype).items():
                    findings.setdefault((tensor, kind), Region(tensor, dtype, offset + index * itemsize, itemsize))
    return findings


def _classify(data: bytes, dtype: str) -> dict[str, int]:
    """Return the index of the first NaN and of the first infinity, where there is one."""
    import numpy as np  # The high bytes rule out ordinary values, so most daemons never need NumPy.

    itemsize = NATIVE_DTYPES[dtype]
    bits = np.frombuffer(data, f"<u{itemsize}", count=len(data) // itemsize)
    magnitude = bits & bits.dtype.type((1 << 8 * itemsize - 1) - 1)
    threshold = bits.dtype.type(_THRESHOLD[dtype])
    equal = magnitude == threshold
    masks = {"nan": equal} if dtype == "F8_E4M3" else {"nan": magnitude > threshold, "inf": equal}
    return {kind: int(mask.argmax()) for kind, mask in masks.items() if mask.any()}
