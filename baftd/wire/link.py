"""The client side of the control channel between daemons: a single connection to one peer.

ZeroMQ normally reconnects silently, so a request lost with the old connection would wait until its timeout. A `Link`
therefore never reconnects. The first disconnect fails all pending requests with the reason, and the next request
creates a new link to the node's current address.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass

import msgspec
import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from baftd.checkpoint.model.membership import NodeInfo
from baftd.errors import ProtocolError, Unreachable
from baftd.telemetry import get_logger
from baftd.wire import codec, node_codec
from baftd.wire.interrupts import call_uninterrupted
from baftd.wire.messages import ErrorReply
from baftd.wire.messages.nodes import NodeReply, NodeRequest

__all__ = ["HeartbeatConfig", "Link", "configure_socket", "queue_message"]

_QUEUE_SIZE = 1024
"""Maximum number of queued messages on each side. Further messages to a peer that is not reading are dropped."""

_MONITOR_DELAY = 1.0
"""Seconds within which the socket monitor reports a disconnect."""

_CONNECTION_REFUSED = "it is not running, or a firewall blocks that port"
_HANDSHAKE_FAILED = "the handshake failed: the peer is hung, is not a daemon, or does not have its registered key"

_DISCONNECT_REASONS: dict[int, str] = {
    zmq.EVENT_CLOSED: _CONNECTION_REFUSED,
    zmq.EVENT_DISCONNECTED: "the connection was lost before the reply arrived",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: _HANDSHAKE_FAILED,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: _HANDSHAKE_FAILED,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "this node's key is not in its allowlist (`baftd keygen` prints the line to add)",
}
"""The monitor events that end a link, with the reason to report."""


@dataclass(frozen=True)
class HeartbeatConfig:
    """Timeouts for detecting unresponsive peers, in seconds."""

    interval: float = 1.0
    """Time between heartbeats."""
    timeout: float = 5.0
    """Time without a response to a heartbeat after which the peer is considered hung or down."""
    connect_timeout: float = 3.0
    """Timeout for connecting, and separately for the handshake."""
    min_handshake_timeout: float = 0.0
    """A longer timeout for the handshake, which waits for the listener's other handshakes."""


def configure_socket(socket: zmq.asyncio.Socket, address: str, heartbeat: HeartbeatConfig) -> None:
    """Set the limits and heartbeats of a socket that will bind or connect to `address`.

    ZeroMQ's own thread sends the heartbeats, so a busy event loop does not look like a dead peer.
    """
    socket.linger = 0
    socket.sndhwm = socket.rcvhwm = _QUEUE_SIZE
    # Larger than the codec's limit, so that a slightly oversized message gets an error reply. Above this size, ZeroMQ
    # disconnects.
    socket.maxmsgsize = 2 * codec.MAX_BYTES
    socket.ipv6 = "[" in address
    socket.heartbeat_ivl = round(heartbeat.interval * 1000)
    socket.heartbeat_timeout = round(heartbeat.timeout * 1000)
    socket.handshake_ivl = round(max(heartbeat.connect_timeout, heartbeat.min_handshake_timeout) * 1000)


def queue_message(socket: zmq.asyncio.Socket, frames: list[bytes]) -> bool:
    """Queue a message without blocking. Return False if the peer is gone or its queue is full."""
    future: asyncio.Future[object] = asyncio.ensure_future(socket.send_multipart(frames, flags=zmq.NOBLOCK))
    if not future.done():
        future.cancel()
        return False
    return future.exception() is None


