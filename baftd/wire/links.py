"""The control channel between daemons: every daemon answers on a ROUTER over TCP, and asks through a link to each.

With keys only nodes of the allow-list get in, and a node is who its key says. Without keys daemons of one host can
speak, through its loopback addresses. Nothing that a peer sends ends the loop: what is no well-formed request is
answered with the field at fault and counted.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine
from typing import TypeVar

import msgspec
import zmq
import zmq.asyncio

from baftd.checkpoint.model.membership import NodeFacts
from baftd.errors import BaftError, Fenced, FormatError, JobNameError, ProtocolError, TryAgain, Unreachable, UsageError
from baftd.settings.addresses import is_loopback, join_address, parse_address
from baftd.telemetry import get_logger
from baftd.telemetry.counters import DAEMON_COUNTERS, Counters
from baftd.telemetry.refusals import Refusals
from baftd.wire import codec
from baftd.wire.keys import AllowList, Gate, NodeKeys
from baftd.wire.link import Link, Pulse, prepare, queue_message
from baftd.wire.local_users import listener_user, peer_user
from baftd.wire.messages import ErrorReply
from baftd.wire.messages.nodes import NodeReply, NodeRequest
from baftd.wire.server import WireCounters
from baftd.wire.strangers import Strangers

__all__ = ["Links"]

T = TypeVar("T")

MOST_AT_ONCE = 256
"""Requests of one node that are worked on at the same time."""

IDLE = 600.0
"""Seconds after which a connection that nobody uses is closed."""

_KNOWN_USERS = 4096
"""Connections of which it is remembered that they are of this user."""

_REFUSALS = (ProtocolError, JobNameError, FormatError, Fenced)
"""What no daemon is told that does as it should: an error of the asking side, which is counted and logged here."""

_KEYGEN = "Run `baftd keygen` on every node, and give each of them the list of all public keys."


def _host(address: str) -> str:
    return parse_address(address.removeprefix("tcp://"))[0]


class Links:
    """Control channel between daemons. All methods belong to the event loop's thread."""

    def __init__(
        self,
        node: str,
        *,
        listen: str,
        find: Callable[[str], Awaitable[NodeFacts]],
        answer: Callable[[str, NodeRequest], Awaitable[NodeReply]],
        keys: NodeKeys | None = None,
        allowed: AllowList | None = None,
        pulse: Pulse | None = None,
        counters: Counters | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Binds nothing yet.

        Args:
            node: name of this node.
            listen: host:port of this host, as others reach it; port 0 takes any that is free.
            find: a node's facts by its name, from the registry; raises `Unreachable` for one that is not there.
            answer: what to answer the node of that name; raises `BaftError`. Runs as a task of its own, may take long.
            keys: of this node; needs `allowed`. Without them `listen` must be a loopback address.
            allowed: who may connect, and be connected to.
            pulse: how peers that say nothing are found out.
            counters: of the daemon; `nodes_refused` is counted.
            clock: monotonic seconds.
        """
        if keys is not None and allowed is None:
            raise ValueError("keys without a list of those that are allowed would let everybody in")
        self.node = node
        self.address = ""
        """What others connect to, once started."""
        self.counters = WireCounters()
        self._daemon_counters = counters or Counters(DAEMON_COUNTERS)
        self._listen = listen
        self._find = find
        self._answer = answer
        self._keys = keys
        self._allowed = allowed if keys is not None else None
        self._pulse = pulse or Pulse()
        self._clock = clock
        self._links: dict[str, Link] = {}
        self._running: Counter[str] = Counter()
        self._tasks: set[asyncio.Task[object]] = set()
        self._context: zmq.asyncio.Context | None = None
        self._router: zmq.asyncio.Socket | None = None
        self._gate: Gate | None = None
        self._strangers: Strangers | None = None
        self._own: set[bytes] = set()
        """Connections of this user, where there are no keys."""
        self._log = get_logger("links")
        self._refusals = Refusals(self._log)

    @property
    def key(self) -> str:
        """Public key of this node, for `NodeFacts.key`; empty without keys."""
        return self._keys.public if self._keys is not None else ""

    def allows(self, node: str) -> bool:
        """Whether the node is still on the list; without keys every one of this host is. From any thread."""
        return self._allowed is None or self._allowed.has(node)

    async def start(self) -> str:
        """Bind, and return the address that others connect to, for `NodeFacts.control`.

        Raises:
            UsageError: the address cannot be had, or others than this host reach it and there are no keys.
        """
        listen = await self._resolve()
        self._context = zmq.asyncio.Context()
        self._context.max_sockets = 1 << 14  # a link has three
        self._router = router = self._context.socket(zmq.ROUTER)
        prepare(router, listen, self._pulse)
        router.router_mandatory = True
        if self._keys is not None and self._allowed is not None:
            self._gate = Gate(self._context, self._allowed, self._turn_away)
            self._gate.start()
            router.curve_server = True
            router.curve_secretkey = self._keys.secret
        try:
            router.bind(f"tcp://{listen}")
        except zmq.ZMQError as error:
            await self.close()
            hint = "Set `listen` to an address of this host and a free port."
            raise UsageError(f"{listen} cannot be listened on: {error.strerror}.", hint=hint) from error
        self._strangers = Strangers(router, lambda who, why: self._count("greeting", who, why))
        self._start(self._strangers.watch())
        self._start(self._serve(router))
        self._start(self._drop_idle())
        self.address = router.getsockopt_string(zmq.LAST_ENDPOINT)
        return self.address

    async def _resolve(self) -> str:
        """`listen` as numbers: what ZeroMQ takes, and what is loopback for sure."""
        try:
            host, port = parse_address(self._listen)
            found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (ValueError, OSError) as error:
            raise UsageError(f"{self._listen} cannot be listened on: {error}.", hint="Set `listen`.") from error
        host = str(found[0][4][0])
        if self._keys is None and not is_loopback(host):
            raise UsageError(f"other hosts reach {self._listen}, and this daemon has no keys.", hint=_KEYGEN)
        return join_address(host, port)

    def _start(self, work: Coroutine[object, object, T]) -> asyncio.Task[T]:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # ------------------------------------------------------------------ asking

    async def ask(self, node: str, message: NodeRequest, *, timeout: float) -> NodeReply:
        """Ask a node's daemon; the own name is answered without a connection.

        Args:
            timeout: seconds for all of it: finding, connecting, the other side's work.

        Raises:
            Unreachable: it cannot be reached, or did not answer in time; names the node, its address and why.
            BaftError: what the other daemon answered, as its own class.
        """
        reply = await (self._ask_self if node == self.node else self._ask)(node, message, timeout)
        if isinstance(reply, ErrorReply):
            raise codec.reply_error(reply)
        return reply

    async def _ask_self(self, node: str, message: NodeRequest, timeout: float) -> NodeReply:
        work = self._start(self._reply(node, message))
        await asyncio.wait({work}, timeout=timeout)  # a handler goes on when nobody waits, as on other nodes
        if not work.done():
            raise Unreachable(f"this daemon, of node {node}, does not answer: it took more than {timeout:g} s.")
        if work.cancelled():
            raise Unreachable(f"this daemon, of node {node}, ends.")
        return work.result()

    async def _ask(self, node: str, message: NodeRequest, timeout: float) -> NodeReply:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout
        link = self._links.get(node)
        if link is not None and not link.broken and self._keys is not None and not self._lets_in(link.facts):
            link.close("its key is no longer allowed")
        if link is not None and not link.broken:
            link.used = self._clock()
            try:
                return await link.ask(message, timeout, deadline)
            except Unreachable:
                if not link.broken:
                    raise
        # The daemon may have come back elsewhere. Every request can be asked again.
        try:
            link = await asyncio.wait_for(self._connect(node), deadline - loop.time())
        except asyncio.TimeoutError as error:
            raise Unreachable(f"the address of node {node} was not found within {timeout:g} s.") from error
        return await link.ask(message, timeout, deadline)

    async def _connect(self, node: str) -> Link:
        facts = await self._find(node)
        link = self._links.get(node)
        if link is not None and not link.broken:
            return link  # somebody else was quicker
        if self._context is None:
            raise Unreachable(f"node {node} cannot be asked: this daemon ends.")
        self._check(facts)
        if self._keys is None:
            host, port = parse_address(facts.control.removeprefix("tcp://"))
            user = listener_user(host, port)
            if user not in (None, 0, os.geteuid()):
                raise Unreachable(f"node {node} cannot be asked: user {user} listens at {facts.control}.", hint=_KEYGEN)
        dealer = self._context.socket(zmq.DEALER)
        if self._keys is not None:
            dealer.curve_serverkey = bytes.fromhex(facts.key)
            dealer.curve_publickey = bytes.fromhex(self._keys.public)
            dealer.curve_secretkey = self._keys.secret
        link = self._links[node] = Link(dealer, facts, self._pulse)
        link.used = self._clock()
        return link

    def _check(self, facts: NodeFacts) -> None:
        """Raise `Unreachable` for a node that this one may not speak to."""
        who = f"node {facts.name} at {facts.control or 'no address'} cannot be asked"
        try:
            local = is_loopback(_host(facts.control))
        except ValueError as error:
            raise Unreachable(f"{who}: {error}.") from error
        if self._keys is None:
            if facts.key or not local:
                raise Unreachable(f"{who}: this daemon has no keys.", hint=_KEYGEN)
        elif local and not is_loopback(_host(self.address)):
            hint = "Set `listen` there to the address that other nodes reach."
            raise Unreachable(f"{who}: only its own host reaches that address.", hint=hint)
        elif not facts.key:
            raise Unreachable(f"{who}: its daemon has no keys.", hint=_KEYGEN)
        elif not self._lets_in(facts):
            path = self._allowed.path if self._allowed is not None else "the list"
            hint = f"Add the line that `baftd keygen` prints there to {path} on every node."
            raise Unreachable(f"{who}: its key is not in {path}.", hint=hint)

    def _lets_in(self, facts: NodeFacts) -> bool:
        return self._allowed is None or self._allowed.node_of(facts.key) == facts.name

    async def _drop_idle(self) -> None:
        while True:
            await asyncio.sleep(IDLE / 4)
            for node, link in list(self._links.items()):
                if link.idle and self._clock() - link.used >= IDLE:
                    link.close("nobody used the connection")
                if link.broken:
                    del self._links[node]

    # ------------------------------------------------------------------ answering

    async def _serve(self, router: zmq.asyncio.Socket) -> None:
        while True:
            parts = await router.recv_multipart(copy=False)
            try:
                self._take(parts)
            except Exception:  # noqa: BLE001 - no message may end the loop; it is logged
                self._log.exception("message_failed")
            await asyncio.sleep(0)  # or nobody else would have a turn while messages lie there

    def _take(self, parts: list[zmq.Frame]) -> None:
        identity, frames = parts[0].bytes, [part.bytes for part in parts[1:]]
        who = f"a process at {parts[-1].get('Peer-Address')}"
        try:
            name = self._sender(parts[-1], identity)
            who = f"node {name}" if name else who
            message = codec.decode_node_request(frames)
            if message.to != self.node:
                raise ProtocolError(f"This is node {self.node}, not {message.to or 'nobody'}.", field="to")
            if name and name != message.node:
                raise ProtocolError(f"the key is that of node {name}, the message says {message.node}.", field="node")
        except ProtocolError as error:
            self._count(error.field, who, f"was refused: {error.message}")
            self._send(identity, codec.error_reply(error), codec.message_id(frames))
            return
        self.counters.received += 1
        if self._running[message.node] >= MOST_AT_ONCE:
            busy = TryAgain(f"node {self.node} already works on {MOST_AT_ONCE} requests of node {message.node}.")
            self._send(identity, codec.error_reply(busy), message.id)
            return
        self._running[message.node] += 1
        self._start(self._work(identity, message))

    def _sender(self, frame: zmq.Frame, identity: bytes) -> str:
        """The node whose key it is; empty where there are no keys, and the kernel says that it is a process of this
        user. Raises `ProtocolError` for others, before anything of the message is read."""
        if self._allowed is not None:
            key = str(frame.get("User-Id"))
            name = self._allowed.node_of(key)
            if name is None:  # it was allowed when the connection was made
                former = self._allowed.former_node_of(key)
                raise ProtocolError(f"node {self.node} no longer allows the key of node {former}.", field="key")
            return name
        if identity in self._own:
            return ""
        user = peer_user(int(frame.get(zmq.SRCFD)))
        if user not in (0, os.geteuid()):
            who = "a process that has gone" if user is None else f"user {user}"
            raise ProtocolError(f"{who} may not speak to the daemon of user {os.geteuid()}. {_KEYGEN}", field="uid")
        if identity[0] == 0:  # given by ZeroMQ, to this connection alone
            if len(self._own) >= _KNOWN_USERS:
                self._own.clear()
            self._own.add(identity)
        return ""

    async def _work(self, identity: bytes, message: NodeRequest) -> None:
        try:
            self._send(identity, await self._reply(message.node, message), message.id)
        finally:
            self._running[message.node] -= 1
            if not self._running[message.node]:
                del self._running[message.node]

    async def _reply(self, node: str, message: NodeRequest) -> NodeReply:
        try:
            return await self._answer(node, message)
        except BaftError as error:
            if isinstance(error, _REFUSALS) and node != self.node:
                field = error.field if isinstance(error, ProtocolError) else error.code
                self._count(field, f"node {node}", f"was refused {type(message).__name__}: {error.message}")
            return codec.error_reply(error)
        except Exception as error:  # noqa: BLE001 - no request may end the daemon; it is logged and answered
            kind = type(message).__name__
            self._log.exception("request_failed", message=kind, node=node)
            text = f"node {self.node} failed to handle {kind}: {type(error).__name__}: {error}"
            return ErrorReply(code="error", message=text[:4000])

    def _turn_away(self, key: str, address: str) -> None:
        path = self._allowed.path if self._allowed is not None else "the list"
        self._count("key", f"a connection from {address}", f"has the key {key}, which is not in {path}.")

    def _count(self, field: str, who: str, why: str) -> None:
        self.counters.refuse(field)
        self._daemon_counters.add("nodes_refused")
        self._refusals.tell(field, who, why)

    def _send(self, identity: bytes, reply: NodeReply, id: int) -> None:
        if self._router is None:
            return
        try:
            data = codec.encode(msgspec.structs.replace(reply, id=id))
        except BaftError as error:
            data = codec.encode(codec.error_reply(error, id=id))
        if queue_message(self._router, [identity, data]):
            self.counters.sent += 1
        else:
            self.counters.dropped += 1

    async def close(self, linger: float = 0.5) -> None:
        """End all links and what is being answered. Answers still queued get `linger` seconds. Safe to call twice."""
        context, router, gate, strangers = self._context, self._router, self._gate, self._strangers
        self._context = self._router = self._gate = self._strangers = None
        for link in self._links.values():
            link.close("this daemon ends")
        self._links.clear()
        running = tasks = set(self._tasks)
        while running:  # a cancellation that comes just as an answer does may be lost
            for task in running:
                task.cancel()
            _, running = await asyncio.wait(running, timeout=0.05)
        await asyncio.gather(*tasks, return_exceptions=True)  # what they ended with does not matter any more
        if strangers is not None:
            strangers.close()
        if router is not None:
            router.close(linger=round(linger * 1000))
        if gate is not None:
            gate.stop()
        if context is not None:
            await asyncio.get_running_loop().run_in_executor(None, context.term)
