"""Write a shard from a slot to a file, bypassing the page cache and verifying it on the way.

Two low-priority threads map 16 MiB blocks of the slot and write them with O_DIRECT. Each chunk is hashed *after* its
last byte is written, so any earlier change to the slot is detected. On two cores with 1 GiB, this reached 0.93-0.95 of
the throughput of a bare O_DIRECT write; copying blocks into private buffers first reached 0.65-0.70.

Any process that can write to a slot can also truncate it, and touching a truncated mapping raises SIGBUS. Therefore
only the kernel dereferences the mapping, which turns the fault into an error. Data for hashing is read with `preadv`
into a buffer that fits in the CPU cache.

If O_DIRECT is unsupported, the blocks go through the page cache. Writeback starts immediately and is awaited one block
later, so only a few blocks are cached at a time.
"""

from __future__ import annotations

import bisect
import contextlib
import errno
import mmap
import os
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

from baftd.errors import BaftError, Degraded, VerificationFailed
from baftd.storage.base.interface import Cancel, ChunkTable, HasherFactory, Limiter, plain_hasher
from baftd.storage.io.file_ops import DIRECT, FileOps

__all__ = ["BLOCK", "PAGE", "BulkWriter", "TransferControl", "describe_changed_slot", "run_niced"]

PAGE = 4096
"""Alignment of buffers, offsets and lengths for direct I/O. Independent of the host's page size."""
BLOCK = 16 << 20
"""Bytes mapped and written at once."""
HASH_BUFFER_BYTES = 256 << 10
"""Bytes read and hashed at once."""
THREADS = 2
NICE = 10


@dataclass(frozen=True)
class TransferControl:
    """Rate limit, cancellation, deadline and progress callback of a transfer. `deadline` is in `clock` seconds."""

    clock: Callable[[], float]
    limiter: Limiter | None = None
    cancel: Cancel | None = None
    deadline: float | None = None
    progress: Callable[[int], None] | None = None

    def admit(self, nbytes: int, what: str) -> None:
        """Wait until the limiter admits `nbytes`. Raise `Degraded` if canceled or past the deadline."""
        self._check(what)
        delay = self.limiter(nbytes) if self.limiter is not None else 0.0
        if delay <= 0:
            return
        if self.deadline is not None:
            delay = min(delay, max(0.0, self.deadline - self.clock()))
        (self.cancel if self.cancel is not None else threading.Event()).wait(delay)
        self._check(what)

    def _check(self, what: str) -> None:
        if self.cancel is not None and self.cancel.is_set():
            raise Degraded(f"{what} was canceled. No partial data was left behind.")
        if self.deadline is not None and self.clock() >= self.deadline:
            raise Degraded(
                f"{what} did not finish before its deadline. No partial data was left behind.",
                hint="The storage is too slow for this checkpoint schedule: raise durable_every or durable_rate.",
            )


