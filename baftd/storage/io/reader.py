"""Read a shard and verify each chunk against its digest.

Two low-priority threads read runs of whole chunks, up to 8 MiB each, into page-aligned buffers. They use O_DIRECT, so
that the data comes from the device and not from the page cache. If O_DIRECT is unsupported, they use buffered reads and
drop the pages afterwards.
"""

from __future__ import annotations

import bisect
import errno
import mmap
import threading
from collections.abc import Container, Iterable, Iterator
from dataclasses import dataclass, field

import xxhash

from baftd.errors import NoRoom, VerificationFailed
from baftd.storage.base.interface import ChunkSelector, ChunkTable, Sink
from baftd.storage.base.manifests import ShardManifest
from baftd.storage.base.verify_checkpoint import describe_damage
from baftd.storage.io.file_ops import FileOps, enable_direct_io
from baftd.storage.io.writer import PAGE, TransferControl, share_work

__all__ = ["MAX_RUN_BYTES", "THREADS", "ShardRead", "UncachedFile", "chunk_runs", "read_file"]

MAX_RUN_BYTES = 8 << 20
"""Maximum size of one read. No chunk is larger."""
THREADS = 2


@dataclass
class ShardRead:
    """One verified read of a shard from any backend, which calls `admit` and then `deliver` for each run of chunks.

    Thread-safe. `label` identifies the shard in errors. Raises `NoRoom` if the shard does not fit in `sink`.
    """

    manifest: ShardManifest
    bounds: TransferControl
    label: str
    sink: Sink | None = None
    select: ChunkSelector | None = None
    stop_at_first: bool = True
    """Raise at the first damaged chunk instead of collecting them all. If False, the sink may receive bad data."""
    damaged: list[int] = field(default_factory=list)
    """The sorted indices of the damaged chunks."""
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _done: int = 0

    def __post_init__(self) -> None:
        nbytes, sink = self.manifest.nbytes, self.sink
        if sink is not None and nbytes > sink.capacity:
            raise NoRoom(f"{self.label} has {nbytes} bytes, but the destination holds only {sink.capacity}.")
        self.table = self.manifest.chunks()
        self.runs = chunk_runs(self.table, self.select(self.table) if self.select is not None else None)

    def extent(self, first: int, last: int) -> tuple[int, int]:
        """Return the offset and length of a run."""
        start = self.table[first][0]
        return start, sum(self.table[last]) - start

    def admit(self, first: int, last: int) -> tuple[int, int]:
        """Return the extent of a run once it may be read. Raises like `TransferControl.admit`."""
        start, size = self.extent(first, last)
        self.bounds.admit(size, f"reading {self.label}")
        return start, size

    def deliver(self, first: int, last: int, data: memoryview, damaged: Iterable[int] | None = None) -> None:
        """Verify a run, unless the caller knows its `damaged` chunks, and write it to the sink.

        Raises `VerificationFailed` for damage if `stop_at_first` is set.
        """
        start, size = self.extent(first, last)
        for number in self._find_damaged(first, last, data) if damaged is None else damaged:
            if self.stop_at_first:
                raise VerificationFailed(f"{describe_damage(self.label, self.table, number)}.")
            with self._lock:
                bisect.insort(self.damaged, number)
        if self.sink is not None:
            self.sink.write(start, data)
        with self._lock:
            done = self._done = self._done + size
        if self.bounds.progress is not None:
            self.bounds.progress(done)

    def _find_damaged(self, first: int, last: int, data: memoryview) -> Iterator[int]:
        start, digests = self.table[first][0], self.manifest.digests
        for number in range(first, last + 1):
            offset, size = self.table[number]
            chunk = data[offset - start : offset - start + size]
            if len(chunk) != size or xxhash.xxh3_128_digest(chunk) != digests[16 * number : 16 * number + 16]:
                yield number


class UncachedFile:
    """Reads the open file `fd` from the device: with O_DIRECT if `direct` and supported, or else dropping its pages."""

    def __init__(self, ops: FileOps, fd: int, *, direct: bool = True) -> None:
        self._ops = ops
        self._fd = fd
        self._direct = direct and enable_direct_io(ops, fd)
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


def read_file(ops: FileOps, fd: int, read: ShardRead, threads: int = THREADS) -> None:
    """Carry out `read` on an open shard file. `OSError` and errors from `read` propagate."""
    file = UncachedFile(ops, fd)

    def work(runs: Iterator[tuple[int, int]]) -> None:
        # A read is extended to a page boundary at both ends.
        buffer = memoryview(mmap.mmap(-1, max(read.extent(*run)[1] for run in read.runs) + 2 * PAGE))
        for first, last in runs:
            start, size = read.admit(first, last)
            misalignment = start % PAGE
            end = misalignment + size
            got = file.fill(buffer[: end + -end % PAGE], start - misalignment)
            read.deliver(first, last, buffer[misalignment : min(got, end)])

    share_work(read.runs, threads, work)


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
