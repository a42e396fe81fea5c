"""A slot's image into an object: in parts, several on their way at once, each digested before it leaves.

A part is read from the slot with `preadv` into memory of its own, and the bytes that are digested are those that are
sent: whoever may write to a slot may also change it or cut it off at any moment. The store puts the parts together only
when the last one has come, so nobody ever sees half an object. Memory: `AT_ONCE` + 2 parts.

Nobody may be kept waiting by a store that hangs. `Patience` ends an upload that does not get on, and one that takes too
long altogether. One that ends in order (damage, fenced, cancelled between two parts) takes its parts back from the
store; one whose store does not answer cannot.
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
"""Bytes of a part. Stores take at most 10,000 of them, all but the last of one size; S3 none below 5 MiB."""
AT_ONCE = 8
"""Parts on their way."""
STALL = 60.0
"""Seconds without any part getting through after which a store is given up."""
_MOST_PARTS = 9000
_GRACE = 5.0
"""Seconds that a cancelled upload gets to take its parts back."""


def part_size(length: int) -> int:
    """Bytes of a part of an object of `length` bytes: `PART`, or as many mebibytes as it takes."""
    least = -(-length // _MOST_PARTS)
    return max(PART, -(-least // (1 << 20)) << 20)


class Patience:
    """When a transfer is given up. `stall`: seconds without a sign of life; `bounds` may cancel it or set its end."""

    def __init__(self, what: str, bounds: Bounds, stall: float = STALL) -> None:
        self._what = what
        self._bounds = bounds
        self._stall = stall
        self._heard = bounds.clock()
        self._cancelled: float | None = None

    def alive(self) -> None:
        """The store has taken or given something."""
        self._heard = self._bounds.clock()

    def give_up(self) -> BaftError | None:
        """The reason to end it now."""
        now, bounds = self._bounds.clock(), self._bounds
        if bounds.cancel is not None and bounds.cancel.is_set():
            self._cancelled = self._cancelled if self._cancelled is not None else now
            if now - self._cancelled > _GRACE:
                return Degraded(f"{self._what} was cancelled.")
        if bounds.deadline is not None and now >= bounds.deadline:
            return Degraded(
                f"{self._what} did not finish before its deadline.",
                hint="The store is too slow: raise durable_timeout, or durable_every, or the limit durable_rate.",
            )
        if now - self._heard > self._stall:
            return Degraded(
                f"{self._what} was given up: the store has not taken a part for {self._stall:g} s.",
                hint="`baftd doctor` tries the store.",
            )
        return None


class _Memory:
    """Parts' memory, used again when the library has let go of it: pages that are touched for the first time cost more
    than the copy."""

    def __init__(self, size: int) -> None:
        self._size = size
        self._lent: list[tuple[bytearray, memoryview]] = []

    def take(self, size: int) -> memoryview:
        """`size` bytes, at most those of a part, that nobody else looks at."""
        for number, (_, lent) in enumerate(self._lent):
            try:
                lent.release()
            except BufferError:  # still on its way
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
    """One image on its way. `what` names it in errors ("rank 3: s3://ckpt/gpt/step-8.e1/rank-00003.safetensors").

    `source_fd` holds the image at `source_offset`; `table` and `digests` as in `Tier.write_shard`. `before_end` is
    called in a thread of its own when all parts are on their way; what it raises ends the upload, and nothing is named.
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
        """Write the object `name`; its entity tag. Raises `VerificationFailed` when a chunk is not what its digest
        says, `Degraded`, `NoRoom`, and what `before_end` raises."""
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
                use_multipart=self.length > self._part,  # else it goes whole, in one request
                chunk_size=self._part,
                max_concurrency=AT_ONCE,
            )
            return done["e_tag"] or ""

        try:
            tag = run_until(work, self._patience.give_up)
        except BaftError:
            raise
        except Exception as error:  # the library has no common base of what it raises
            raise translate(error, self.store.what, f"{self.store.url}/{name}") from error
        self._tell(self.length)
        return tag

    def __aiter__(self) -> Upload:
        return self

    async def __anext__(self) -> memoryview:
        """The next part. Asked for when one of those before has got through, or few are on their way. Blocks the loop,
        which has nothing else to do: the library sends in threads of its own."""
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
                raise VerificationFailed(f"{self.what}: the slot was cut to less than {self.length} bytes of image.")
            done += got

    def _check(self, part: memoryview) -> None:
        """Digest the part; compare each chunk that ends in it."""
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
                f"{self.what}: chunk {number} of {len(self.table)} (bytes {offset} to {offset + size} of the image) "
                "is not what its digest says; the slot has changed since it was sealed. The shard was not written."
            )
        self._digest.reset()
        self._chunk += 1
        if self._chunk < len(self.table):
            self._left = self.table[self._chunk][1]
