"""The asking end of the control channel between daemons: one connection to one of them, for as long as it holds.

ZeroMQ hides breaks and connects again by itself; a request that was lost with the old connection would wait for its
deadline. So a link never connects twice: its monitor tells of the first break, all that wait are told why, and who
asks next makes another link, to where the node is then.
"""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import dataclass

import msgspec
import zmq
import zmq.asyncio
from zmq.utils.monitor import recv_monitor_message

from baftd.checkpoint.model.membership import NodeFacts
from baftd.errors import ProtocolError, Unreachable
from baftd.telemetry import get_logger
from baftd.wire import codec
from baftd.wire.messages import ErrorReply
from baftd.wire.messages.nodes import NodeReply, NodeRequest

__all__ = ["Link", "Pulse", "prepare", "queue_message"]

_QUEUE = 1024
"""Messages that may wait on either side of a connection; a peer that reads nothing loses what comes after."""

_NEWS = 1.0
"""Seconds within which the monitor tells of a break."""

_NOBODY = "nobody takes connections there"
_STRANGE = "what listens there did not greet: it hangs, is no daemon, or has another key than is registered"

_BREAKS: dict[int, str] = {
    zmq.EVENT_CLOSED: _NOBODY,
    zmq.EVENT_DISCONNECTED: "the connection broke before the answer came",
    zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL: _STRANGE,
    zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL: _STRANGE,
    zmq.EVENT_HANDSHAKE_FAILED_AUTH: "the key of this node is not in its list (`baftd keygen` prints the line)",
}
"""Events of a monitor that end a link, and what they say."""


@dataclass(frozen=True)
class Pulse:
    """How peers that say nothing are found out, in seconds."""

    every: float = 1.0
    """From one heartbeat to the next."""
    patience: float = 5.0
    """Without a sign of life after a heartbeat: the peer is frozen, or its host is gone."""
    connect: float = 3.0
    """To connect, and as much again for the handshake."""


def prepare(socket: zmq.asyncio.Socket, address: str, pulse: Pulse) -> None:
    """Limits and heartbeats of either end. ZeroMQ's own thread sends those: a busy event loop is no dead peer.

    `address`: that the socket will have or connect to.
    """
    socket.linger = 0
    socket.sndhwm = socket.rcvhwm = _QUEUE
    # Above our own cap, so that a message somewhat too large is answered; beyond this ZeroMQ hangs up by itself.
    socket.maxmsgsize = 2 * codec.MAX_BYTES
    socket.ipv6 = "[" in address
    socket.heartbeat_ivl = round(pulse.every * 1000)
    socket.heartbeat_timeout = round(pulse.patience * 1000)
    socket.handshake_ivl = round(pulse.connect * 1000)


def queue_message(socket: zmq.asyncio.Socket, frames: list[bytes]) -> bool:
    """Hand a message to ZeroMQ without ever waiting; False: the peer is gone, or its queue is full."""
    future: asyncio.Future[object] = asyncio.ensure_future(socket.send_multipart(frames, flags=zmq.NOBLOCK))
    if not future.done():
        future.cancel()
        return False
    return future.exception() is None


