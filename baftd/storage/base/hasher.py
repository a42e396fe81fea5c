"""The digest of a chunk that is being written, which also checks floating-point elements while it has them in cache."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import NamedTuple

import xxhash

try:
    from baftd import _digest
except ImportError:  # built without a compiler or xxhash.h
    NATIVE = False
else:
    NATIVE = True

__all__ = ["ChunkHasher", "FiniteCheck", "FloatFormat"]


class FloatFormat(NamedTuple):
    """The encoding of a floating-point type."""

    itemsize: int
    nonfinite: int
    """The bits that are all set in NaN and infinity, and in no other value. They directly follow the sign bit."""

    @property
    def fields(self) -> int:
        """`nonfinite` for each element in 64 bits."""
        return sum(self.nonfinite << bit for bit in range(0, 64, 8 * self.itemsize))

    def largest_magnitude(self, data: memoryview) -> int:
        """Return the largest bit pattern in `data`, without its sign."""
        import numpy as np

        count, sign = len(data) // self.itemsize, 1 << 8 * self.itemsize - 1
        # The maximum is the positive value of the largest magnitude if signed, and the negative one if not.
        signed, unsigned = (int(np.frombuffer(data, f"<{kind}{self.itemsize}", count).max(initial=0)) for kind in "iu")
        return max(signed, unsigned - sign)


class FiniteCheck(NamedTuple):
    """A request to check the elements of a chunk."""

    format: FloatFormat
    passed: Callable[[], object]
    """Called by `ChunkHasher.digest` if all elements are finite and none was split between two pieces."""


class ChunkHasher:
    """Computes the xxh3-128 digest of one chunk from consecutive pieces."""

    def __init__(self, check: FiniteCheck | None = None) -> None:
        self._check = check
        self._state = _digest.new_state() if NATIVE else xxhash.xxh3_128()
        self._fields = 0 if check is None else check.format.fields

    def update(self, piece: memoryview) -> None:
        """Add a piece, which must be writable and not empty."""
        check = self._check
        if isinstance(self._state, bytearray):
            address = ctypes.addressof(ctypes.c_char.from_buffer(piece))
            found = _digest.update(self._state, address, len(piece), self._fields)
        else:
            self._state.update(piece)
            found = check is not None and check.format.largest_magnitude(piece) >= check.format.nonfinite
        if check is not None and (found or len(piece) % check.format.itemsize):
            self._check, self._fields = None, 0

    def digest(self) -> bytes:
        """Return the digest, after the last piece."""
        if self._check is not None:
            self._check.passed()
        return _digest.finish(self._state) if isinstance(self._state, bytearray) else self._state.digest()
