"""Allocate and read a tmpfs file through a mapping, in several threads.

Linux holds a file's inode lock during `fallocate` and `write`, but not during page faults, so only a mapping lets
several threads allocate one file. A mapping also saves digests a copy.

Another process can truncate the file at any time, and accessing the mapping then raises SIGBUS. So only the kernel and
`baftd._digest`, which catches the signal, ever access it. Whatever fails there is repeated with `fallocate` or
`preadv`, which report the cause.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import itertools
import mmap
import os
import threading
from array import array
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TypeVar

import xxhash

from baftd.errors import FormatError
from baftd.memory import freeing
from baftd.system.cgroups import usable_cores
from baftd.system.threads import CALLING_THREAD, ThreadBudget

try:
    from baftd import _digest
except ImportError:  # built without a compiler or xxhash.h
    NATIVE = False
else:
    NATIVE = True

__all__ = ["MemoryFile"]

T = TypeVar("T")

BATCH_BYTES = 32 << 20
"""Bytes that a thread handles without taking the GIL or checking for cancellation."""
READ_BYTES = 256 << 10
"""Bytes that are read and hashed at a time without a mapping, few enough to stay in the CPU cache."""
MIN_FAULTING_THREADS = 4
"""Fewer threads allocate with `fallocate`, which takes less CPU time than page faults."""
_MADV_POPULATE_WRITE = 23  # Linux 5.14

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
_libc.mmap.restype = ctypes.c_ssize_t
_libc.munmap.argtypes = [ctypes.c_void_p, ctypes.c_size_t]
_libc.madvise.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int]


class MemoryFile:
    """The first `size` bytes of the open file `fd`, which the caller owns. The methods block and are thread-safe.

    Before each batch, a pass calls `pace` with its size, and stops if `cancel` returns True. `pace` may block. Both are
    called from all of the pass's threads.
    """

    data_offset = 0
    """The position in the file from which reads and chunks count their offsets."""

    def __init__(self, path: str, fd: int, size: int) -> None:
        self.path = path
        self.fd = fd
        self.size = size
        self._kept: _Mapping | None = None
        self._lock = threading.Lock()

    # ------------------------------------------------------------------------------------ allocation

    def reserve(self, threads: ThreadBudget = CALLING_THREAD) -> None:
        """Grow the file to `size` if it is shorter, and give it memory in the fastest way. Raises `OSError`."""
        found = os.fstat(self.fd)
        if threads.per_pass >= MIN_FAULTING_THREADS and self.size - found.st_blocks * 512 > BATCH_BYTES:
            if found.st_size < self.size:
                os.ftruncate(self.fd, self.size)
            self.prefault(threads=threads)
        else:
            for offset in range(0, self.size, BATCH_BYTES):  # a signal undoes only one call
                os.posix_fallocate(self.fd, offset, min(BATCH_BYTES, self.size - offset))

    def prefault(
        self,
        cancel: Callable[[], bool] | None = None,
        pace: Callable[[int], object] | None = None,
        threads: ThreadBudget = CALLING_THREAD,
    ) -> int:
        """Allocate and clear the missing pages on the calling thread's NUMA node, and return the bytes covered.

        Raises `OSError` if memory runs out, or `FormatError` if the file is truncated.
        """

        def populate(offset: int) -> int:
            length = min(BATCH_BYTES, self.size - offset)
            if not _may_proceed(length, cancel, pace):
                return 0
            if threads.per_pass < MIN_FAULTING_THREADS:
                self._allocate(offset, length)
            self._populate(mapping.address + offset, offset, length)
            mapping.drop_pages(offset, offset + length)
            return length

        with contextlib.closing(_Mapping(self, mmap.PROT_READ | mmap.PROT_WRITE)) as mapping:
            return sum(threads.map(populate, range(0, self.size, BATCH_BYTES)))

    def _populate(self, address: int, offset: int, length: int) -> None:
        if _libc.madvise(address, length, _MADV_POPULATE_WRITE) == 0:
            return
        is_old_kernel = ctypes.get_errno() == errno.EINVAL
        self._allocate(offset, length)
        if is_old_kernel and NATIVE:  # Reading the pages clears them, which their first writer would otherwise do.
            _digest_mapped(address, [(0, length)])

    def _allocate(self, offset: int, length: int) -> None:
        if (size := os.fstat(self.fd).st_size) < self.size:
            raise self._truncation_error(size, self.size)
        os.posix_fallocate(self.fd, offset, length)

    # ------------------------------------------------------------------------------------ reading

    def pread_into(self, buffer: bytearray | memoryview, offset: int) -> None:
        """Fill `buffer` from the file. Raise `FormatError` if it is truncated."""
        view, start = memoryview(buffer).cast("B"), self.data_offset + offset
        done = 0
        while done < len(view):
            count = os.preadv(self.fd, [view[done:]], start + done)
            if count == 0:
                raise self._truncation_error(start + done, start + len(view))
            done += count

    def digest_chunks(
        self,
        chunks: Iterable[tuple[int, int]],
        cancel: Callable[[], bool] | None = None,
        pace: Callable[[int], object] | None = None,
        threads: ThreadBudget = CALLING_THREAD,
    ) -> bytes:
        """Return the concatenated xxh3-128 digests of (offset, length) pairs, or only the first ones if canceled.

        Raises `FormatError` if the file is truncated.
        """
        found = self._read_batches(chunks, _digest_mapped, self._read_and_digest, cancel, pace, threads)
        return b"".join(found)

    def find_full_fields(
        self, spans: Iterable[tuple[int, int]], fields: int, pace: Callable[[int], object] | None, threads: ThreadBudget
    ) -> list[tuple[int, int]]:
        """Return the spans in which a 64-bit word may have all bits set of one of the runs of bits in `fields`.

        Spans that are not read through a mapping are returned unread.
        """
        found = self._read_batches(spans, partial(_find_mapped, fields), lambda batch: batch, None, pace, threads)
        return list(itertools.chain.from_iterable(found))

    def _read_batches(
        self,
        spans: Iterable[tuple[int, int]],
        read_mapped: Callable[[int, list[tuple[int, int]]], T],
        fallback: Callable[[list[tuple[int, int]]], T],
        cancel: Callable[[], bool] | None,
        pace: Callable[[int], object] | None,
        threads: ThreadBudget,
    ) -> Iterator[T]:
        """Yield the result for each batch of spans, up to the first one that was canceled."""

        def read(batch: list[tuple[int, int]]) -> T | None:
            if not _may_proceed(sum(length for _, length in batch), cancel, pace):
                return None
            start, end = self.data_offset + min(batch)[0], self.data_offset + max(map(sum, batch))
            if mapping is not None and 0 <= start <= end <= self.size and self._is_complete():
                with contextlib.suppress(OSError):  # reading the file reports the cause
                    found = read_mapped(mapping.address + self.data_offset, batch)
                    if mapping is not self._kept:
                        mapping.drop_pages(start, end)
                    return found
            return fallback(batch)

        batches = list(_batches(spans))
        with self._lock:
            mapping = self._kept.share() if self._kept is not None else None
        if mapping is None and len(batches) > 1:  # reading a little is cheaper than mapping it
            mapping = self._map_for_reading()
        try:
            results = threads.map(read, batches)
        finally:
            if mapping is not None:
                mapping.close()
        for result in results:
            if result is None:
                return
            yield result

    def keep_mapped(self) -> None:
        """Keep the pages that digests read mapped until `close`, because mapping a page takes longer than hashing it.

        They then count as shared memory in this process's RSS, and their page tables take 0.2% of their size.
        """
        with self._lock:
            self._kept = self._kept or self._map_for_reading()

    def close(self) -> None:
        """Close the descriptor without blocking. Passes that are still running fail with `OSError`."""
        with self._lock:
            fd, self.fd, kept, self._kept = self.fd, -1, self._kept, None
        if fd >= 0:
            os.close(fd)
        if kept is not None:
            freeing.release(lambda: kept.close(ThreadBudget(max(1, usable_cores() // 2))), self.size)

    def _map_for_reading(self) -> _Mapping | None:
        try:
            return _Mapping(self, mmap.PROT_READ) if NATIVE else None
        except OSError:  # `preadv` works under an address space limit, and reports any other cause
            return None

    def _is_complete(self) -> bool:
        """Return whether the file has its size and no holes, which reading the mapping would fill with memory."""
        found = os.fstat(self.fd)
        return min(found.st_size, found.st_blocks * 512) >= self.size

    def _read_and_digest(self, chunks: Iterable[tuple[int, int]]) -> bytes:
        # malloc would keep a freed buffer of this size resident, once for each thread that has used one.
        view = memoryview(mmap.mmap(-1, READ_BYTES, flags=mmap.MAP_PRIVATE))
        found = bytearray()
        for offset, length in chunks:
            hasher = xxhash.xxh3_128()
            for done in range(0, length, READ_BYTES):
                part = view[: length - done]
                self.pread_into(part, offset + done)
                hasher.update(part)
            found += hasher.digest()
        return bytes(found)

    def _truncation_error(self, end: int, wanted: int) -> FormatError:
        return FormatError(f"{self.path} ends at byte {end}, before byte {wanted}: it was truncated.")


class _Mapping:
    """A mapping that lasts until each user has closed it. `mmap.mmap` hides a read-only address and holds the GIL."""

    def __init__(self, file: MemoryFile, protection: int) -> None:
        self.address: int = _libc.mmap(None, file.size, protection, mmap.MAP_SHARED, file.fd, 0)
        if self.address == -1:
            raise OSError(code := ctypes.get_errno(), os.strerror(code), file.path)
        self._size = file.size
        self._users = 1
        self._lock = threading.Lock()

    def share(self) -> _Mapping:
        with self._lock:
            self._users += 1
        return self

    def drop_pages(self, start: int, end: int) -> None:
        """Remove a range from the page table. The file keeps its data."""
        start -= start % mmap.PAGESIZE
        _libc.madvise(self.address + start, min(end, self._size) - start, mmap.MADV_DONTNEED)

    def close(self, threads: ThreadBudget = CALLING_THREAD) -> None:
        with self._lock:
            self._users -= 1
            if self._users:
                return
        # One long call would block every `mmap` in the process.
        threads.map(lambda start: self.drop_pages(start, start + BATCH_BYTES), range(0, self._size, BATCH_BYTES))
        _libc.munmap(self.address, self._size)


def _digest_mapped(address: int, chunks: Iterable[tuple[int, int]]) -> bytes:
    """Return the digests of chunks at offsets from `address`. Raises `OSError` in place of SIGBUS."""
    return _digest.digest_mapped(address, array("Q", itertools.chain.from_iterable(chunks)).tobytes())


def _find_mapped(fields: int, address: int, spans: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    state = _digest.new_state()
    return [(offset, length) for offset, length in spans if _digest.update(state, address + offset, length, fields)]


def _batches(chunks: Iterable[tuple[int, int]]) -> Iterator[list[tuple[int, int]]]:
    batch, nbytes = [], 0
    for chunk in chunks:
        batch.append(chunk)
        nbytes += chunk[1]
        if nbytes >= BATCH_BYTES:
            yield batch
            batch, nbytes = [], 0
    if batch:
        yield batch


def _may_proceed(nbytes: int, cancel: Callable[[], bool] | None, pace: Callable[[int], object] | None) -> bool:
    if cancel is not None and cancel():
        return False
    if pace is not None:
        pace(nbytes)
    return True
