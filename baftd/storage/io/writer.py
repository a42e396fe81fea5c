"""Write a shard from a slot to a file, bypassing the page cache and verifying it on the way.

Two low-priority threads map 16 MiB blocks of the slot and write them with O_DIRECT. Each chunk is hashed *after* its
last byte is written, so any earlier change to the slot is detected. On two cores with 1 GiB, this reached 0.93-0.95 of
the throughput of a bare O_DIRECT write; copying blocks into private buffers first reached 0.65-0.70.

Any process that can write to a slot can also truncate it, and touching a truncated mapping raises SIGBUS. Therefore
only the kernel dereferences the mapping, which turns the fault into an error. Data for hashing is read with `preadv`
into a buffer that fits in the CPU cache.

If O_DIRECT is unsupported, the blocks go through the page cache. Writeback starts immediately and is awaited one block
later, so only a few blocks are cached at a time.

A shard that comes as a stream is written by one thread, from a private buffer that is hashed first.
"""

from __future__ import annotations

import bisect
import contextlib
import errno
import mmap
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import TypeVar

from baftd.errors import BaftError, Degraded, VerificationFailed
from baftd.storage.base.interface import Cancel, Limiter, ShardWrite
from baftd.storage.base.stream import BlockReader
from baftd.storage.io.file_ops import FileOps, enable_direct_io

__all__ = ["BLOCK", "PAGE", "BulkWriter", "TransferControl", "check_slot_chunk", "read_slot", "run_niced", "share_work"]

T = TypeVar("T")

PAGE = 4096
"""Alignment of buffers, offsets and lengths for direct I/O. Independent of the host's page size."""
BLOCK = 16 << 20
"""Bytes mapped and written at once."""
HASH_BUFFER_BYTES = 256 << 10
"""Bytes read and hashed at once."""
THREADS = 2
NICE = 10
STOP_TIMEOUT = 10.0
"""Seconds that an interrupted caller waits for each of its threads, which may be blocked on a file system."""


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
        self.check(what)
        delay = self.limiter(nbytes) if self.limiter is not None else 0.0
        if delay <= 0:
            return
        if self.deadline is not None:
            delay = min(delay, max(0.0, self.deadline - self.clock()))
        (self.cancel if self.cancel is not None else threading.Event()).wait(delay)
        self.check(what)

    def for_readback(self, written: int) -> TransferControl:
        """Return the control for reading back this transfer's `written` bytes, which counts as its progress."""
        report = self.progress
        return replace(self, limiter=None, progress=report and (lambda _: report(written)))

    def check(self, what: str) -> None:
        """Raise `Degraded` if canceled or past the deadline."""
        if self.cancel is not None and self.cancel.is_set():
            raise Degraded(f"{what} was canceled.")
        if self.deadline is not None and self.clock() >= self.deadline:
            raise Degraded(
                f"{what} did not finish before its deadline.",
                hint="The storage is too slow for this checkpoint schedule: raise durable_every or durable_rate.",
            )


