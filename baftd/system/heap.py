"""A block of the C library's heap whose pages are faulted in before the allocations that will use them.

glibc gives each large allocation fresh pages, unless its heap has enough free space. Freeing a block creates such
space. Only the public interface is used, so with another allocator a block merely has no effect.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable

__all__ = ["HeapBlock"]

PIECE = 30 << 20
"""glibc serves requests of up to 32 MiB from the heap, once one of that size has been freed."""
HUGE_PAGE = 2 << 20
_MADV_DONTNEED, _MADV_FREE, _MADV_HUGEPAGE = 4, 8, 14

_libc = ctypes.CDLL(None)
_libc.malloc.restype = _libc.realloc.restype = _libc.sbrk.restype = ctypes.c_size_t
_libc.malloc.argtypes = _libc.free.argtypes = _libc.sbrk.argtypes = [ctypes.c_size_t]
_libc.realloc.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
_libc.madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]


class HeapBlock:
    """An allocation that nothing else can use until `release`. Not thread-safe."""

    def __init__(self, address: int, nbytes: int) -> None:
        self.address, self.nbytes = address, nbytes
        # The allocator's own records lie outside this range.
        self._start = self._filled = -(-address // HUGE_PAGE) * HUGE_PAGE
        self._stop = (address + nbytes) // HUGE_PAGE * HUGE_PAGE
        _libc.madvise(self._start, self._stop - self._start, _MADV_HUGEPAGE)

    @classmethod
    def allocate(cls, nbytes: int) -> HeapBlock | None:
        """Return a block of about this size, or None if the main thread's heap does not provide one."""
        pieces = [0] * (max(1, -(-nbytes // PIECE)) + 1)
        _libc.free(_libc.malloc(PIECE + HUGE_PAGE // 2))
        for index in range(len(pieces)):
            pieces[index] = _libc.malloc(PIECE)
        # A small allocation stays above the block. Without it, `free` would return the pages to the system.
        guard = _libc.realloc(pieces.pop(), 1)
        for piece in pieces:
            _libc.free(piece)
        size = len(pieces) * PIECE
        address = _libc.malloc(size)
        if address and address + size <= guard < _libc.sbrk(0):
            return cls(address, size)
        _libc.free(address)
        _libc.free(guard)
        return None

    def fill(self, should_stop: Callable[[], bool]) -> None:
        """Fault in the remaining pages. Until they are written again, the kernel takes them back if it needs them."""
        while self._filled < self._stop and not should_stop():
            size = min(PIECE, self._stop - self._filled)
            ctypes.memset(self._filled, 0, size)  # MADV_POPULATE_WRITE would block the other threads' mmap calls
            _libc.madvise(self._filled, size, _MADV_FREE)
            self._filled += size

    def drop_pages(self) -> None:
        """Give up the pages. After a fork, that spares the child a copy of each."""
        _libc.madvise(self._start, self._stop - self._start, _MADV_DONTNEED)
        self._filled = self._start

    def release(self) -> None:
        """Make the block available to the next allocations. This object must not be used afterwards."""
        _libc.free(self.address)
