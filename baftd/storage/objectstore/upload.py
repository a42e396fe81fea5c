"""Upload a shard from a slot with a concurrent multipart upload, verifying each part before it is sent.

A process that can write to the slot can change or truncate it at any time. Each part is therefore copied with `preadv`
into a private buffer, so that the hashed bytes are the bytes sent. The store assembles the object only after the last
part, so partial objects are never visible. `parts.py` bounds the memory.

obstore at first repeats a failed part only briefly, so that a full or unreachable store fails fast. If the cause turns
out to be throttling, the upload begins again, and each part now backs off for minutes. If the keys may not
abort an upload, obstore reports that instead of the cause, which is then assumed to be throttling.

`TransferWatchdog` aborts an upload that stalls or exceeds its deadline. After an orderly failure (damage, fencing, or
cancellation between parts) the uploaded parts are deleted. An unresponsive or throttled store may keep them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from math import inf

from baftd.errors import BaftError, Degraded
from baftd.storage.base.interface import ShardWrite
from baftd.storage.io.writer import SequentialReader, TransferControl
from baftd.storage.objectstore.client import ObjectStoreClient, Retries, run_abortable
from baftd.storage.objectstore.errors import is_abort_denied, is_throttled, translate_store_error
from baftd.storage.objectstore.parts import buffer_budget, plan_parts
from baftd.storage.objectstore.retry import LONG_RETRY_TIMEOUT, Retrier

__all__ = ["STALL_TIMEOUT", "TransferWatchdog", "Upload"]

STALL_TIMEOUT = 60.0
"""Seconds without a completed part after which a transfer is aborted, unless it is throttled."""
_CANCEL_GRACE = 5.0
"""Seconds that a canceled upload gets to delete its parts."""


class TransferWatchdog:
    """Decides when to abort a transfer: on cancellation, at its deadline, or after a stall.

    The transfer reports its progress to `retrier`.
    """

    def __init__(
        self,
        operation: str,
        bounds: TransferControl,
        stall_timeout: float = STALL_TIMEOUT,
        *,
        retrier: Retrier,
    ) -> None:
        self._retrier = retrier
        self._operation = operation
        self._bounds = bounds
        self._stall_timeout = stall_timeout
        self._last_progress = bounds.clock()
        self._cancelled: float | None = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Count a block as progress. It must have its own timeout, and may itself wait for a throttled store."""
        self._last_progress = inf
        try:
            yield
        finally:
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
        if now - max(self._last_progress, self._retrier.responsive_at) > self._stall_timeout:
            return Degraded(
                f"{self._operation} was aborted: no part was transferred for {self._stall_timeout:g} s.",
                hint="Run `baftd doctor` to test the store.",
            )
        return None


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
    _most_accepted: int = 0
    _failed_at: float = 0.0
    _source_error: BaftError | None = None

    def run(self, name: str) -> str:
        """Write the object `name` and return its ETag.

        Raises `VerificationFailed` if a chunk does not match its digest, `Degraded` or `NoRoom`. Errors from
        `before_complete` propagate.
        """
        self._operation = f"writing {self.label}"
        self._plan = plan_parts(self.shard.length, self.shard.world)
        part_bytes = min(self._plan.size, self.shard.length)
        check = partial(self.bounds.check, self._operation)
        upload = self._upload_parts if self.shard.length > self._plan.size else self._upload_whole
        with buffer_budget.reserve(self._plan.buffer_bytes, part_bytes, check) as self._buffers:
            self._retrier = self.store.retrier(name)
            self._watchdog = TransferWatchdog(self._operation, self.bounds, self.stall_timeout, retrier=self._retrier)
            try:
                tag = run_abortable(lambda: upload(name), self._abort_reason)
            except BaftError:
                raise
            except Exception as error:  # obstore's exceptions have no common base class
                raise translate_store_error(error, self.store.operation, f"{self.store.url}/{name}") from error
        self._report_progress(self.shard.length)
        return tag

    def _abort_reason(self) -> BaftError | None:
        if self._source_error is not None and self.bounds.clock() - self._failed_at > _CANCEL_GRACE:
            return self._source_error  # obstore is still trying to delete the parts.
        return self._watchdog.abort_reason()

    async def _upload_whole(self, name: str) -> str:
        import obstore

        data = await self._read_part(SequentialReader(self.shard, self.label), self.shard.length)

        async def try_once() -> str:
            await self._confirm()
            result = await obstore.put_async(self.store.backend("none"), name, data, use_multipart=False)
            return result["e_tag"] or ""

        return await self._retrier.send(try_once)

    async def _upload_parts(self, name: str) -> str:
        import obstore

        async def put(retries: Retries) -> str:
            try:
                result = await obstore.put_async(
                    self.store.backend(retries),
                    name,
                    self._parts(),
                    use_multipart=True,
                    chunk_size=self._plan.size,
                    max_concurrency=self._plan.concurrency,
                )
            except Exception:
                if self._source_error is not None:  # obstore reports a failure to delete the parts in its place.
                    raise self._source_error from None
                raise
            return result["e_tag"] or ""

        try_began_at = 0.0

        async def try_once() -> str:
            nonlocal try_began_at
            try_began_at = self.bounds.clock()
            return await (self._retrier.watch(put("long")) if self._retrier.was_throttled else put("brief"))

        def may_be_throttled(error: Exception) -> bool:
            if not is_abort_denied(error):
                return is_throttled(error)
            # If a try with long retries ends early, the hidden error is one that obstore does not repeat.
            return not self._retrier.was_throttled or self.bounds.clock() - try_began_at >= LONG_RETRY_TIMEOUT

        return await self._retrier.send(try_once, transient_retries=0, should_back_off=may_be_throttled)

    async def _parts(self) -> AsyncIterator[memoryview]:
        """Yield the parts of one try. obstore takes the next one whenever it has capacity for it."""
        size, length = self._plan.size, self.shard.length
        in_flight = self._plan.concurrency * size
        try:
            reader = SequentialReader(self.shard, self.label)
            for offset in range(0, length, size):
                part = await self._read_part(reader, min(size, length - offset))
                if (accepted := offset - in_flight) > 0:
                    self._retrier.record_progress(is_repeated=accepted <= self._most_accepted)
                    self._most_accepted = max(self._most_accepted, accepted)
                self._report_progress(accepted + len(part))
                yield part
            await self._confirm()
        except BaftError as error:
            self._source_error = error
            self._failed_at = self.bounds.clock()
            raise

    async def _read_part(self, reader: SequentialReader, size: int) -> memoryview:
        """Read the next part. Blocking the event loop is harmless, because obstore sends from its own threads."""
        self.bounds.admit(size, self._operation)
        part = self._buffers.take(size)
        with self._watchdog.paused():
            if self.shard.stream is None:
                reader.read_into(part)
            else:
                await asyncio.to_thread(reader.read_into, part)  # The stream may run an event loop of its own.
        return part

    async def _confirm(self) -> None:
        with self._watchdog.paused():
            await asyncio.to_thread(self.before_complete)

    def _report_progress(self, done: int) -> None:
        if self.bounds.progress is not None and done > 0:
            self.bounds.progress(done)