@dataclass
class BulkWriter:
    """Writes one shard to a file.

    `label` identifies it in errors, for example "rank 3: /ckpt/gpt/step-8.e1/rank-00003.safetensors".
    """

    ops: FileOps
    shard: ShardWrite
    bounds: TransferControl
    label: str
    block: int = BLOCK
    threads: int = THREADS
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _written: int = 0
    _pending_blocks: dict[int, int] = field(default_factory=dict)
    _direct: bool = False

    def write(self, path: str) -> int:
        """Create `path`, which must not exist, and write the shard. Return the open descriptor, not yet synced.

        Raises `VerificationFailed` if a chunk does not match its digest. `OSError` and errors from
        `TransferControl.admit` propagate. The caller removes the file after an error.
        """
        offsets = [offset for offset, _ in self.shard.chunks]
        for number, (offset, size) in enumerate(self.shard.chunks):
            self._pending_blocks[number] = (offset + size - 1) // self.block - offset // self.block + 1
        fd = self.ops.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            self._direct = enable_direct_io(self.ops, fd)
            self.ops.preallocate(fd, self.shard.length + -self.shard.length % PAGE)
            threads = self.threads if self.shard.stream is None else 1
            share_work(range(0, self.shard.length, self.block), threads, lambda starts: self._work(fd, offsets, starts))
            self.ops.truncate(fd, self.shard.length)
        except BaseException:
            self.ops.close(fd)
            raise
        return fd

    def _work(self, fd: int, offsets: list[int], starts: Iterator[int]) -> None:
        previous_block: tuple[int, int] | None = None
        write_block = self._slot_writer(fd, offsets) if self.shard.stream is None else self._stream_writer(fd)
        for start in starts:
            size = min(self.block, self.shard.length - start)
            self.bounds.admit(size, f"writing {self.label}")
            write_block(start, size)
            if not self._direct:
                self.ops.start_writeback(fd, start, size)
                if previous_block is not None:
                    self.ops.finish_writeback(fd, *previous_block)
                previous_block = (start, size)
            with self._lock:
                self._written += size
                written = self._written
            if self.bounds.progress is not None:
                self.bounds.progress(written)

    def _slot_writer(self, fd: int, offsets: list[int]) -> Callable[[int, int], None]:
        """Return a function that writes and verifies the block of the slot with a given start and size."""
        hash_buffer = memoryview(bytearray(min(HASH_BUFFER_BYTES, self.shard.length)))

        def write_block(start: int, size: int) -> None:
            self._write_block(fd, start, size)
            self._verify_written_chunks(offsets, start, size, hash_buffer)

        return write_block

    def _stream_writer(self, fd: int) -> Callable[[int, int], None]:
        """Return the same for a stream, whose blocks must be written in order."""
        reader = SequentialReader(self.shard, self.label)
        buffer = memoryview(mmap.mmap(-1, self.block))

        def write_block(start: int, size: int) -> None:
            reader.read_into(buffer[:size])
            self._write_all(fd, buffer[: size + -size % PAGE], start)

        return write_block

    def _map(self, start: int, size: int) -> memoryview:
        """Map `size` bytes of the shard at `start`, both multiples of `PAGE`.

        Only the kernel may dereference the result. It is unmapped when its last reference is dropped.
        """
        self._check_not_truncated()
        offset = self.shard.offset + start
        padding = offset % mmap.ALLOCATIONGRANULARITY  # the host's pages may be larger than PAGE
        window = mmap.mmap(
            self.shard.fd,
            padding + size,
            flags=mmap.MAP_SHARED | getattr(mmap, "MAP_POPULATE", 0),
            prot=mmap.PROT_READ,
            offset=offset - padding,
        )
        return memoryview(window)[padding:]

    def _check_not_truncated(self) -> None:
        if os.fstat(self.shard.fd).st_size < self.shard.offset + self.shard.length:
            raise VerificationFailed(
                f"{self.label}: the slot was truncated to less than the shard's {self.shard.length} bytes."
            )

    def _write_block(self, fd: int, start: int, size: int) -> None:
        aligned = size - size % PAGE
        try:
            if aligned:
                self._write_all(fd, self._map(start, aligned), start)
            if aligned < size:  # last block only: copy the shard's tail to a separate page
                page = memoryview(mmap.mmap(-1, PAGE))
                read_slot(self.shard, self.label, page[: size - aligned], start + aligned)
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
        while number < len(self.shard.chunks) and offsets[number] < end:
            offset, length = self.shard.chunks[number]
            last = offset >= start and offset + length <= end
            if not last:
                with self._lock:
                    self._pending_blocks[number] -= 1
                    last = self._pending_blocks[number] == 0
            if last:
                self._verify_chunk(number, piece)
            number += 1

    def _verify_chunk(self, number: int, piece: memoryview) -> None:
        offset, size = self.shard.chunks[number]
        found = self.shard.hasher(offset, size)
        for at in range(0, size, len(piece)):
            part = piece[: min(len(piece), size - at)]
            read_slot(self.shard, self.label, part, offset + at)
            found.update(part)
        check_slot_chunk(self.shard, self.label, number, found.digest())


