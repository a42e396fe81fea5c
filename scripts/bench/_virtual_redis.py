"""Run the real clients of a real Redis in virtual time, so that one process can stand in for thousands of daemons.

Each client has its own connection. Time stands still while the server executes a command, and while a client computes.
"""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import socket
import ssl
from dataclasses import dataclass
from functools import partial
from typing import Any

import redis

from baftd.coordination.redis_link import Address, Text

TIMEOUT = 120.0
"""Real seconds for a reply."""


class _SkippingSelector(selectors.DefaultSelector):
    """Advances `now` instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        ready = super().select(TIMEOUT if timeout is None else 0)
        if not ready and timeout is not None:
            self.now += timeout
        return ready


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer whenever no socket is readable."""

    def __init__(self) -> None:
        self._skipping = _SkippingSelector()
        super().__init__(self._skipping)

    def time(self) -> float:
        """Return the virtual time."""
        return self._skipping.now


@dataclass(frozen=True, repr=False, kw_only=True)
class VirtualAddress(Address):
    """The address of a server on this host, for clients on a `VirtualLoop`."""

    port: int
    control: redis.Redis
    """Ends the blocking reads whose virtual time is up."""
    tls: ssl.SSLContext | None = None

    def connection(self, *, timeout: float) -> Any:
        """Return an unopened connection."""
        return _Connection(self)


class _TlsConnection(redis.Connection):
    """Shares one context with all others. `redis.SSLConnection` would load the system's CAs for each."""

    def __init__(self, context: ssl.SSLContext, **options: Any) -> None:
        super().__init__(**options)  # type: ignore[no-untyped-call]
        self._context = context

    def _connect(self) -> socket.socket:
        return self._context.wrap_socket(super()._connect(), server_hostname=self.host)  # type: ignore[no-untyped-call]


class _Connection:
    """Replaces `redis.asyncio.Connection`. Only a blocking read of a stream lets other tasks run."""

    _writer = None

    def __init__(self, address: VirtualAddress) -> None:
        kind = partial(_TlsConnection, address.tls) if address.tls else redis.Connection
        self._real: Any = kind(host="127.0.0.1", port=address.port, socket_timeout=TIMEOUT, protocol=2)
        self._control = address.control
        self._client_id = 0
        self._block_seconds = 0.0

    async def connect(self) -> None:
        self._real.send_command("CLIENT", "ID")
        self._client_id = self._real.read_response()

    async def disconnect(self, nowait: bool) -> None:
        self._real.disconnect()

    async def send_command(self, *command: Text) -> None:
        words = list(command)
        self._block_seconds = 0.0
        if words[0] == "XREAD":
            at = words.index("BLOCK") + 1
            self._block_seconds = int(words[at]) / 1000
            words[at] = 0
        self._real.send_command(*words)

    async def read_response(self) -> Any:
        if self._block_seconds and not await self._becomes_readable():
            self._control.client_unblock(self._client_id)
        return self._real.read_response()

    async def _becomes_readable(self) -> bool:
        loop, descriptor = asyncio.get_running_loop(), self._real._sock.fileno()
        readable = asyncio.Event()
        loop.add_reader(descriptor, readable.set)
        try:
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(readable.wait(), self._block_seconds)
        finally:
            loop.remove_reader(descriptor)
        return readable.is_set()
