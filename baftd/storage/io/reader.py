"""Read a shard file and verify each chunk against its digest.

Two low-priority threads read runs of whole chunks, up to 8 MiB each, into page-aligned buffers. They use O_DIRECT, so
that the data comes from the device and not from the page cache. If O_DIRECT is unsupported, they use buffered reads and
drop the pages afterwards.
"""

from __future__ import annotations

import errno
import mmap
import os
import threading
from collections.abc import Container, Iterator
from dataclasses import dataclass, field

import xxhash

from baftd.errors import VerificationFailed
from baftd.storage.base.interface import ChunkTable, Sink
from baftd.storage.io.file_ops import DIRECT, FileOps
from baftd.storage.io.writer import PAGE, TransferControl, run_niced

__all__ = [
    "MAX_RUN_BYTES",
    "THREADS",
    "BulkReader",
    "UncachedFile",
    "chunk_runs",
    "describe_damage",
    "find_damaged_chunks",
]

MAX_RUN_BYTES = 8 << 20
"""Maximum size of one read. No chunk is larger."""
THREADS = 2


def find_damaged_chunks(
    table: ChunkTable, digests: bytes, first: int, last: int, start: int, data: memoryview
) -> Iterator[int]:
    """Yield the indices from `first` to `last` whose chunks do not match their digests.

    `data` starts at byte `start` of the shard.
    """
    for number in range(first, last + 1):
        offset, size = table[number]
        chunk = data[offset - start : offset - start + size]
        if len(chunk) != size or xxhash.xxh3_128_digest(chunk) != digests[16 * number : 16 * number + 16]:
            yield number


def describe_damage(what: str, table: ChunkTable, number: int) -> str:
    """Format a message about a damaged chunk of the shard `what`."""
    offset, size = table[number]
    return f"{what}: chunk {number} of {len(table)} (bytes {offset} to {offset + size}) does not match its digest"


class UncachedFile:
    """Reads the open file `fd` from the device: with O_DIRECT if `direct` and supported, or else dropping its pages."""

    def __init__(self, ops: FileOps, fd: int, *, direct: bool = True) -> None:
        self._ops = ops
        self._fd = fd
        self._direct = False
        try:
            if direct and DIRECT:
                ops.set_direct(fd, True)
                self._direct = True
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
        self._size = ops.size(fd)
        if not self._direct:
            ops.finish_writeback(fd, 0, self._size)  # drop cached pages, so that reads hit the device

    def fill(self, buffer: memoryview, offset: int) -> int:
        """Read until `buffer` is full or the file ends, and return the byte count. Arguments are page-aligned."""
        done = 0
        while done < len(buffer):
            direct = self._direct  # another thread may fall back to buffered I/O during this read
            try:
                got = self._ops.pread_into(self._fd, buffer[done:], offset + done)
            except OSError as error:
                if error.errno != errno.EINVAL or not direct:
                    raise
                self._ops.set_direct(self._fd, False)
                self._direct = False
                continue
            if got == 0:
                break
            if self._direct and got % PAGE and offset + done + got < self._size:
                got -= got % PAGE  # short read in mid-file: continue from a page boundary
                if got == 0:
                    raise OSError(errno.EIO, "the file system returned less than a page")
            done += got
            if self._direct and done % PAGE:
                break
        if not self._direct:
            self._ops.finish_writeback(self._fd, offset, len(buffer))
        return done


@dataclass
class BulkReader:
    """Reads and verifies one shard file. `label` identifies it in errors."""

    ops: FileOps
    table: ChunkTable
    digests: bytes
    bounds: TransferControl
    label: str
    sink: Sink | None = None
    stop_at_first: bool = True
    """Raise at the first damaged chunk instead of collecting them all. If False, the sink may receive bad data."""
    threads: int = THREADS
    only: Container[int] | None = None
    """The indices of the chunks to read, or None for all."""
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _next: int = 0
    _read: int = 0
    _bad: list[int] = field(default_factory=list)

    def read(self, path: str) -> list[int]:
        """Read the file and return the sorted indices of its damaged chunks.

        Raises `VerificationFailed` at the first damaged chunk if `stop_at_first` is set. `OSError` and errors from
        `TransferControl.admit` propagate.
        """
        fd = self.ops.open(path, os.O_RDONLY)
        try:
            return self.read_open(fd)
        finally:
            self.ops.close(fd)

    def read_open(self, fd: int) -> list[int]:
        """Read an open file like `read`."""
        file = UncachedFile(self.ops, fd)
        runs = chunk_runs(self.table, self.only)
        run_niced(max(1, min(self.threads, len(runs))), lambda stop: self._work(file, runs, stop))
        return sorted(self._bad)

    def _work(self, file: UncachedFile, runs: list[tuple[int, int]], stop: threading.Event) -> None:
        buffer_size = max((self._extent(first, last)[1] for first, last in runs), default=0)
        buffer = memoryview(mmap.mmap(-1, buffer_size + PAGE)) if buffer_size else memoryview(b"")
        while not stop.is_set():
            with self._lock:
                number = self._next
                self._next += 1
            if number >= len(runs):
                break
            first, last = runs[number]
            start, size = self._extent(first, last)
            self.bounds.admit(size, f"reading {self.label}")
            misalignment = start % PAGE
            got = file.fill(buffer[: _round_up_to_page(misalignment + size)], start - misalignment)
            view = buffer[misalignment : misalignment + max(0, min(got - misalignment, size))]
            self._verify_and_deliver(first, last, start, view)
            with self._lock:
                self._read += size
                read = self._read
            if self.bounds.progress is not None:
                self.bounds.progress(read)

    def _extent(self, first: int, last: int) -> tuple[int, int]:
        start = self.table[first][0]
        return start, sum(self.table[last]) - start

    def _verify_and_deliver(self, first: int, last: int, start: int, view: memoryview) -> None:
        for number in find_damaged_chunks(self.table, self.digests, first, last, start, view):
            if self.stop_at_first:
                raise VerificationFailed(f"{describe_damage(self.label, self.table, number)}.")
            with self._lock:
                self._bad.append(number)
        if self.sink is not None:
            self.sink.write(start, view)


def chunk_runs(table: ChunkTable, only: Container[int] | None = None) -> list[tuple[int, int]]:
    """Group all chunks, or those in `only`, into runs of at most `MAX_RUN_BYTES`.

    Return each run's first and last index.
    """
    runs: list[tuple[int, int]] = []
    for number, (offset, size) in enumerate(table):
        if only is not None and number not in only:
            continue
        if runs and runs[-1][1] == number - 1 and offset + size - table[runs[-1][0]][0] <= MAX_RUN_BYTES:
            runs[-1] = (runs[-1][0], number)
        else:
            runs.append((number, number))
    return runs


def _round_up_to_page(length: int) -> int:
    return -(-length // PAGE) * PAGE
