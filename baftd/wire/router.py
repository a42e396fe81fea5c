"""A ZeroMQ ROUTER socket on the event loop.

`zmq.asyncio` creates a future for every call and converts its flags through `enum` many times, which took a tenth of
the daemon's CPU time. A server that has one reader and never waits to send needs much less.

ZeroMQ's descriptor signals that the socket's state may have changed, and any call on the socket can consume that
signal. The state is therefore read again after each send, or a waiting reader could miss a message.
"""

from __future__ import annotations

import asyncio

import zmq

__all__ = ["AsyncRouter"]

_POLLIN = int(zmq.POLLIN)
_NOBLOCK = int(zmq.NOBLOCK)
_NOBLOCK_MORE = int(zmq.NOBLOCK | zmq.SNDMORE)


class AsyncRouter:
    """Receives and sends on `socket`. Use it from one event loop, and call `recv` from one task at a time."""

    def __init__(self, socket: zmq.Socket[bytes]) -> None:
        self.socket = socket
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiter: asyncio.Future[None] | None = None

    async def recv(self) -> list[zmq.Frame]:
        """Return the frames of the next message, starting with the sender's identity. Canceling loses no message."""
        frames: list[zmq.Frame] = []
        while not frames:
            try:
                frames.append(self.socket.recv(_NOBLOCK, copy=False))
            except zmq.Again:
                await self._wait()
        while frames[-1].more:
            frames.append(self.socket.recv(_NOBLOCK, copy=False))
        return frames

    def send(self, identity: bytes, data: bytes) -> None:
        """Queue a message. Raise `zmq.ZMQError` if the peer is gone or its queue is full."""
        try:
            self.socket.send(identity, _NOBLOCK_MORE)
            self.socket.send(data, _NOBLOCK)
        finally:
            if self._waiter is not None:
                self._on_signal()

    def close(self, linger: float) -> None:
        """Close the socket, and cancel a waiting `recv`. Queued messages get `linger` seconds."""
        if self._waiter is not None:
            self._waiter.cancel()
        if self._loop is not None:
            self._loop.remove_reader(self.socket.fileno())
        self.socket.close(linger=int(linger * 1000))

    async def _wait(self) -> None:
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self.socket.fileno(), self._on_signal)
        self._waiter = self._loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None
        if self.socket.closed:  # after the wakeup, when it was too late to cancel the future
            raise asyncio.CancelledError

    def _is_readable(self) -> bool:
        """Return whether a message is queued. This consumes the descriptor's signal."""
        return bool(int(self.socket.get(zmq.EVENTS)) & _POLLIN)

    def _on_signal(self) -> None:
        if self._is_readable() and self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)
