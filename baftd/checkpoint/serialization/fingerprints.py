"""Fingerprints of a rank's tensors at one step, which show whether another rank's bytes may stand in for them.

The trainer stores them at the end of the slot, behind the shard, so that they outlive both processes. They are not part
of the checkpoint. The record is a MessagePack list of `VERSION` and the fields of `Fingerprints`. It is followed by its
length (4 bytes, little-endian) and by its xxh3-64 digest.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, lru_cache

import msgpack
import xxhash

from baftd.checkpoint.serialization.shard import TensorEntry

VERSION = 1
SAMPLE_ROWS = 16
"""Number of places per tensor that are sampled."""
SAMPLE_WIDTH = 4
"""Bytes per sampled place of a device tensor."""
ON_DEVICE = 0
"""The value in `Fingerprints.itemsizes` of a tensor that is sampled by `sample_shape`."""
_FOOTER_BYTES = 12
_MASK = (1 << 64) - 1


@dataclass(frozen=True)
class Fingerprints:
    """The fingerprints of one snapshot. `ids`, `samples` and `digests` have 8 bytes per tensor, in the same order.

    Attributes:
        attempt: The attempt ID.
        ids: The `tensor_id` of each tensor.
        itemsizes: For a full copy, one byte per tensor: the size of the sampled elements, or `ON_DEVICE`.
        digests: Digests of all bytes. Empty if only samples were read.
        seconds: The time that `digests` took, or 0 if they are cheap enough for every snapshot.
    """

    attempt: str
    step: int
    ids: bytes = b""
    itemsizes: bytes = b""
    samples: bytes = b""
    digests: bytes = b""
    seconds: float = 0.0

    def encode(self) -> bytes:
        """Return the bytes with which the slot must end."""
        fields = self.attempt, self.step, self.ids, self.itemsizes, self.samples, self.digests, self.seconds
        record: bytes = msgpack.packb((VERSION, *fields))
        return b"".join((record, len(record).to_bytes(4, "little"), xxhash.xxh3_64_digest(record)))

    @staticmethod
    def read(read: Callable[[int, int], bytes], free: range, attempt: str, step: int) -> Fingerprints | None:
        """Return a snapshot's record, if it has one. `free` is the rest of its slot, for `read(offset, length)`."""
        if len(free) <= _FOOTER_BYTES:
            return None
        footer = read(free.stop - _FOOTER_BYTES, _FOOTER_BYTES)
        length = int.from_bytes(footer[:4], "little")
        if not 0 < length <= len(free) - _FOOTER_BYTES:
            return None
        record = read(free.stop - _FOOTER_BYTES - length, length)
        if xxhash.xxh3_64_digest(record) != footer[4:]:
            return None
        fields = msgpack.unpackb(record)
        return Fingerprints(*fields[1:]) if fields[:3] == [VERSION, attempt, step] else None

    @cached_property
    def samples_by_id(self) -> dict[bytes, bytes]:
        """The fingerprint of each tensor's samples."""
        return _by_id(self.ids, self.samples)

    @cached_property
    def digests_by_id(self) -> dict[bytes, bytes]:
        """The digest of each tensor."""
        return _by_id(self.ids, self.digests)

    def differing(self, other: Fingerprints) -> set[bytes]:
        """Return the IDs of the tensors that both ranks have, and that differ."""
        if (self.ids, self.samples, self.digests) == (other.ids, other.samples, other.digests):
            return set()
        if self.digests and other.digests:
            return differing(self.digests_by_id, other.digests_by_id)
        return differing(self.samples_by_id, other.samples_by_id)


def max_record_bytes(tensors: int) -> int:
    """Return the space that a slot needs for the fingerprints of this many tensors."""
    return 128 + 25 * tensors


def tensor_id(entry: TensorEntry) -> bytes:
    """Return 8 bytes that are equal on all ranks that store the same range of a tensor in the same way."""
    fields = entry.name, entry.dtype, entry.global_shape, entry.ranges, entry.strides
    return xxhash.xxh3_64_digest(msgpack.packb(fields))


def _by_id(ids: bytes, values: bytes) -> dict[bytes, bytes]:
    return {ids[at : at + 8]: values[at : at + 8] for at in range(0, len(ids), 8)}


def differing(one: Mapping[bytes, object], other: Mapping[bytes, object]) -> set[bytes]:
    """Return the common keys whose values differ."""
    return {key for key in one.keys() & other.keys() if one[key] != other[key]}


# ---------------------------------------------------------------------------------------------- samples


def sample_indices(elements: int) -> list[int]:
    """Return the evenly spaced elements that are sampled in host memory, including the first and the last."""
    if elements <= SAMPLE_ROWS:
        return list(range(elements))
    return [k * (elements - 1) // (SAMPLE_ROWS - 1) for k in range(SAMPLE_ROWS)]


def sample_shape(nbytes: int) -> tuple[int, int]:
    """Return the pitch and the rows that sample a device tensor evenly, from its first to its last 128 bytes."""
    words = nbytes // SAMPLE_WIDTH
    # The stride is odd, so that both halves of 8-byte elements are sampled.
    stride = max(0, (words - 1) // (SAMPLE_ROWS - 1) - 1) | 1
    return stride * SAMPLE_WIDTH, min(SAMPLE_ROWS, -(-words // stride))


@lru_cache(maxsize=4096)  # the Python engine hashes the same samples several times per snapshot
def hash_elements(data: bytes, itemsize: int) -> bytes:
    """Return the fingerprint of sampled elements in host memory. `_bulk.c` computes the same."""
    state = 0x9E3779B97F4A7C15
    for first in range(0, len(data), itemsize):
        for at in range(first, first + itemsize, 8):
            word = int.from_bytes(data[at : min(at + 8, first + itemsize)], "little")
            state = (state ^ word) * 0xD6E8FEB86659FD93 & _MASK
            state ^= state >> 32
    return state.to_bytes(8, "little")


def sample_stored(read: Callable[[int, int], bytes], offset: int, nbytes: int, itemsize: int) -> bytes:
    """Return the fingerprint that a trainer would get for the tensor that is stored at `offset`."""
    if itemsize == ON_DEVICE:
        pitch, rows = sample_shape(nbytes)
        return xxhash.xxh3_64_digest(b"".join(read(offset + row * pitch, SAMPLE_WIDTH) for row in range(rows)))
    elements = (read(offset + index * itemsize, itemsize) for index in sample_indices(nbytes // itemsize))
    return hash_elements(b"".join(elements), itemsize)