class SequentialReader:
    """Reads a shard from its start to its end, and verifies each chunk as its last byte is read."""

    def __init__(self, shard: ShardWrite, label: str) -> None:
        self._shard = shard
        self._label = label
        self._stream = BlockReader(shard.stream()) if shard.stream is not None else None
        self._offset = 0
        self._chunk = 0
        self._begin_chunk()

    def read_into(self, buffer: memoryview) -> None:
        """Fill `buffer` with the next bytes. Raises `VerificationFailed`, or the stream's error."""
        if self._stream is None:
            read_slot(self._shard, self._label, buffer, self._offset)
        else:
            self._stream.fill(buffer)
        self._offset += len(buffer)
        at = 0
        while at < len(buffer):
            size = min(self._chunk_remaining, len(buffer) - at)
            self._digest.update(buffer[at : at + size])
            at += size
            self._chunk_remaining -= size
            if self._chunk_remaining == 0:
                self._verify_chunk()

    def _verify_chunk(self) -> None:
        check_slot_chunk(self._shard, self._label, self._chunk, self._digest.digest())
        self._chunk += 1
        if self._chunk < len(self._shard.chunks):
            self._begin_chunk()

    def _begin_chunk(self) -> None:
        offset, self._chunk_remaining = self._shard.chunks[self._chunk]
        self._digest = self._shard.hasher(offset, self._chunk_remaining)


def read_slot(shard: ShardWrite, label: str, buffer: memoryview, start: int) -> None:
    """Fill `buffer` from byte `start` of a shard. Raise `VerificationFailed` if its slot was truncated."""
    done = 0
    while done < len(buffer):
        got = os.preadv(shard.fd, [buffer[done:]], shard.offset + start + done)
        if got == 0:
            raise VerificationFailed(f"{label}: the slot was truncated to less than the shard's {shard.length} bytes.")
        done += got


def check_slot_chunk(shard: ShardWrite, label: str, number: int, digest: bytes) -> None:
    """Raise `VerificationFailed` unless `digest`, computed from the slot, is the one that the chunk was sealed with."""
    if digest != shard.digests[16 * number : 16 * number + 16]:
        offset, size = shard.chunks[number]
        cause = "the slot has changed since it was sealed" if shard.stream is None else "its source has changed"
        raise VerificationFailed(
            f"{label}: chunk {number} of {len(shard.chunks)} (bytes {offset} to {offset + size} of the shard) "
            f"does not match its digest; {cause}. The shard was not written."
        )


def share_work(items: Sequence[T], threads: int, work: Callable[[Iterator[T]], None]) -> None:
    """Run `work` like `run_niced`. Each thread's iterator yields the next free item, and ends if any thread fails."""
    remaining, lock = iter(items), threading.Lock()

    def take(stop: threading.Event) -> Iterator[T]:
        while not stop.is_set():
            with lock:
                item = next(remaining, None)
            if item is None:
                return
            yield item

    run_niced(min(threads, len(items)), lambda stop: work(take(stop)))


def run_niced(threads: int, work: Callable[[threading.Event], None]) -> None:
    """Run `work(stop)` in `threads` low-priority threads and wait for them.

    `work` must return when it runs out of work or `stop` is set. An error in any thread sets `stop` and is re-raised.
    So does an interruption of the caller, whose cleanup must not close or remove files that the threads still use.
    """
    stop = threading.Event()
    errors: list[BaseException] = []
    finished = threading.Semaphore(0)

    def body() -> None:
        try:
            with contextlib.suppress(PermissionError):  # in some sandboxes
                me = threading.get_native_id()
                os.setpriority(os.PRIO_PROCESS, me, max(NICE, os.getpriority(os.PRIO_PROCESS, me)))
            work(stop)
        except BaseException as error:  # noqa: BLE001 - re-raised in the calling thread
            errors.append(error)
            stop.set()
        finally:
            finished.release()

    workers = [threading.Thread(target=body, name=f"baftd-bulk-{number}", daemon=True) for number in range(threads)]
    try:
        for thread in workers:
            thread.start()
        for thread in workers:
            thread.join()
    except KeyboardInterrupt:
        stop.set()
        for thread in workers:
            if thread.ident is not None:
                finished.acquire(timeout=STOP_TIMEOUT)  # A `join` that follows an interrupted one may return at once.
        raise
    if errors:
        # A baftd error is more informative than an OS error that it caused.
        raise next((error for error in errors if isinstance(error, BaftError)), errors[0])