class Link:
    """A DEALER socket. All methods belong to the event loop's thread."""

    def __init__(self, socket: zmq.asyncio.Socket, facts: NodeFacts, pulse: Pulse) -> None:
        """`socket`: has its keys, is not connected yet; the link closes it. `facts`: of the node that is asked.

        Raises `Unreachable` for an address that cannot be connected to.
        """
        self.facts = facts
        self.broken = ""
        """Why the link is over; empty while it holds."""
        self.used = 0.0
        """When it was asked for last, by the clock of its owner."""
        self._waiting: dict[int, asyncio.Future[NodeReply]] = {}
        self._next_id = 1
        self._socket = socket
        self._log = get_logger("links")
        prepare(socket, facts.control, pulse)
        socket.reconnect_ivl = 3_600_000  # ms: the link is closed before. With -1 what had come last would be lost
        socket.connect_timeout = round(pulse.connect * 1000)
        self._monitor: zmq.asyncio.Socket = socket.get_monitor_socket(zmq.EVENT_ALL)
        try:
            socket.connect(facts.control)
        except zmq.ZMQError as error:
            socket.disable_monitor()
            self._monitor.close(0)
            socket.close(0)
            raise self._unreachable(error.strerror) from error
        self._reading = asyncio.ensure_future(self._read())
        self._watching = asyncio.ensure_future(self._watch())

    @property
    def idle(self) -> bool:
        """Nobody waits for an answer."""
        return not self._waiting

    async def ask(self, message: NodeRequest, timeout: float, deadline: float) -> NodeReply:
        """Send `message`, return what comes back, be it an error.

        Args:
            timeout: seconds that the asker had in all, for the words of the error.
            deadline: when they are over, by the event loop's clock.

        Raises:
            Unreachable: no answer in time, the link broke, or the daemon reads nothing.
            ProtocolError: the answer is no message of this protocol.
        """
        if self.broken:
            raise self._unreachable(self.broken)
        id, self._next_id = self._next_id, self._next_id + 1
        data = codec.encode(msgspec.structs.replace(message, id=id, to=self.facts.name))
        loop = asyncio.get_running_loop()
        answered: asyncio.Future[NodeReply] = loop.create_future()
        self._waiting[id] = answered
        why, end = f"it took more than {timeout:g} s", deadline
        if not queue_message(self._socket, [data]):
            # It has broken this moment, and the monitor is about to say why; else nobody reads at the other end.
            why, end = "it reads nothing of what it is sent", min(deadline, loop.time() + _NEWS)
        timer = loop.call_at(end, self._fail, answered, why)
        try:
            return await answered
        finally:
            timer.cancel()
            del self._waiting[id]

    async def _read(self) -> None:
        while True:
            coming = asyncio.ensure_future(self._socket.recv_multipart())
            try:
                frames = await coming
            except asyncio.CancelledError:
                if coming.done() and not coming.cancelled():  # both happened since the loop looked last
                    self._take(coming.result())
                raise
            self._take(frames)
            await asyncio.sleep(0)  # or nobody else would have a turn while messages lie there

    def _take(self, frames: list[bytes]) -> None:
        try:
            reply = codec.decode_node_reply(frames)
        except ProtocolError as error:
            answered = self._waiting.get(codec.message_id(frames))
            if answered is not None and not answered.done():
                answered.set_exception(error)
            else:
                self._log.warning("bad_answer", node=self.facts.name, why=str(error))
            return
        if isinstance(reply, ErrorReply) and reply.field == "to":
            self.close(f"another node has that address. {reply.message.removesuffix('.')}")
            return
        answered = self._waiting.get(reply.id)
        if answered is not None and not answered.done():  # else it was given up
            answered.set_result(reply)

    async def _watch(self) -> None:
        why = None
        while why is None:
            why = _BREAKS.get((await recv_monitor_message(self._monitor))["event"])
        self._reading.cancel()
        await asyncio.wait({self._reading})
        with contextlib.suppress(zmq.Again):  # what it said before it hung up counts
            while not self.broken:
                self._take(await self._socket.recv_multipart(flags=zmq.NOBLOCK))
        self.close(why)

    def _fail(self, answered: asyncio.Future[NodeReply], why: str) -> None:
        if not answered.done():
            answered.set_exception(self._unreachable(why))

    def _unreachable(self, why: str) -> Unreachable:
        hint = ""
        if not self.facts.key and why in (_NOBODY, _STRANGE):
            hint = "If it is another host: those reach one another only after `baftd keygen` on each."
        who = f"the daemon of node {self.facts.name} at {self.facts.control}"
        return Unreachable(f"{who} does not answer: {why}.", hint=hint)

    def close(self, why: str) -> None:
        """End the link; all that wait are told `why`. Safe to call twice."""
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
