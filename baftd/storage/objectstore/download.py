"""Download and verify a shard with concurrent range requests, optionally writing it to a sink."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine

from baftd.errors import BaftError, Degraded, VerificationFailed
from baftd.storage.io.reader import ShardRead
from baftd.storage.io.writer import TransferControl
from baftd.storage.objectstore.client import ObjectStoreClient, run_abortable
from baftd.storage.objectstore.errors import is_invalid_range, is_missing, translate_store_error
from baftd.storage.objectstore.retry import Retrier
from baftd.storage.objectstore.upload import TransferWatchdog

__all__ = ["download", "download_range"]

MAX_CONCURRENT_RANGES = 8
"""Maximum number of range requests in flight, each for at most 8 MiB."""
_RANGE_BYTES = 4 << 20


def download(store: ObjectStoreClient, name: str, read: ShardRead, stall_timeout: float) -> None:
    """Carry out `read` on the object `name`. Raise `Degraded` if the store fails. Errors from `read` propagate."""
    retrier = store.retrier(name)
    watchdog = TransferWatchdog(f"reading {read.label}", read.bounds, stall_timeout, retrier=retrier)
    runs = iter(read.runs)

    async def worker() -> None:
        for first, last in runs:  # all workers share this iterator
            data = await _read_range(store, retrier, name, read.label, *read.admit(first, last))
            read.deliver(first, last, data)

    _run_workers(worker, watchdog)


def download_range(
    store: ObjectStoreClient,
    name: str,
    label: str,
    buffer: memoryview,
    offset: int,
    bounds: TransferControl,
    stall_timeout: float,
) -> None:
    """Fill `buffer` from `offset` of the object `name`, without verifying it."""
    retrier = store.retrier(name)
    watchdog = TransferWatchdog(f"reading {label}", bounds, stall_timeout, retrier=retrier)
    starts = iter(range(0, len(buffer), _RANGE_BYTES))

    async def worker() -> None:
        for start in starts:
            part = buffer[start : start + _RANGE_BYTES]
            data = await _read_range(store, retrier, name, label, offset + start, len(part))
            if len(data) != len(part):
                raise VerificationFailed(f"{label} is truncated.")
            part[:] = data

    _run_workers(worker, watchdog)


def _run_workers(worker: Callable[[], Coroutine[None, None, None]], watchdog: TransferWatchdog) -> None:
    async def work() -> None:
        tasks = [asyncio.ensure_future(worker()) for _ in range(MAX_CONCURRENT_RANGES)]
        try:
            await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    run_abortable(work, watchdog.abort_reason)


async def _read_range(
    store: ObjectStoreClient, retrier: Retrier, name: str, label: str, start: int, length: int
) -> memoryview:
    import obstore

    backend = store.backend("none")
    try:
        return memoryview(
            await retrier.send(lambda: obstore.get_range_async(backend, name, start=start, length=length))
        )
    except BaftError:
        raise
    except Exception as error:  # obstore's exceptions have no common base class
        if is_missing(error):
            raise Degraded(f"{label} was deleted while it was being read.") from error
        if is_invalid_range(error):
            return memoryview(b"")  # the object is truncated, so these chunks count as damaged
        raise translate_store_error(error, store.operation, f"{store.url}/{name}") from error
