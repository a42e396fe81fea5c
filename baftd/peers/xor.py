"""Compute the XOR of several byte strings at memory speed, in a file that only this process writes.

The file is mapped, so the caller must allocate its space, and no other process may truncate it. Mapping the pages costs
as much as the XOR itself, so an `XorAccumulator` is meant to be reused.
"""

from __future__ import annotations

import mmap
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import numpy as np
    import numpy.typing as npt

__all__ = ["XorAccumulator"]


class XorAccumulator:
    """Accumulates the XOR of byte strings at the start of the file `fd`, using at most `capacity` bytes.

    Call `begin` for each string, `add` for its parts, and `end` after the last string. Parts may be added in any order
    and from several threads, but each byte only once. The descriptor may be closed after construction, which raises
    OSError if the file cannot be mapped.
    """

    def __init__(self, fd: int, capacity: int) -> None:
        import numpy as np  # The import takes 0.1 s, and only nodes that use parity need it.

        self.capacity = capacity
        self._xor = np.bitwise_xor
        self._array = np.frombuffer
        # The mapping is released with its last view. Pages fault in lazily, because `mmap` would hold the GIL while
        # populating all of them.
        self._target = np.frombuffer(mmap.mmap(fd, max(1, capacity)), np.uint8)
        self._base: npt.NDArray[np.uint8] | None = None
        self._initialized = 0
        self._current = 0

    def clear(self, base: memoryview | None = None) -> None:
        """Reset the result. `base` is an optional read-only first string, at least as long as every other."""
        self._base = self._array(base, "u1") if base is not None else None
        self._initialized = self._current = 0

    def begin(self, length: int) -> None:
        """Start a string of `length` bytes. The previous string must be complete."""
        self._initialized, self._current = max(self._initialized, self._current), length

    def add(self, piece: memoryview, at: int) -> None:
        """Add a part of the current string at byte offset `at`."""
        part = self._array(piece, "u1")
        end = at + len(part)
        if at < 0 or end > min(self.capacity, self._current):
            raise ValueError(f"bytes {at} to {end} are outside a string of {self._current} bytes")
        middle = at + max(0, min(end, self._initialized) - at)
        initialized, new = self._target[at:middle], self._target[middle:end]
        self._xor(initialized, part[: middle - at], out=initialized)
        if self._base is None:
            new[:] = part[middle - at :]
        else:
            self._xor(self._base[middle:end], part[middle - at :], out=new)

    def end(self) -> None:
        """Finish the result after the last string."""
        self.begin(0)
        if self._base is not None:  # Copy the part of the base that extends past the other strings.
            self._target[self._initialized : len(self._base)] = self._base[self._initialized :]
            self._base = None

    def view(self, at: int, length: int) -> memoryview:
        """Return a read-only view of the result."""
        return self._target[at : at + length].data.toreadonly()

    def close(self) -> None:
        """Unmap the file unless a view still exists. That takes seconds for a large one."""
        del self._target
