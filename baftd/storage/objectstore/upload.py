"""Upload a shard from a slot with a concurrent multipart upload, verifying each part before it is sent.

A process that can write to the slot can change or truncate it at any time. Each part is therefore copied with `preadv`
into a private buffer, so that the hashed bytes are the bytes sent. The store assembles the object only after the last
part, so partial objects are never visible. Memory use is `MAX_CONCURRENT_PARTS` + 2 parts.

`TransferWatchdog` aborts an upload that stalls or exceeds its deadline. After an orderly failure (damage, fencing, or
cancellation between parts) the uploaded parts are deleted. If the store is unresponsive, they remain.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass, field

import xxhash

from baftd.errors import BaftError, Degraded, VerificationFailed
from baftd.storage.base.interface import ChunkTable
from baftd.storage.io.writer import Bounds
from baftd.storage.objectstore.client import ObjectStoreAt, run_until
from baftd.storage.objectstore.errors import translate

__all__ = ["AT_ONCE", "PART", "STALL", "Patience", "Upload", "part_size"]

PART = 8 << 20
"""Default part size. Stores accept at most 10,000 parts, equal in size except the last. S3 requires at least 5 MiB."""
AT_ONCE = 8
"""Maximum number of parts in flight."""
STALL = 60.0
"""Seconds without a completed part after which a transfer is aborted."""
_MOST_PARTS = 9000
_GRACE = 5.0
"""Seconds that a canceled upload gets to delete its parts."""


def part_size(length: int) -> int:
    """Return the part size for an object of `length` bytes: `PART_BYTES`, or more whole MiB if needed."""
    minimum = -(-length // _MOST_PARTS)
    return max(PART, -(-minimum // (1 << 20)) << 20)


class Patience:
    """Decides when to abort a transfer: on cancellation, at its deadline, or after a stall."""

    def __init__(self, what: str, bounds: Bounds, stall: float = STALL) -> None:
        self._what = what
        self._bounds = bounds
        self._stall = stall
        self._heard = bounds.clock()
        self._cancelled: float | None = None

    def alive(self) -> None:
        """Record that the transfer made progress."""
        self._heard = self._bounds.clock()

    def give_up(self) -> BaftError | None:
        """Return the error to abort the transfer with, or None to continue."""
        now, bounds = self._bounds.clock(), self._bounds
        if bounds.cancel is not None and bounds.cancel.is_set():
            self._cancelled = self._cancelled if self._cancelled is not None else now
            if now - self._cancelled > _GRACE:
                return Degraded(f"{self._what} was canceled.")
        if bounds.deadline is not None and now >= bounds.deadline:
            return Degraded(
                f"{self._what} did not finish before its deadline.",
                hint="The store is too slow: raise durable_timeout, durable_every or durable_rate.",
            )
        if now - self._heard > self._stall:
            return Degraded(
                f"{self._what} was aborted: no part was transferred for {self._stall:g} s.",
                hint="Run `baftd doctor` to test the store.",
            )
        return None


class _Memory:
    """Reuses part buffers once obstore releases them, because faulting in new pages costs more than the copy."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._lent: list[tuple[bytearray, memoryview]] = []

    def take(self, size: int) -> memoryview:
        """Return an unused buffer of `size` bytes, at most one part."""
        for number, (_, view) in enumerate(self._lent):
            try:
                view.release()
            except BufferError:  # still in flight
                continue
            buffer, _ = self._lent.pop(number)
            break
        else:
            buffer = bytearray(self._size)
        part = memoryview(buffer)[:size]
        self._lent.append((buffer, part))
        return part


@dataclass
class Upload:
    """Uploads one shard, which `source_fd` contains at `source_offset`.

    `table` and `digests` describe its chunks, as in `ShardWrite`. `label` identifies it in errors, for example "rank 3:
    s3://ckpt/gpt/step-8.e1/rank-00003.safetensors". `before_complete` runs in a separate thread once all parts are
    submitted. If it raises, the upload is aborted and no object is created.
    """

    store: ObjectStoreAt
    source_fd: int
    source_offset: int
    length: int
    table: ChunkTable
    digests: bytes
    bounds: Bounds
    what: str
    before_end: Callable[[], object]
    stall: float = STALL
    _at: int = 0
    _chunk: int = 0
    _left: int = 0
    _digest: xxhash.xxh3_128 = field(default_factory=xxhash.xxh3_128)

    def run(self, name: str) -> str:
        """Write the object `name` and return its ETag.

        Raises `VerificationFailed` if a chunk does not match its digest, `Degraded` or `NoRoom`. Errors from
        `before_complete` propagate.
        """
        import obstore

        self._part = part_size(self.length)
        self._memory = _Memory(min(self._part, self.length))
        self._left = self.table[0][1]
        self._patience = Patience(f"writing {self.what}", self.bounds, self.stall)

        async def work() -> str:
            done = await obstore.put_async(
                self.store.bulk,
                name,
                self,
                use_multipart=self.length > self._part,  # otherwise a single request
                chunk_size=self._part,
                max_concurrency=AT_ONCE,
            )
            return done["e_tag"] or ""

        try:
            tag = run_until(work, self._patience.give_up)
        except BaftError:
            raise
        except Exception as error:  # obstore's exceptions have no common base class
            raise translate(error, self.store.what, f"{self.store.url}/{name}") from error
        self._tell(self.length)
        return tag

    def __aiter__(self) -> Upload:
        return self

    async def __anext__(self) -> memoryview:
        """Return the next part. obstore calls this whenever it has capacity for another one.

        Blocking the event loop is harmless here, because obstore sends from its own threads.
        """
        self._patience.alive()
        if self._at >= self.length:
            await asyncio.to_thread(self.before_end)
            self._patience.alive()
            raise StopAsyncIteration
        size = min(self._part, self.length - self._at)
        self.bounds.admit(size, f"writing {self.what}")
        part = self._memory.take(size)
        self._read(part)
        self._check(part)
        self._at += size
        self._tell(self._at - AT_ONCE * self._part)
        self._patience.alive()
        return part

    def _tell(self, done: int) -> None:
        if self.bounds.progress is not None and done > 0:
            self.bounds.progress(done)

    def _read(self, part: memoryview) -> None:
        done = 0
        while done < len(part):
            got = os.preadv(self.source_fd, [part[done:]], self.source_offset + self._at + done)
            if got == 0:
                raise VerificationFailed(
                    f"{self.what}: the slot was truncated to less than the shard's {self.length} bytes."
                )
            done += got

    def _check(self, part: memoryview) -> None:
        """Hash the part and verify each chunk that ends in it."""
        at = 0
        while at < len(part):
            size = min(self._left, len(part) - at)
            self._digest.update(part[at : at + size])
            at += size
            self._left -= size
            if self._left == 0:
                self._compare()

    def _compare(self) -> None:
        number, (offset, size) = self._chunk, self.table[self._chunk]
        if self._digest.digest() != self.digests[16 * number : 16 * number + 16]:
            raise VerificationFailed(
                f"{self.what}: chunk {number} of {len(self.table)} (bytes {offset} to {offset + size} of the shard) "
                "does not match its digest; the slot has changed since it was sealed. The shard was not written."
            )
        self._digest.reset()
        self._chunk += 1
        if self._chunk < len(self.table):
            self._left = self.table[self._chunk][1]