@dataclass
class BulkWriter:
    """Writes one shard, which `source_fd` contains at `source_offset`, a multiple of `PAGE`.

    `table` and `digests` describe its chunks, as in `ShardWrite`. `label` identifies it in errors, for example "rank 3:
    /ckpt/gpt/step-8.e1/rank-00003.safetensors".
    """

    ops: FileOps
    source_fd: int
    source_offset: int
    length: int
    table: ChunkTable
    digests: bytes
    bounds: TransferControl
    label: str
    block: int = BLOCK
    threads: int = THREADS
    hasher: HasherFactory = plain_hasher
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _next: int = 0
    _written: int = 0
    _pending_blocks: dict[int, int] = field(default_factory=dict)
    _direct: bool = False

    def write(self, path: str) -> int:
        """Create `path`, which must not exist, and write the shard. Return the open descriptor, not yet synced.

        Raises `VerificationFailed` if a chunk does not match its digest. `OSError` and errors from
        `TransferControl.admit` propagate. The caller removes the file after an error.
        """
        offsets = [offset for offset, _ in self.table]
        for number, (offset, size) in enumerate(self.table):
            self._pending_blocks[number] = (offset + size - 1) // self.block - offset // self.block + 1
        fd = self.ops.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            self._direct = self._enable_direct_io(fd)
            self.ops.preallocate(fd, _round_up_to_page(self.length))
            blocks = -(-self.length // self.block)
            run_niced(min(self.threads, blocks), lambda stop: self._work(fd, offsets, stop))
            self.ops.truncate(fd, self.length)
        except BaseException:
            self.ops.close(fd)
            raise
        return fd

    def _enable_direct_io(self, fd: int) -> bool:
        if not DIRECT:
            return False
        try:
            self.ops.set_direct(fd, True)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return False
        return True

    def _work(self, fd: int, offsets: list[int], stop: threading.Event) -> None:
        previous_block: tuple[int, int] | None = None
        hash_buffer = memoryview(bytearray(min(HASH_BUFFER_BYTES, self.length)))
        while not stop.is_set():
            with self._lock:
                start = self._next
                self._next += self.block
            if start >= self.length:
                break
            size = min(self.block, self.length - start)
            self.bounds.admit(size, f"writing {self.label}")
            self._write_block(fd, start, size)
            if not self._direct:
                self.ops.start_writeback(fd, start, size)
                if previous_block is not None:
                    self.ops.finish_writeback(fd, *previous_block)
                previous_block = (start, size)
            self._verify_written_chunks(offsets, start, size, hash_buffer)
            with self._lock:
                self._written += size
                written = self._written
            if self.bounds.progress is not None:
                self.bounds.progress(written)

    def _map(self, start: int, size: int) -> memoryview:
        """Map `size` bytes of the shard at `start`, both multiples of `PAGE`.

        Only the kernel may dereference the result. It is unmapped when its last reference is dropped.
        """
        self._check_not_truncated()
        offset = self.source_offset + start
        padding = offset % mmap.ALLOCATIONGRANULARITY  # the host's pages may be larger than PAGE
        window = mmap.mmap(
            self.source_fd,
            padding + size,
            flags=mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0),
            prot=mmap.PROT_READ,
            offset=offset - padding,
        )
        return memoryview(window)[padding:]

    def _check_not_truncated(self) -> None:
        if os.fstat(self.source_fd).st_size < self.source_offset + self.length:
            raise VerificationFailed(
                f"{self.label}: the slot was truncated to less than the shard's {self.length} bytes."
            )

    def _read(self, buffer: memoryview, start: int) -> None:
        """Fill `buffer` from the shard."""
        done = 0
        while done < len(buffer):
            got = os.preadv(self.source_fd, [buffer[done:]], self.source_offset + start + done)
            if got == 0:
                raise VerificationFailed(f"{self.label}: the slot was truncated while it was being read.")
            done += got

    def _write_block(self, fd: int, start: int, size: int) -> None:
        aligned = size - size % PAGE
        try:
            if aligned:
                self._write_all(fd, self._map(start, aligned), start)
            if aligned < size:  # last block only: copy the shard's tail to a separate page
                page = memoryview(mmap.mmap(-1, PAGE))
                self._read(page[: size - aligned], start + aligned)
                self._write_all(fd, page, start + aligned)
        except OSError:
            self._check_not_truncated()  # a truncated mapping causes EFAULT or an empty write
            raise

    def _write_all(self, fd: int, data: memoryview, offset: int) -> None:
        done = 0
        while done < len(data):
            direct = self._direct  # another thread may fall back to buffered I/O during this write
            try:
                wrote = self.ops.pwrite(fd, data[done:], offset + done)
            except OSError as error:
                if error.errno != errno.EINVAL or not direct:
                    raise
                # Some file systems (overlay, some NFS) accept the flag but reject the write, or need more alignment.
                self.ops.set_direct(fd, False)
                self._direct = False
                continue
            if self._direct and done + wrote < len(data):
                wrote -= wrote % PAGE  # short write: continue from the last page boundary
            if wrote == 0:
                raise OSError(errno.EIO, "the file system accepted no bytes")
            done += wrote

    def _verify_written_chunks(self, offsets: list[int], start: int, size: int, piece: memoryview) -> None:
        """Verify the chunks that this block completed. Chunks that span blocks wait until all are written."""
        end = start + size
        number = bisect.bisect_right(offsets, start) - 1
        while number < len(self.table) and offsets[number] < end:
            offset, length = self.table[number]
            last = offset >= start and offset + length <= end
            if not last:
                with self._lock:
                    self._pending_blocks[number] -= 1
                    last = self._pending_blocks[number] == 0
            if last:
                self._verify_chunk(number, piece)
            number += 1

    def _verify_chunk(self, number: int, piece: memoryview) -> None:
        offset, size = self.table[number]
        found = self.hasher(offset, size)
        for at in range(0, size, len(piece)):
            part = piece[: min(len(piece), size - at)]
            self._read(part, offset + at)
            found.update(part)
        if found.digest() != self.digests[16 * number : 16 * number + 16]:
            raise VerificationFailed(describe_changed_slot(self.label, self.table, number))


def describe_changed_slot(label: str, table: ChunkTable, number: int) -> str:
    """Format the error for a chunk in a slot that does not match its digest."""
    offset, size = table[number]
    return (
        f"{label}: chunk {number} of {len(table)} (bytes {offset} to {offset + size} of the shard) "
        "does not match its digest; the slot has changed since it was sealed. The shard was not written."
    )


def run_niced(threads: int, work: Callable[[threading.Event], None]) -> None:
    """Run `work(stop)` in `threads` low-priority threads and wait for them.

    `work` must return when it runs out of work or `stop` is set. An error in any thread sets `stop` and is re-raised.
    """
    stop = threading.Event()
    errors: list[BaseException] = []

    def body() -> None:
        try:
            with contextlib.suppress(PermissionError):  # in some sandboxes
                me = threading.get_native_id()
                os.setpriority(os.PRIO_PROCESS, me, max(NICE, os.getpriority(os.PRIO_PROCESS, me)))
            work(stop)
        except BaseException as error:  # noqa: BLE001 - re-raised in the calling thread
            errors.append(error)
            stop.set()

    workers = [threading.Thread(target=body, name=f"baftd-bulk-{number}", daemon=True) for number in range(threads)]
    for thread in workers:
        thread.start()
    for thread in workers:
        thread.join()
    if errors:
        # A baftd error is more informative than an OS error that it caused.
        raise next((error for error in errors if isinstance(error, BaftError)), errors[0])


def _round_up_to_page(length: int) -> int:
    return -(-length // PAGE) * PAGE
