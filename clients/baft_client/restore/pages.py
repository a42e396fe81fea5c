"""Hints that spare a restore most of its page faults. None changes any data, and a kernel may refuse each of them."""

from __future__ import annotations

import ctypes
import mmap

__all__ = ["populate", "unmap_shared"]

MIN_BYTES = 256 << 10
"""Smaller ranges are not worth a system call."""
_MADV_DONTNEED, _MADV_POPULATE_WRITE = 4, 23

_libc = ctypes.CDLL(None)
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


def populate(address: int, nbytes: int) -> None:
    """Make memory writable with one system call instead of one fault per page. Needs Linux 5.14."""
    _advise(address, nbytes, _MADV_POPULATE_WRITE)


def unmap_shared(address: int, nbytes: int) -> None:
    """Remove a range of a shared mapping from the page tables. It stays readable."""
    _advise(address, nbytes, _MADV_DONTNEED)


def _advise(address: int, nbytes: int, advice: int) -> None:
    """Apply `advice` to the pages that lie entirely within the range."""
    page = mmap.PAGESIZE
    start, stop = -(-address // page) * page, (address + nbytes) // page * page
    if stop - start >= MIN_BYTES:
        _libc.madvise(start, stop - start, advice)
