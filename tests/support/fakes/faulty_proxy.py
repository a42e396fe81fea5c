"""A TCP proxy that treats a connection badly: it swallows everything, refuses, is slow, or breaks off in the middle."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import struct
import threading
from types import TracebackType

_BLOCK = 64 << 10
_REFUSAL = b"HTTP/1.1 403 Forbidden\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"


class BadWire:
    """Stands in front of a server at 127.0.0.1:`target`. What it does may be changed at any time."""

    def __init__(self, target: int, *, path: str = "") -> None:
        self._target = target
        self._path = path
        self.hangs = False
        """Bytes of clients are taken, and go nowhere; nothing comes back."""
        self.refuses = False
        """Every request is answered with an HTTP refusal, as for a key that has run out."""
        self.rate: float | None = None
        """Bytes a second of each connection to the server."""
        self.breaks: list[int] = []
        """Each number resets one connection after so many bytes to the server."""
        self.sent = 0
        """Bytes that went to the server."""
        self.port = 0
        self._ready = threading.Event()
        self._loop = asyncio.new_event_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._run, name="bad-wire")

    @property
    def endpoint(self) -> str:
        """For clients."""
        return f"http://127.0.0.1:{self.port}{self._path}"

    def __enter__(self) -> BadWire:
        self._thread.start()
        assert self._ready.wait(10)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(10)

    def _run(self) -> None:
        asyncio.set_event_loop(self._loop)
        server = self._loop.run_until_complete(asyncio.start_server(self._serve, "127.0.0.1", 0))
        self.port = server.sockets[0].getsockname()[1]
        self._ready.set()
        self._loop.run_forever()
        server.close()
        for task in asyncio.all_tasks(self._loop):
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                self._loop.run_until_complete(task)
        self._loop.run_until_complete(asyncio.sleep(0.01))  # connections close
        self._loop.close()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        there, back = await asyncio.open_connection("127.0.0.1", self._target)
        pumps = [
            asyncio.ensure_future(self._to_server(reader, writer, back)),
            asyncio.ensure_future(self._to_client(there, writer)),
        ]
        with contextlib.suppress(asyncio.CancelledError):  # the test is over
            await asyncio.wait(pumps, return_when=asyncio.FIRST_COMPLETED)
        for pump in pumps:
            pump.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.gather(*pumps, return_exceptions=True)
        back.close()
        writer.close()

    async def _to_server(
        self, reader: asyncio.StreamReader, client: asyncio.StreamWriter, server: asyncio.StreamWriter
    ) -> None:
        passed = 0
        while data := await reader.read(_BLOCK):
            if self.hangs:
                continue
            if self.refuses:
                client.write(_REFUSAL)
                await client.drain()
                return
            if self.rate is not None:
                await asyncio.sleep(len(data) / self.rate)
            passed += len(data)
            self.sent += len(data)
            limit = next((limit for limit in self.breaks if passed >= limit), None)
            if limit is not None:
                self.breaks.remove(limit)
                # With this the close is a reset.
                client.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                client.transport.abort()
                return
            server.write(data)
            await server.drain()

    async def _to_client(self, reader: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        while data := await reader.read(_BLOCK):
            if not self.hangs:
                client.write(data)
                await client.drain()
