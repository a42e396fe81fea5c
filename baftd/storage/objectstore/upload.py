"""Upload a shard from a slot with a concurrent multipart upload, verifying each part before it is sent.

A process that can write to the slot can change or truncate it at any time. Each part is therefore copied with `preadv`
into a private buffer, so that the hashed bytes are the bytes sent. The store assembles the object only after the last
part, so partial objects are never visible. Memory use is `MAX_CONCURRENT_PARTS` + 2 parts.

`TransferWatchdog` aborts an upload that stalls or exceeds its deadline. After an orderly failure (damage, fencing, or
cancellation between parts) the uploaded parts are deleted. If the store is unresponsive, they remain.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from dataclasses import dataclass

from baftd.errors import BaftError, Degraded
from baftd.storage.base.interface import ShardWrite
from baftd.storage.io.writer import SequentialReader, TransferControl
from baftd.storage.objectstore.client import ObjectStoreClient, run_abortable
from baftd.storage.objectstore.errors import translate_store_error

__all__ = ["MAX_CONCURRENT_PARTS", "PART_BYTES", "STALL_TIMEOUT", "TransferWatchdog", "Upload", "part_size"]

PART_BYTES = 8 << 20
"""Default part size. Stores accept at most 10,000 parts, equal in size except the last. S3 requires at least 5 MiB."""
MAX_CONCURRENT_PARTS = 8
"""Maximum number of parts in flight."""
MAX_CONCURRENT_UPLOADS = 8
"""Maximum number of shards in flight in one process, which bounds the buffers at 640 MiB with the default part size."""
_upload_slots = threading.BoundedSemaphore(MAX_CONCURRENT_UPLOADS)
STALL_TIMEOUT = 60.0
"""Seconds without a completed part after which a transfer is aborted."""
_MAX_PARTS = 9000
_CANCEL_GRACE = 5.0
"""Seconds that a canceled upload gets to delete its parts."""


def part_size(length: int) -> int:
    """Return the part size for an object of `length` bytes: `PART_BYTES`, or more whole MiB if needed."""
    minimum = -(-length // _MAX_PARTS)
    return max(PART_BYTES, -(-minimum // (1 << 20)) << 20)


class TransferWatchdog:
    """Decides when to abort a transfer: on cancellation, at its deadline, or after a stall."""

    def __init__(self, operation: str, bounds: TransferControl, stall_timeout: float = STALL_TIMEOUT) -> None:
        self._operation = operation
        self._bounds = bounds
        self._stall_timeout = stall_timeout
        self._last_progress = bounds.clock()
        self._cancelled: float | None = None

    def record_progress(self) -> None:
        """Record that the transfer made progress."""
        self._last_progress = self._bounds.clock()

    def abort_reason(self) -> BaftError | None:
        """Return the error to abort the transfer with, or None to continue."""
        now, bounds = self._bounds.clock(), self._bounds
        if bounds.cancel is not None and bounds.cancel.is_set():
            self._cancelled = self._cancelled if self._cancelled is not None else now
            if now - self._cancelled > _CANCEL_GRACE:
                return Degraded(f"{self._operation} was canceled.")
        if bounds.deadline is not None and now >= bounds.deadline:
            return Degraded(
                f"{self._operation} did not finish before its deadline.",
                hint="The store is too slow: raise durable_timeout, durable_every or durable_rate.",
            )
        if now - self._last_progress > self._stall_timeout:
            return Degraded(
                f"{self._operation} was aborted: no part was transferred for {self._stall_timeout:g} s.",
                hint="Run `baftd doctor` to test the store.",
            )
        return None


class _BufferPool:
    """Reuses part buffers once obstore releases them, because faulting in new pages costs more than the copy."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._in_use: list[tuple[bytearray, memoryview]] = []

    def take(self, size: int) -> memoryview:
        """Return an unused buffer of `size` bytes, at most one part."""
        for number, (_, view) in enumerate(self._in_use):
            try:
                view.release()
            except BufferError:  # still in flight
                continue
            buffer, _ = self._in_use.pop(number)
            break
        else:
            buffer = bytearray(self._size)
        part = memoryview(buffer)[:size]
        self._in_use.append((buffer, part))
        return part


@dataclass
class Upload:
    """Uploads one shard.

    `label` identifies it in errors, for example "rank 3: s3://ckpt/gpt/step-8.e1/rank-00003.safetensors".
    `before_complete` runs in a separate thread once all parts are submitted. If it raises, the upload is aborted and no
    object is created.
    """

    store: ObjectStoreClient
    shard: ShardWrite
    bounds: TransferControl
    label: str
    before_complete: Callable[[], object]
    stall_timeout: float = STALL_TIMEOUT
    _offset: int = 0

    def run(self, name: str) -> str:
        """Write the object `name` and return its ETag.

        Raises `VerificationFailed` if a chunk does not match its digest, `Degraded` or `NoRoom`. Errors from
        `before_complete` propagate.
        """
        with _upload_slots:
            return self._upload(name)

    def _upload(self, name: str) -> str:
        import obstore

        self._part = part_size(self.shard.length)
        self._buffers = _BufferPool(min(self._part, self.shard.length))
        self._reader = SequentialReader(self.shard, self.label)
        self._watchdog = TransferWatchdog(f"writing {self.label}", self.bounds, self.stall_timeout)

        async def work() -> str:
            done = await obstore.put_async(
                self.store.bulk,
                name,
                self,
                use_multipart=self.shard.length > self._part,  # otherwise a single request
                chunk_size=self._part,
                max_concurrency=MAX_CONCURRENT_PARTS,
            )
            return done["e_tag"] or ""

        try:
            tag = run_abortable(work, self._watchdog.abort_reason)
        except BaftError:
            raise
        except Exception as error:  # obstore's exceptions have no common base class
            raise translate_store_error(error, self.store.operation, f"{self.store.url}/{name}") from error
        self._report_progress(self.shard.length)
        return tag

    def __aiter__(self) -> Upload:
        return self

    async def __anext__(self) -> memoryview:
        """Return the next part. obstore calls this whenever it has capacity for another one.

        Blocking the event loop is harmless here, because obstore sends from its own threads.
        """
        self._watchdog.record_progress()
        if self._offset >= self.shard.length:
            await asyncio.to_thread(self.before_complete)
            self._watchdog.record_progress()
            raise StopAsyncIteration
        size = min(self._part, self.shard.length - self._offset)
        self.bounds.admit(size, f"writing {self.label}")
        part = self._buffers.take(size)
        if self.shard.stream is None:
            self._reader.read_into(part)
        else:
            await asyncio.to_thread(self._reader.read_into, part)  # The stream may run an event loop of its own.
        self._offset += size
        self._report_progress(self._offset - MAX_CONCURRENT_PARTS * self._part)
        self._watchdog.record_progress()
        return part

    def _report_progress(self, done: int) -> None:
        if self.bounds.progress is not None and done > 0:
            self.bounds.progress(done)
