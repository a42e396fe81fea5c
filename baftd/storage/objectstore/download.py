"""Download and verify a shard with concurrent range requests, optionally writing it to a sink."""

from __future__ import annotations

import asyncio
from collections.abc import Container
from dataclasses import dataclass, field

from baftd.errors import Degraded, VerificationFailed
from baftd.storage.base.interface import ChunkTable, Sink
from baftd.storage.io.reader import chunk_runs, describe_damage, find_damaged_chunks
from baftd.storage.io.writer import TransferControl
from baftd.storage.objectstore.client import ObjectStoreClient, run_abortable
from baftd.storage.objectstore.errors import is_invalid_range, is_missing, translate_store_error
from baftd.storage.objectstore.upload import STALL_TIMEOUT, TransferWatchdog

__all__ = ["Download"]

MAX_CONCURRENT_RANGES = 8
"""Maximum number of range requests in flight, each for at most 8 MiB."""


@dataclass
class Download:
    """Reads one shard. `label` identifies it in errors.

    With `stop_at_first`, the first damaged chunk raises an error. Otherwise all damaged chunks are collected.
    """

    store: ObjectStoreClient
    table: ChunkTable
    digests: bytes
    bounds: TransferControl
    label: str
    sink: Sink | None = None
    stop_at_first: bool = True
    stall_timeout: float = STALL_TIMEOUT
    only: Container[int] | None = None
    """The indices of the chunks to read, or None for all."""
    _done: int = 0
    _bad: list[int] = field(default_factory=list)

    def run(self, name: str) -> list[int]:
        """Read the object and return the sorted indices of its damaged chunks.

        Raises `VerificationFailed` for damage, and otherwise `Degraded`. Errors from the sink propagate.
        """
        watchdog = TransferWatchdog(f"reading {self.label}", self.bounds, self.stall_timeout)
        runs = iter(chunk_runs(self.table, self.only))

        async def worker() -> None:
            for first, last in runs:  # all workers share this iterator
                start = self.table[first][0]
                length = sum(self.table[last]) - start
                self.bounds.admit(length, f"reading {self.label}")
                data = await self._read_range(name, start, length)
                watchdog.record_progress()
                self._verify_and_deliver(first, last, start, data)
                self._done += length
                if self.bounds.progress is not None:
                    self.bounds.progress(self._done)

        async def work() -> None:
            tasks = [asyncio.ensure_future(worker()) for _ in range(MAX_CONCURRENT_RANGES)]
            try:
                await asyncio.gather(*tasks)
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

        run_abortable(work, watchdog.abort_reason)
        return sorted(self._bad)

    async def _read_range(self, name: str, start: int, length: int) -> memoryview:
        import obstore

        try:
            return memoryview(await obstore.get_range_async(self.store.bulk, name, start=start, length=length))
        except asyncio.CancelledError:
            raise
        except Exception as error:  # obstore's exceptions have no common base class
            if is_missing(error):
                raise Degraded(f"{self.label} was deleted while it was being read.") from error
            if is_invalid_range(error):
                return memoryview(b"")  # the object is truncated, so these chunks count as damaged
            raise translate_store_error(error, self.store.operation, f"{self.store.url}/{name}") from error

    def describe(self, number: int) -> str:
        """Format a message about a damaged chunk."""
        return describe_damage(self.label, self.table, number)

    def _verify_and_deliver(self, first: int, last: int, start: int, data: memoryview) -> None:
        for number in find_damaged_chunks(self.table, self.digests, first, last, start, data):
            if self.stop_at_first:
                raise VerificationFailed(f"{self.describe(number)}.")
            self._bad.append(number)
        if self.sink is not None:
            self.sink.write(start, data)
