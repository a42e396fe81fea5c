"""Receive directly into a mapped file.

Linux serializes `write` and `fallocate` on one tmpfs file, but not page faults, so any number of streams can allocate
and fill a mapping at once. It also saves a copy. The file may be truncated or its file system full, so only the kernel
and `MappedHasher` may access the mapping: they raise `OSError` where other code would die of SIGBUS.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
from collections.abc import Iterator

from baftd.peers.file_range import FileRange

try:
    from baftd import _digest
except ImportError:  # built without a compiler or xxhash.h
    NATIVE = False
else:
    NATIVE = True

_MADV_POPULATE_READ = 22
"""Linux 5.14. On a tmpfs it maps writable pages too, and several per fault, unlike MADV_POPULATE_WRITE."""

_madvise = ctypes.CDLL(None).madvise  # `mmap.madvise` holds the GIL
_madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


def map_range(target: FileRange, length: int) -> memoryview | None:
    """Map the first `length` bytes of `target` until the last view is gone. Return None if that is not possible."""
    if not NATIVE:
        return None
    try:
        return memoryview(mmap.mmap(target.fd, target.offset + length))[target.offset :]
    except (OSError, ValueError):  # If the file is at fault, writing to it reports the cause.
        return None


@contextlib.contextmanager
def resident(view: memoryview) -> Iterator[None]:
    """Allocate and map the pages of `view`. Unmap them afterwards, since they count toward the daemon's RSS."""
    _advise(view, _MADV_POPULATE_READ)
    try:
        yield
    finally:
        _advise(view, mmap.MADV_DONTNEED)


def _advise(view: memoryview, advice: int) -> None:
    """Call `madvise`. If it fails, pages fault in one by one, or the access reports the error."""
    address = _address(view)
    _madvise(address - address % mmap.PAGESIZE, len(view) + address % mmap.PAGESIZE, advice)


def _address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))


class MappedHasher:
    """Computes the xxh3-128 digest of mapped memory."""

    def __init__(self) -> None:
        self._state = _digest.new_state()

    def update(self, piece: memoryview) -> None:
        """Add a piece that is not empty. Raise `OSError` if its pages are gone."""
        _digest.update(self._state, _address(piece), len(piece), 0)

    def digest(self) -> bytes:
        """Return the digest, after the last piece."""
        return _digest.finish(self._state)