class Link:
    """A DEALER connection to one peer daemon. Use it only from the event loop thread."""

    def __init__(self, socket: zmq.asyncio.Socket, peer: NodeInfo, heartbeat: HeartbeatConfig) -> None:
        """Connect `socket`, which already has its keys, to the given node. The link takes ownership of the socket.

        Raises:
            Unreachable: The node's address is invalid.
        """
        self.peer = peer
        self.broken = ""
        """Why the link was closed, or an empty string while it is open."""
        self.last_used = 0.0
        """Time of the last request, on the owner's clock."""
        self._waiting: dict[int, asyncio.Future[NodeReply]] = {}
        self._next_id = 1
        self._socket = socket
        self._log = get_logger("links")
        configure_socket(socket, peer.control, heartbeat)
        socket.reconnect_ivl = 3_600_000  # ms, in effect never; -1 would discard the last messages received
        socket.connect_timeout = round(heartbeat.connect_timeout * 1000)
        self._monitor: zmq.asyncio.Socket = call_uninterrupted(socket.get_monitor_socket, zmq.EVENT_ALL)
        try:
            socket.connect(peer.control)
        except zmq.ZMQError as error:
            socket.disable_monitor()
            self._monitor.close(0)
            socket.close(0)
            raise self._unreachable(error.strerror) from error
        self._reading = asyncio.ensure_future(self._read())
        self._watching = asyncio.ensure_future(self._watch())

    async def request(self, message: NodeRequest, timeout: float, deadline: float) -> NodeReply:
        """Send `message` and return the reply, which may be an `ErrorReply`.

        Args:
            message: The request.
            timeout: The caller's total timeout in seconds, for the error message.
            deadline: When that timeout expires, on the event loop's clock.

        Raises:
            Unreachable: The request timed out, the link broke, or the peer is not reading.
            ProtocolError: The reply is not a valid message.
        """
        if self.broken:
            raise self._unreachable(self.broken)
        id, self._next_id = self._next_id, self._next_id + 1
        data = codec.encode(msgspec.structs.replace(message, id=id, to=self.peer.name))
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[NodeReply] = loop.create_future()
        self._waiting[id] = answered
        why, end = f"it took more than {timeout:g} s", deadline
        if not queue_message(self._socket, [data]):
            # Either the link just broke and the monitor will report why, or the peer is not reading.
            why, end = "it is not reading messages", min(deadline, loop.time() + _MONITOR_DELAY)
        timer = loop.call_at(end, self._fail, answered, why)
        try:
            return await answered
        finally:
            timer.cancel()
            del self._waiting[id]

    async def _read(self) -> None:
        while True:
            receiving = asyncio.ensure_future(self._socket.recv_multipart())
            try:
                frames = await receiving
            except asyncio.CancelledError:
                if receiving.done() and not receiving.cancelled():  # a message arrived together with the cancellation
                    self._handle_reply(receiving.result())
                raise
            self._handle_reply(frames)
            await asyncio.sleep(0)  # yield to other tasks while messages are queued

    def _handle_reply(self, frames: list[bytes]) -> None:
        try:
            reply = node_codec.decode_node_reply(frames)
        except ProtocolError as error:
            answered = self._waiting.get(codec.message_id(frames))
            if answered is not None and not answered.done():
                answered.set_exception(error)
            else:
                self._log.warning("bad_answer", node=self.peer.name, why=str(error))
            return
        if isinstance(reply, ErrorReply) and reply.field == "to":
            self.close(f"another node has that address. {reply.message.removesuffix('.')}")
            return
        answered = self._waiting.get(reply.id)
        if answered is not None and not answered.done():  # otherwise the request has timed out
            answered.set_result(reply)

    async def _watch(self) -> None:
        why = None
        while why is None:
            why = _DISCONNECT_REASONS.get((await recv_monitor_message(self._monitor))["event"])
        self._reading.cancel()
        await asyncio.wait({self._reading})
        with contextlib.suppress(zmq.Again):  # deliver replies sent before the disconnect
            while not self.broken:
                self._handle_reply(await self._socket.recv_multipart(flags=zmq.NOBLOCK))
        self.close(why)

    def _fail(self, answered: asyncio.Future[NodeReply], why: str) -> None:
        if not answered.done():
            answered.set_exception(self._unreachable(why))

    def _unreachable(self, why: str) -> Unreachable:
        hint = ""
        if not self.peer.key and why in (_CONNECTION_REFUSED, _HANDSHAKE_FAILED):
            hint = "Daemons on different hosts can connect only after `baftd keygen` has been run on each."
        who = f"the daemon of node {self.peer.name} at {self.peer.control}"
        return Unreachable(f"{who} does not answer: {why}.", hint=hint)

    def close(self, why: str) -> None:
        """Close the link and fail all pending requests with `why`. Safe to call twice."""
        if self.broken:
            return
        self.broken = why
        for answered in self._waiting.values():
            self._fail(answered, why)
        self._reading.cancel()
        if self._watching is not asyncio.current_task():
            self._watching.cancel()
        self._socket.disable_monitor()
        self._monitor.close(0)
        self._socket.close(0)
