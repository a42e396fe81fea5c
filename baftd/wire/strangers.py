"""Logging of failed handshakes on the control port.

ZeroMQ disconnects a peer that has a wrong key, uses another protocol (which it does not report), or never completes the
handshake. The connection may be gone by the time the failure is reported, so its address is recorded on accept.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable

import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from baftd.wire.interrupts import call_uninterrupted

__all__ = ["HandshakeMonitor"]

_FAILURE_REASONS: dict[int, str] = {
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: "did not complete the handshake in time, or disconnected",
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: "used a wrong key, or is not a daemon",
}
_EVENTS = zmq.EVENT_ACCEPTED | zmq.EVENT_DISCONNECTED | sum(_FAILURE_REASONS)


class HandshakeMonitor:
    """Monitors a bound ROUTER socket for failed handshakes. Use it only from the event loop thread."""

    def __init__(self, router: zmq.asyncio.Socket, on_failure: Callable[[str, str], None]) -> None:
        """Start monitoring. `on_failure` is called with the peer and the reason, which together form a sentence."""
        self._router = router
        self._on_failure = on_failure
        self._hosts: dict[int, str] = {}
        """Source address of each connection, by descriptor."""
        self._monitor: zmq.asyncio.Socket = call_uninterrupted(router.get_monitor_socket, _EVENTS)

    async def watch(self) -> None:
        """Report failed handshakes until canceled."""
        why = ""
        while True:
            event = await recv_monitor_message(self._monitor)
            kind, value = event["event"], int(event["value"])
            if kind == zmq.EVENT_ACCEPTED:
                self._hosts[value] = _host(value)
            elif kind in _FAILURE_REASONS:
                why = _FAILURE_REASONS[kind]  # a disconnect event with the descriptor follows
            elif kind == zmq.EVENT_DISCONNECTED:
                host = self._hosts.pop(value, "an unknown host")
                if why:
                    self._on_failure(f"a connection from {host}", f"{why}.")
                why = ""

    def close(self) -> None:
        """Stop monitoring. Call this before closing the ROUTER."""
        self._router.disable_monitor()
        self._monitor.close(0)


def _host(descriptor: int) -> str:
    try:
        with socket.socket(fileno=os.dup(descriptor)) as connection:
            return str(connection.getpeername()[0])
    except OSError:  # already disconnected
        return "an unknown host"
