"""Read the event streams of all of a daemon's jobs in order over one connection, resuming after a disconnect."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from baftd.coordination.cancellation import cancel_and_wait
from baftd.coordination.redis_link import TIMEOUT, Address, RedisLink
from baftd.coordination.redis_sentinel import SentinelClient
from baftd.errors import BaftError, FormatError
from baftd.telemetry import get_logger

__all__ = ["EventReader"]

_BLOCK = 5.0
"""Seconds for which XREAD blocks while there are no entries."""
_RETRY_DELAY = 0.2
"""Seconds before retrying after a failure."""


class EventReader:
    """Delivers the entries of subscribed job streams to a callback. Use it from a single event loop."""

    def __init__(
        self,
        address: Address,
        deliver: Callable[[str, bytes], Awaitable[None]],
        *,
        clock: Callable[[], float],
        sentinel: SentinelClient | None = None,
    ) -> None:
        """Start reading. `deliver(job, entry)` is awaited for one entry at a time."""
        self._link = RedisLink(address, clock=clock, timeout=_BLOCK + TIMEOUT, sentinel=sentinel)
        self._deliver = deliver
        self._positions: dict[str, tuple[int, int]] = {}
        self._repositioned: set[str] = set()
        """Jobs that were subscribed after the current read began. Its entries may be from a former server's stream."""
        self._changed = asyncio.Event()
        self._delivered = asyncio.Condition()
        self._log = get_logger("coordination")
        self._task = asyncio.get_running_loop().create_task(self._run(), name="news of jobs")

    def subscribe(self, job: str, since: str) -> None:
        """Deliver the job's entries after the entry ID `since`."""
        self._positions[job] = _parse_entry_id(since)
        self._repositioned.add(job)
        self._changed.set()

    def restart(self) -> None:
        """Abandon the current read, which may be blocked on a server that is no longer the primary."""
        self._changed.set()

    def is_subscribed(self, job: str) -> bool:
        """Return True if the job's entries are being delivered."""
        return job in self._positions

    def unsubscribe(self, job: str) -> None:
        """Stop delivering the job's entries."""
        if self._positions.pop(job, None) is not None:
            self._changed.set()

    async def wait_for_entry(self, job: str, entry: str) -> None:
        """Wait until the entry is delivered, the server is unreachable or the timeout expires."""
        wanted = _parse_entry_id(entry)
        with contextlib.suppress(asyncio.TimeoutError):
            async with self._delivered:
                await asyncio.wait_for(
                    self._delivered.wait_for(
                        lambda: self._positions.get(job, wanted) >= wanted or not self._link.health().reachable
                    ),
                    TIMEOUT,
                )

    async def close(self) -> None:
        """Stop reading and close the connection."""
        await cancel_and_wait(self._task)
        await self._link.close()

    async def _run(self) -> None:
        while True:
            self._changed.clear()
            self._repositioned.clear()
            if not self._positions:
                await self._changed.wait()
                continue
            changed = asyncio.ensure_future(self._changed.wait())
            reading = asyncio.ensure_future(self._next())
            try:
                await asyncio.wait({changed, reading}, return_when=asyncio.FIRST_COMPLETED)
                if not reading.done():  # The subscriptions changed, so restart the read.
                    continue
                await self._deliver_all(reading.result())
            except BaftError as error:
                self._log.debug("news_not_read", why=str(error))
                async with self._delivered:
                    self._delivered.notify_all()
                await asyncio.sleep(_RETRY_DELAY)
            finally:
                await cancel_and_wait(changed, reading)

    async def _next(self) -> list[tuple[bytes, list[tuple[bytes, list[bytes]]]]]:
        jobs = sorted(self._positions)
        streams = [f"baft:{{{job}}}:news" for job in jobs]
        since = [f"{milliseconds}-{count}" for milliseconds, count in map(self._positions.__getitem__, jobs)]
        return (
            await self._link.request("XREAD", "COUNT", 100, "BLOCK", int(_BLOCK * 1000), "STREAMS", *streams, *since)
            or []
        )

    async def _deliver_all(self, streams: list[tuple[bytes, list[tuple[bytes, list[bytes]]]]]) -> None:
        for stream, entries in streams:
            job = stream.decode()[len("baft:{") : -len("}:news")]
            for entry, fields in entries:
                if job not in self._positions or job in self._repositioned:
                    break
                try:
                    await self._deliver(job, fields[1])
                except FormatError as error:  # No daemon wrote this entry.
                    self._log.warning("news_unreadable", job=job, entry=entry.decode(), why=str(error))
                except BaftError:  # The entry will be read again.
                    raise
                except Exception:  # noqa: BLE001 - logged; one bad entry must not block the later ones
                    self._log.exception("news_failed", job=job, entry=entry.decode())
                if job in self._positions and job not in self._repositioned:
                    self._positions[job] = max(self._positions[job], _parse_entry_id(entry.decode()))
                async with self._delivered:
                    self._delivered.notify_all()


def _parse_entry_id(entry: str) -> tuple[int, int]:
    milliseconds, _, count = entry.partition("-")
    return int(milliseconds), int(count)
